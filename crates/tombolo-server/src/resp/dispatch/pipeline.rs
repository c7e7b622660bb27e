//! Consecutive commands of one connection that travel to the leader as one call. Otherwise each
//! write of a pipeline would cost a round trip.
//!
//! The leader runs them in their order, and each fails alone. So the replies are those that the
//! commands would get one by one.

use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;

use tombolo::AtomicError;
use tombolo_redis::protocol::{Args, Commands, Failure, Protocol, Reply};
use tombolo_redis::spec::{LONG, Route, Spec};
use tombolo_redis::{Call, Ended, spec};

use super::checks::is_client_paused;
use super::ending::{Step, conclude, received, show_to_monitors};
use crate::resp::data::{ask_leader, header, pass_on};
use crate::resp::session::Session;

/// Maximum number of commands that travel together. The leader runs them under the table's lock.
const MOST: usize = 512;

/// Commands for the leader.
pub(crate) struct Pipeline {
    call: Call,
    count: usize,
    /// Reads that travel only if another write follows. On their own they are faster on this node.
    trailing: Commands,
    /// The command on each key. Empty unless keyspace notifications are on.
    notified: HashMap<Vec<u8>, u16>,
    /// True if no further command may join.
    is_closed: bool,
}

impl Pipeline {
    /// Begins a pipeline with the current command, which needs the leader.
    pub(crate) fn new(session: &Session, args: Args<'_>, protocol: Protocol) -> Pipeline {
        let spec = session.spec();
        let mut call = Call::new(&header(session, protocol));
        call.push(args);
        // A NOLOOP client must learn for each write whether it has changed its keys.
        let skips_own = session.tracking.as_ref().is_some_and(|it| it.options.skips_own);
        let mut pipeline = Pipeline {
            call,
            count: 1,
            trailing: Commands::default(),
            notified: HashMap::new(),
            is_closed: skips_own || matches!(spec.run, spec::Run::Pop(_)),
        };
        pipeline.hides_event(session, spec, args);
        pipeline
    }

    /// Number of commands that travel.
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Offers the client's next command. Returns false if the pipeline ends before it, for example
    /// because it would be refused or has to wait. It gets its turn in the dispatch afterwards.
    pub(crate) fn offer(&mut self, session: &Session, args: Args<'_>) -> bool {
        let Ok(Some(spec)) = session.shared.commands.resolve(args) else {
            return false;
        };
        let may_join = !self.is_closed
            && self.count + self.trailing.len() < MOST
            && matches!(spec.run, spec::Run::Data(_))
            && !spec.has(LONG)
            && spec.takes(args.len())
            && session.permits(spec, args).is_ok()
            && !is_client_paused(session, spec, args);
        if !may_join {
            return false;
        }
        match spec.route(args) {
            // A client's cache is told of its reads on this node.
            Route::Read if session.tracking.is_none() => {
                self.trailing.push(args.from(0));
                true
            }
            Route::Write | Route::Leader if !self.hides_event(session, spec, args) => {
                self.count += self.trailing.len() + 1;
                self.call.push_raw(take(&mut self.trailing).bytes());
                self.call.push(args);
                true
            }
            _ => false,
        }
    }

    /// Notes the keys of a write. Returns true if another kind of command in the pipeline has one
    /// of them: notifications would then tell only the result of both.
    fn hides_event(&mut self, session: &Session, spec: &Spec, args: Args<'_>) -> bool {
        let mut is_other =
            |key: &[u8]| *self.notified.entry(key.to_vec()).or_insert(spec.number) != spec.number;
        session.shared.notifier.notices.classes().any() && spec.keys_of(args).any(&mut is_other)
    }

    /// Sends the commands to the leader of the selected table, and returns its answer.
    pub(crate) async fn send(&self, session: &mut Session) -> Result<Arc<[u8]>, AtomicError> {
        let table = session.table.clone();
        ask_leader(session, &table, &self.call, false, &[]).await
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
