//! EXEC. The commands on data run together, as a part of a pipeline's call. The others, such as
//! PUBLISH, run on this node once the call has been answered.
//!
//! No call spans two tables. The commands of further tables are calls of their own, and so are
//! those behind MOVE, COPY to another database and FLUSHALL. Each runs at the place of its first
//! command.

use std::collections::{HashSet, VecDeque};
use std::mem::take;

use tombolo_node::{KeyWatch, RawTable};
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply};
use tombolo_redis::spec::{Done, FLUSHES, Spec, WRITE};
use tombolo_redis::{Answer, Call, Ended, Header, Notes, spec};

use super::checks::{check, reads_strict_table};
use super::ending::replace_if_failed;
use super::results::Results;
use crate::resp::commands::row::Run;
use crate::resp::commands::run_of;
use crate::resp::data::{Behind, Declared, Pace, ask_leader, catch_up, execute_long, with_batch};
use crate::resp::data::{pass_on, read, read_answer, script_header, transfer};
use crate::resp::session::Session;
use crate::resp::session::queue::{Queue, Queued};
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

    /// Makes a transaction of a later part of another one.
    fn of_part(queue: Queue) -> Exec {
        Exec {
            queue: Box::new(queue),
            watches: Watches::default(),
            declared: Declared::default(),
            is_aborted: false,
        }
    }

    /// Runs a later part of a transaction, and returns the replies of its commands.
    async fn run_part(
        mut self,
        session: &mut Session,
        protocol: Protocol,
    ) -> Result<VecDeque<Vec<u8>>, Failure> {
        let mut pace = if self.queue.is_long { Pace::Long } else { Pace::Short };
        let mut behind = Behind::default();
        loop {
            let stored = self.begin(session).await?;
            let rights = session.rights();
            let header =
                script_header(session, protocol, &rights, stored.iter().map(Stored::source));
            let mut call = Call::new(&Header { manners: session.manners(), ..header }.for_exec());
            call.push_raw(self.queue.on_data.bytes());
            let table = session.table.clone();
            let answer = match self.queue.writes {
                true => ask_leader(session, &table, &call, pace, &[])
                    .await
                    .map_err(|error| session.shared.failure_of(error))?,
                false => read(session, &table, call, pace).await?,
            };
            match read_answer(session, &answer) {
                Ok(Answer { replies, notes }) => {
                    self.take_notes(session, &notes).await;
                    let replied = replies.filter_map(|ended| match ended {
                        Ended::Replied(bytes) => Some(bytes.to_vec()),
                        Ended::Nothing => None,
                    });
                    return Ok(replied.collect());
                }
                Err(Failure::Behind) => behind.wait(session).await,
                Err(Failure::Long) if pace == Pace::Short => pace = Pace::Long,
                Err(failure) => return Err(failure),
            }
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
        let is_on_data = order.iter().all(|(_, how)| matches!(how, Queued::First));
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
        if !queue.put_first(|table| watches.tables().any(|it| it.name() == table.name())) {
            return Err(Failure::other(
                "EXECABORT WATCH cannot guard a transaction that writes to two watched databases, \
                 or that writes after MOVE, COPY DB or FLUSHALL; nothing was written; split the \
                 transaction",
            ));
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
        let Queue { home, order, later, .. } = *self.queue;
        session.select(home);
        ran.check()?;
        if self.is_aborted {
            reply.null_array();
            return Ok(());
        }
        let own = session.command;
        let start = reply.len();
        reply.array(order.len());
        let mut unrun = later.into_iter();
        let mut parts = Vec::new();
        for (spec, how) in order {
            session.command = Some(spec);
            session.meter.count(spec);
            match how {
                Queued::First => {
                    match ran.take() {
                        Some(replied) => pass_on(session, spec, replied, reply),
                        None => reply.null(),
                    }
                    continue;
                }
                Queued::Later(index) => {
                    if let Some(part) = (index == parts.len()).then(|| unrun.next()).flatten() {
                        let limit = session.shared.settings.max_reply;
                        let part = Exec::of_part(part);
                        let ran = match reply.len() - start > limit {
                            true => Err(Failure::ReplyTooLarge(limit)),
                            false => Box::pin(part.run_part(session, reply.protocol)).await,
                        };
                        parts.push(ran.map_err(|failure| failure.to_string()));
                    }
                    match &mut parts[index] {
                        Ok(replies) => {
                            pass_on(session, spec, &replies.pop_front().unwrap_or_default(), reply)
                        }
                        Err(error) => {
                            pass_on(session, spec, format!("-{error}\r\n").as_bytes(), reply)
                        }
                    }
                }
                Queued::Alone(command) => execute_own(session, command.args(), start, reply).await,
            }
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
        if let Some(tracking) = &mut session.tracking {
            tracking.uses(spec, args);
        }
        if is_script
            && let Some(text) = Stored::named_by(&session.shared, spec, args)
            && names.insert((args.at(1).to_ascii_lowercase(), text.source().is_library))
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
            Run::OnData if spec.has(WRITE) => Box::pin(transfer(session, args, reply)).await,
            Run::OnData => {
                let executed = with_batch(session, reply.protocol, |session, batch| {
                    batch.execute(session, spec, None, args, reply)
                });
                match executed {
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
    // A confirmation cannot be held back without the reply that contains it.
    session.listening.hold_back_from(whole);
    replace_if_failed(session, done, start, reply);
}
