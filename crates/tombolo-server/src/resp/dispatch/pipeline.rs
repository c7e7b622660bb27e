//! Consecutive commands of one connection that travel to the leader as one call. Otherwise each
//! write of a pipeline would cost a round trip.
//!
//! The leader runs them in their order, and each fails alone. So the replies are those that the
//! commands would get one by one. A transaction travels among them if it is in the input from its
//! MULTI to its EXEC, and has only commands that could travel alone.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use tombolo::WriteError;
use tombolo_redis::protocol::{Args, Commands, Failure, Protocol, Reply};
use tombolo_redis::spec::{FLUSHES, Group, Route, Spec};
use tombolo_redis::{Call, Ended, Header, spec};

use super::checks::is_client_paused;
use super::ending::{Step, conclude, received, show_to_monitors};
use crate::resp::commands::multi::begin_transaction;
use crate::resp::data::{ask_leader, header, pass_on, script_header};
use crate::resp::session::Session;
use crate::resp::sources::{Stored, is_long_script, writes};

/// Maximum number of commands that travel together. The leader runs them under the table's lock.
const MOST: usize = 512;

/// Size of the scripts and libraries that a pipeline carries, from which no more commands join.
const MOST_SOURCES: usize = 256 << 10;

/// Commands for the leader.
#[derive(Default)]
pub(crate) struct Pipeline {
    /// The rows of all commands, MULTI and EXEC included.
    specs: Vec<&'static Spec>,
    /// The commands on data.
    commands: Commands,
    /// The bytes of `commands` that belong to each transaction.
    execs: Vec<Range<usize>>,
    /// The transaction whose EXEC has not come yet.
    open: Option<Open>,
    /// The commands up to the last write. The reads behind it are faster on this node.
    travelling: Prefix,
    /// The texts that the commands name. `None` if no command is a script.
    stored: Option<Vec<Stored>>,
    /// The command on each key. Empty unless keyspace notifications are on.
    notified: HashMap<Vec<u8>, u16>,
    /// True if no further command may join.
    is_closed: bool,
}

struct Open {
    /// The place of its first command, in bytes.
    start: usize,
    writes: bool,
}

/// The first commands of a pipeline.
#[derive(Default)]
struct Prefix {
    specs: usize,
    bytes: usize,
}

/// The result of a command that has travelled.
pub(crate) enum Outcome<'a> {
    Ran(Ended<'a>),
    /// The status that MULTI or a queued command gets.
    Said(&'static str),
    /// The results of the commands of a transaction.
    Exec(Vec<(&'static Spec, Ended<'a>)>),
    Failed(Failure),
}

pub(super) fn is_multi(spec: &Spec) -> bool {
    spec.name == "multi"
}

fn is_exec(spec: &Spec) -> bool {
    spec.name == "exec"
}

/// True if a transaction of this client needs nothing of its node beside the checks of each
/// command.
pub(super) fn takes_transactions(session: &Session) -> bool {
    session.queue.is_none()
        && session.watches.tables().next().is_none()
        && session.tracking.is_none()
        && session.table.is_writable()
        && !session.table.is_paused()
        && session.check_has_keys().is_ok()
}

impl Pipeline {
    /// Begins a pipeline with the current command, which needs the leader or is MULTI.
    pub(crate) fn new(session: &Session, args: Args<'_>) -> Pipeline {
        let spec = session.spec();
        let mut pipeline = Pipeline::default();
        if is_multi(spec) {
            pipeline.begin(spec);
            return pipeline;
        }
        // A NOLOOP client must learn for each write whether it has changed its keys.
        pipeline.is_closed = session.tracking.as_ref().is_some_and(|it| it.options.skips_own);
        pipeline.is_closed |= pipeline.hides_event(session, spec, args);
        pipeline.push(spec, args, Stored::named_by(&session.shared, spec, args), true);
        pipeline
    }

    /// Number of commands that travel. It is 0 for a transaction that cannot.
    pub(crate) fn len(&self) -> usize {
        self.travelling.specs
    }

    /// Returns true if the first command is MULTI.
    pub(crate) fn begins_with_transaction(&self) -> bool {
        is_multi(self.specs[0])
    }

    /// Offers the client's next command. Returns false if the pipeline ends before it, for example
    /// because it would be refused or has to wait. It gets its turn in the dispatch afterwards.
    pub(crate) fn offer(&mut self, session: &Session, args: Args<'_>) -> bool {
        let Ok(Some(spec)) = session.shared.commands.resolve(args) else {
            return false;
        };
        let may_join = !self.is_closed
            && self.specs.len() < MOST
            && spec.takes(args.len())
            && session.permits(spec, args).is_ok()
            && !is_client_paused(session, spec, args);
        match spec.run {
            _ if !may_join => false,
            spec::Run::Data(_) | spec::Run::Pop(_) | spec::Run::Script(_) => {
                self.offer_on_data(session, spec, args)
            }
            _ if is_multi(spec) && self.open.is_none() && takes_transactions(session) => {
                self.begin(spec);
                true
            }
            _ => is_exec(spec) && self.end(spec),
        }
    }

    fn offer_on_data(&mut self, session: &Session, spec: &'static Spec, args: Args<'_>) -> bool {
        if spec.has(FLUSHES)
            || matches!(spec.route(args), Route::Transfer(_))
            || is_long_script(session, spec, args)
        {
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

    fn begin(&mut self, multi: &'static Spec) {
        self.specs.push(multi);
        self.open = Some(Open { start: self.commands.bytes().len(), writes: false });
    }

    /// Ends the open transaction. Returns false if there is none, or it only reads.
    fn end(&mut self, exec: &'static Spec) -> bool {
        let Some(open) = self.open.take().filter(|open| open.writes) else { return false };
        self.specs.push(exec);
        self.execs.push(open.start..self.commands.bytes().len());
        self.let_all_travel();
        true
    }

    fn let_all_travel(&mut self) {
        let bytes = self.commands.bytes().len();
        self.travelling = Prefix { specs: self.specs.len(), bytes };
    }

    fn push(&mut self, spec: &'static Spec, args: Args<'_>, text: Option<Stored>, writes: bool) {
        self.specs.push(spec);
        self.commands.push(args.from(0));
        match &mut self.open {
            Some(open) => open.writes |= writes,
            None if writes => self.let_all_travel(),
            None => {}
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

    /// Notes the keys of a write. Returns true if another command in the pipeline has one of them:
    /// notifications would then tell only the result of both. Equal commands on one collection
    /// are one event anyway.
    fn hides_event(&mut self, session: &Session, spec: &Spec, args: Args<'_>) -> bool {
        use Group::{Geo, Hash, List, Set, SortedSet, Stream};
        let may_repeat = matches!(spec.group, Geo | Hash | List | Set | SortedSet | Stream);
        let mut is_other = |key: &[u8]| {
            let before = self.notified.insert(key.to_vec(), spec.number);
            before.is_some_and(|before| before != spec.number || !may_repeat)
        };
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
    ) -> Result<Arc<[u8]>, WriteError> {
        let rights = self.stored.as_ref().map(|_| session.rights());
        let header = match rights.as_ref().zip(self.stored.as_ref()) {
            None => header(session, protocol),
            Some((rights, stored)) => script_header(session, protocol, rights, stored),
        };
        let mut call = Call::new(&Header { execs: self.execs.clone(), ..header });
        call.push_raw(&self.commands.bytes()[..self.travelling.bytes]);
        let table = session.table.clone();
        ask_leader(session, &table, &call, false, &[]).await
    }

    /// Returns the outcomes of the first commands. `ran` has those of the commands on data.
    pub(crate) fn outcomes<'a>(
        &self,
        ran: impl Iterator<Item = Result<Ended<'a>, Failure>>,
    ) -> Vec<(&'static Spec, Outcome<'a>)> {
        let mut outcomes = Vec::with_capacity(self.len());
        let mut ran = ran.peekable();
        let mut specs = self.specs[..self.len()].iter().copied();
        let mut queued = None;
        while let Some(spec) = specs.next().filter(|_| queued.is_some() || ran.peek().is_some()) {
            let outcome = if is_multi(spec) {
                queued = Some(Vec::new());
                Outcome::Said("OK")
            } else if let Some(all) = queued.take_if(|_| is_exec(spec)) {
                all.into_iter()
                    .collect::<Result<_, _>>()
                    .map_or_else(Outcome::Failed, Outcome::Exec)
            } else if let Some(queued) = &mut queued {
                queued.extend(ran.next().map(|ended| Ok((spec, ended?))));
                Outcome::Said("QUEUED")
            } else {
                match ran.next() {
                    // A later command that has found nothing gets its own turn, and waits then.
                    Some(Ok(Ended::Nothing)) if !outcomes.is_empty() => break,
                    Some(ended) => ended.map_or_else(Outcome::Failed, Outcome::Ran),
                    None => break,
                }
            };
            outcomes.push((spec, outcome));
        }
        outcomes
    }
}

/// Ends a command of a pipeline with what the leader has answered. The first one is the current
/// command. The others pass here in the place of [`begin`](super::begin).
pub(crate) fn answered(
    session: &mut Session,
    args: Args<'_>,
    is_first: bool,
    (spec, outcome): (&'static Spec, Outcome<'_>),
    reply: &mut Reply,
) -> Step {
    if !is_first {
        received(session, Some(spec));
        session.meter.starts(&session.shared.statistics, spec);
        show_to_monitors(session, spec, args);
    }
    let start = reply.begin(usize::MAX);
    match outcome {
        Outcome::Ran(Ended::Replied(replied)) => pass_on(session, spec, replied, reply),
        Outcome::Ran(Ended::Nothing) => return conclude(session, Ok(Step::Empty), start, reply),
        Outcome::Failed(failure) => return conclude(session, Err(failure), start, reply),
        Outcome::Said(status) => reply.simple(status),
        Outcome::Exec(all) => {
            reply.array(all.len());
            for (spec, ended) in all {
                match ended {
                    Ended::Replied(replied) => pass_on(session, spec, replied, reply),
                    Ended::Nothing => reply.null(),
                }
            }
        }
    }
    conclude(session, Ok(Step::Done), start, reply)
}

/// Ends a MULTI whose transaction does not travel in a pipeline. Its commands are queued here.
pub(crate) fn stays(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Step {
    let start = reply.begin(usize::MAX);
    let begun = begin_transaction(session, args, reply);
    conclude(session, begun.map(|()| Step::Done), start, reply)
}
