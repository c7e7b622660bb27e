//! Consecutive commands of one connection that travel to the leader as one call. Otherwise each
//! write of a pipeline would cost a round trip.
//!
//! The leader runs them in their order, and each fails alone. So the replies are those that the
//! commands would get one by one.

use std::collections::HashMap;

use std::sync::Arc;

use tombolo::AtomicError;
use tombolo_redis::protocol::{Args, Commands, Failure, Protocol, Reply};
use tombolo_redis::spec::{FLUSHES, Route, Spec};
use tombolo_redis::{Call, Ended, spec};

use super::checks::is_client_paused;
use super::ending::{Step, conclude, received, show_to_monitors};
use crate::resp::data::{ask_leader, header, pass_on, script_header};
use crate::resp::session::Session;
use crate::resp::sources::{Stored, is_long_script, writes};

/// Maximum number of commands that travel together. The leader runs them under the table's lock.
const MOST: usize = 512;

/// Size of the scripts and libraries that a pipeline carries, from which no more commands join.
const MOST_SOURCES: usize = 256 << 10;

/// Commands for the leader.
pub(crate) struct Pipeline {
    commands: Commands,
    /// Number of the commands, and their bytes, up to the last write. The reads behind it are
    /// faster on this node.
    travelling: (usize, usize),
    /// The texts that the commands name. `None` if no command is a script.
    stored: Option<Vec<Stored>>,
    /// The command on each key. Empty unless keyspace notifications are on.
    notified: HashMap<Vec<u8>, u16>,
    /// True if no further command may join.
    is_closed: bool,
}

impl Pipeline {
    /// Begins a pipeline with the current command, which needs the leader.
    pub(crate) fn new(session: &Session, args: Args<'_>) -> Pipeline {
        let spec = session.spec();
        let mut pipeline = Pipeline {
            commands: Commands::default(),
            travelling: (0, 0),
            stored: None,
            notified: HashMap::new(),
            // A NOLOOP client must learn for each write whether it has changed its keys.
            is_closed: session.tracking.as_ref().is_some_and(|it| it.options.skips_own),
        };
        pipeline.is_closed |= pipeline.hides_event(session, spec, args);
        pipeline.push(spec, args, Stored::named_by(&session.shared, spec, args), true);
        pipeline
    }

    /// Number of commands that travel.
    pub(crate) fn len(&self) -> usize {
        self.travelling.0
    }

    /// Offers the client's next command. Returns false if the pipeline ends before it, for example
    /// because it would be refused or has to wait. It gets its turn in the dispatch afterwards.
    pub(crate) fn offer(&mut self, session: &Session, args: Args<'_>) -> bool {
        let Ok(Some(spec)) = session.shared.commands.resolve(args) else {
            return false;
        };
        let may_join = !self.is_closed
            && self.commands.len() < MOST
            && matches!(spec.run, spec::Run::Data(_) | spec::Run::Pop(_) | spec::Run::Script(_))
            && !spec.has(FLUSHES)
            && spec.takes(args.len())
            && !matches!(spec.route(args), Route::Transfer(_))
            && session.permits(spec, args).is_ok()
            && !is_client_paused(session, spec, args)
            && !is_long_script(session, spec, args);
        if !may_join {
            return false;
        }
        let stored = Stored::named_by(&session.shared, spec, args);
        let writes = writes(spec, args, stored.as_ref());
        // A client's cache is told of its reads on this node.
        let joins = if writes {
            !self.hides_event(session, spec, args)
        } else {
            session.tracking.is_none()
        };
        if joins {
            self.push(spec, args, stored, writes);
        }
        joins
    }

    fn push(&mut self, spec: &Spec, args: Args<'_>, text: Option<Stored>, writes: bool) {
        self.commands.push(args.from(0));
        if writes {
            self.travelling = (self.commands.len(), self.commands.bytes().len());
        }
        if let spec::Run::Script(_) = spec.run {
            let stored = self.stored.get_or_insert_default();
            if stored.iter().all(|known| known.source().name != args.at(1)) {
                stored.extend(text);
                let bytes: usize = stored.iter().map(|it| it.source().text.len()).sum();
                self.is_closed |= bytes > MOST_SOURCES;
            }
        }
    }

    /// Notes the keys of a write. Returns true if another kind of command in the pipeline has one
    /// of them: notifications would then tell only the result of both.
    fn hides_event(&mut self, session: &Session, spec: &Spec, args: Args<'_>) -> bool {
        let mut is_other =
            |key: &[u8]| *self.notified.entry(key.to_vec()).or_insert(spec.number) != spec.number;
        // A script may write any key.
        let is_script = matches!(spec.run, spec::Run::Script(_));
        session.shared.notifier.notices.classes().any()
            && (is_script || spec.keys_of(args).any(&mut is_other))
    }

    /// Sends the commands to the leader of the selected table, and returns its answer.
    pub(crate) async fn send(
        &self,
        session: &mut Session,
        protocol: Protocol,
    ) -> Result<Arc<[u8]>, AtomicError> {
        let mut call = match &self.stored {
            None => Call::new(&header(session, protocol)),
            Some(stored) => Call::new(&script_header(session, protocol, &session.rights(), stored)),
        };
        call.push_raw(&self.commands.bytes()[..self.travelling.1]);
        let table = session.table.clone();
        ask_leader(session, &table, &call, false, &[]).await
    }
}

/// Ends a command of a pipeline with what the leader has answered. The first one is the current
/// command. The others pass here in the place of [`begin`](super::begin).
pub(crate) fn answered(
    session: &mut Session,
    args: Args<'_>,
    is_first: bool,
    ended: Result<Ended<'_>, Failure>,
    reply: &mut Reply,
) -> Step {
    if !is_first {
        received(session, session.shared.commands.resolve(args).ok().flatten());
        session.meter.starts(&session.shared.statistics, session.spec());
        show_to_monitors(session, session.spec(), args);
    }
    let start = reply.begin(usize::MAX);
    let step = ended.map(|ended| match ended {
        Ended::Replied(replied) => {
            pass_on(session, session.spec(), replied, reply);
            Step::Done
        }
        Ended::Nothing => Step::Empty,
    });
    conclude(session, step, start, reply)
}
