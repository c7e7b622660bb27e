//! EXEC. The commands on data run together, as a part of a pipeline's call. The others, such as
//! PUBLISH, run on this node once the call has been answered.

use std::collections::HashSet;
use std::mem::take;

use tombolo::raw::{KeyWatch, RawTable};
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{Done, FLUSHES, READ, Spec};
use tombolo_redis::{Notes, spec};

use super::checks::{check, reads_strict_table};
use super::ending::replace_if_failed;
use super::results::Results;
use crate::resp::commands::row::Run;
use crate::resp::commands::run_of;
use crate::resp::data::{Declared, catch_up, execute_here, execute_long, header, pass_on};
use crate::resp::session::Session;
use crate::resp::session::queue::Queue;
use crate::resp::session::watches::Watches;
use crate::resp::sources::{Stored, note_use};

/// A transaction from its EXEC to its reply.
pub(super) struct Exec {
    queue: Box<Queue>,
    watches: Watches,
    declared: Declared,
    /// True if a watched key has changed, so that no command runs.
    is_aborted: bool,
}

impl Exec {
    /// Takes the transaction of a session. EXEC ends all watches, whether it succeeds or not.
    pub(super) fn take(session: &mut Session) -> Exec {
        Exec {
            queue: session.queue.take().expect("the dispatch has seen MULTI"),
            watches: take(&mut session.watches),
            declared: Declared::default(),
            is_aborted: false,
        }
    }

    /// Reverses [`Exec::take`], for another attempt.
    pub(super) fn give_back(self, session: &mut Session) {
        assert!(session.queue.is_none(), "no command runs between two attempts of an EXEC");
        session.queue = Some(self.queue);
        session.watches = self.watches;
    }

    pub(super) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Returns true if the transaction only writes data, and depends on nothing else.
    pub(super) fn is_plain(&self) -> bool {
        let Queue { writes, is_spoiled, order, .. } = &*self.queue;
        let is_on_data = order.iter().all(|(_, own)| own.is_none());
        *writes && !is_spoiled && is_on_data && self.watches.tables().next().is_none()
    }

    /// Selects the table of the transaction. Returns the scripts and libraries that it names.
    pub(super) async fn begin(&mut self, session: &mut Session) -> Result<Vec<Stored>, Failure> {
        let Exec { queue, watches, declared, .. } = self;
        // The queue has left the session, and is about to be copied.
        session.hold(3 * queue.bytes + watches.held())?;
        if queue.is_spoiled {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Failure::other(text));
        }
        if let Some(place) = &queue.place {
            session.select(place.clone());
            // The table may have been dropped since the commands were queued.
            session.check_open()?;
        }
        for text in &queue.scripts {
            // A script that does not compile fails in its turn.
            let _ = note_use(session, text).await;
        }
        let stored = prepare(session, queue, declared)?;
        session
            .hold(queue.bytes + stored.iter().map(|it| it.source().text.len()).sum::<usize>())?;
        Ok(stored)
    }

    /// Checks the watched keys before a write to `table`, whose leader has to check its own once
    /// more. Returns these, or `None` if a key has changed.
    pub(super) async fn watches_for(
        &self,
        session: &mut Session,
        table: &RawTable,
    ) -> Result<Option<Vec<&KeyWatch>>, Failure> {
        let watches = &self.watches;
        if watches.have_changed() {
            return Ok(None);
        }
        for other in watches.tables().filter(|other| other.name() != table.name()) {
            if !catch_up(session, other, &watches.of(other)).await? {
                return Ok(None);
            }
        }
        Ok(Some(watches.of(table)))
    }

    /// Returns true if the watched keys are as they were. A transaction that only reads asks after
    /// its reads, so that these have seen the keys so too.
    pub(super) async fn watches_hold(&self, session: &mut Session) -> Result<bool, Failure> {
        for table in self.watches.tables() {
            session.pass_barrier(table).await?;
        }
        Ok(!self.watches.have_changed())
    }

    /// Notes that a watched key has changed.
    pub(super) fn abort(&mut self) {
        self.is_aborted = true;
    }

    /// Does what the commands on data have left to this node.
    pub(super) async fn take_notes(&mut self, session: &mut Session, notes: &Notes) {
        // The keys are tracked in the transaction's table, which is still selected.
        take(&mut self.declared).track(session, notes);
        session.empty_outbox().await;
    }

    /// Runs the commands that are not on data, and writes the reply. `ran` begins with the results
    /// of the others, or with the failure of the whole transaction.
    pub(super) async fn end(
        self,
        session: &mut Session,
        ran: &mut Results<'_>,
        reply: &mut Reply,
    ) -> Done {
        let Queue { home, order, .. } = *self.queue;
        session.select(home);
        ran.check()?;
        if self.is_aborted {
            reply.null_array();
            return Ok(());
        }
        let own = session.command;
        let start = reply.len();
        reply.array(order.len());
        for (spec, command) in order {
            session.command = Some(spec);
            session.meter.count(spec);
            let Some(command) = command else {
                match ran.take() {
                    Some(replied) => pass_on(session, spec, replied, reply),
                    None => reply.null(),
                }
                continue;
            };
            execute_own(session, command.args(), start, reply).await;
            session.hold(reply.held())?;
            session.meter.read_clock(&session.shared.statistics);
            session.give_way().await;
        }
        session.command = own;
        Ok(())
    }
}

/// Tells the client's cache of the commands on data. Returns the scripts and libraries that they
/// name.
fn prepare(
    session: &mut Session,
    queue: &Queue,
    declared: &mut Declared,
) -> Result<Vec<Stored>, Failure> {
    let mut names = HashSet::new();
    let mut stored = Vec::new();
    let is_plain = |spec: &Spec| !spec.has(FLUSHES) && !matches!(spec.run, spec::Run::Script(_));
    if session.tracking.is_none() && queue.rows_on_data().all(is_plain) {
        return Ok(stored);
    }
    queue.each_on_data(|spec, args| {
        let is_script = matches!(spec.run, spec::Run::Script(_));
        if spec.has(FLUSHES) {
            session.shared.notifier.flushes(&session.table);
        }
        if let Some(tracking) = session.tracking.as_ref().filter(|_| !is_script && spec.has(READ)) {
            tracking.reads(spec.keys_of(args));
        }
        if is_script
            && let Some(text) = Stored::named_by(&session.shared, spec, args)
            && names.insert(args.at(1).to_ascii_lowercase())
        {
            stored.push(text);
        }
        declared.add(session, spec, args)
    })?;
    Ok(stored)
}

/// Executes a command that is not on data. The reply of the whole transaction begins at `whole`.
async fn execute_own(session: &mut Session, args: Args<'_>, whole: usize, reply: &mut Reply) {
    let spec = session.spec();
    let limit = session.shared.settings.max_reply;
    let start = reply.begin(session.shared.max_own_reply());
    let done = async {
        if start - whole > limit {
            return Err(Failure::ReplyTooLarge(limit));
        }
        check(session, spec, args, reply.protocol)?;
        if reads_strict_table(session, spec, args) {
            session.pass_barrier(&session.table.clone()).await?;
        }
        match run_of(spec) {
            Run::Now(run) => run(session, args, reply),
            Run::Later(run) | Run::Waits(run) => run(session, args, reply).await,
            Run::OnData => {
                let header = header(session, reply.protocol);
                match execute_here(session, &header, spec, None, args, reply) {
                    Err(failure) if failure.asks_for_long_run() => {
                        execute_long(session, args, reply).await.map(drop)
                    }
                    executed => executed.map(drop),
                }
            }
            Run::Multi | Run::Exec => unreachable!("MULTI and EXEC are never queued"),
        }
    };
    let done = done.await;
    replace_if_failed(session, done, start, reply);
}
