//! The wait of a blocking command, such as BLPOP, between its attempts.

use std::convert::Infallible;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tombolo::raw::{Call, KeyWatch, RawTable};
use tombolo::{Ack, WriteError};
use tombolo_data::Transaction;
use tombolo_platform::task;
use tombolo_redis::protocol::{Args, Command, Failure};
use tombolo_redis::spec::{ClaimWait, Wait};
use tombolo_redis::{WaitQueueUpdate, ClientContext, WaitTicket};

use crate::resp::clients::Unblock;
use crate::resp::failure::{dropped, of_call};
use crate::resp::session::Session;
use crate::time::unix_millis;
use crate::timeouts::{
    MAX_CLAIM_SLEEP, MAX_WAIT_BEHIND_WAITERS, MAX_WAITER_BACKOFF, MIN_CLAIM_STANDBY_INTERVAL,
    MIN_WAITER_BACKOFF, TICKET_REQUEST_TIMEOUT,
};

/// Memory of the place in the line for one key, beside three copies of the key, in bytes.
const WAIT_QUEUE_ENTRY_BYTES: usize = 768;

/// The pause after a look at the pending entries, as a multiple of the time that the look took. It
/// bounds the cost of a busy group with very many pending entries.
const PAUSE_FACTOR: u32 = 10;

/// The time between those looks, as a multiple of the time that a look takes.
const STANDBY_FACTOR: u32 = 10_000;

/// A client's place in the line for some keys.
pub(crate) struct BlockedCommand {
    table: RawTable,
    /// The words of the command, as they are in every further attempt.
    command: Arc<Command>,
    keys: Range<usize>,
    may_succeed: fn(&mut Transaction<'_>, Args<'_>, Range<usize>) -> bool,
    watch: KeyWatch,
    /// `Some` if the command also claims idle entries.
    claim: Option<ClaimTimer>,
    /// The name of the line at each key, if the command competes with others.
    line: Option<Vec<u8>>,
    /// The place in the leader's lines, between two attempts.
    ticket_guard: Option<TicketGuard>,
    deadline: Option<Instant>,
    unblocked: oneshot::Receiver<Unblock>,
}

impl BlockedCommand {
    /// Joins the line. An attempt must follow: an element that came before is not announced.
    /// Fails if the client has no room for its places.
    pub(crate) fn join(
        session: &mut Session,
        wait: Wait<'_>,
        args: Args<'_>,
    ) -> Result<BlockedCommand, Failure> {
        let watches = 1 + usize::from(wait.claim.is_some());
        session.charge_memory(
            watches * (3 * args.size() + WAIT_QUEUE_ENTRY_BYTES * wait.keys.len()),
        )?;
        if wait.line.is_some() {
            session.issue_ticket();
        }
        let table = session.table().clone();
        let watch_keys = || table.watch_keys(wait.keys.clone().map(|at| args.at(at)));
        let watch = watch_keys().in_line(wait.line);
        let claim = wait.claim.zip(wait.line);
        let claim = claim.map(|(claim, group)| ClaimTimer::new(claim, group, watch_keys()));
        let command = match wait.pin {
            Some(pin) => table.look(|at| pin(at, args)),
            None => args.from(0).collect(),
        };
        Ok(BlockedCommand {
            table,
            command: Arc::new(command),
            keys: wait.keys,
            may_succeed: wait.may_succeed,
            watch,
            claim,
            line: wait.line.map(<[u8]>::to_vec),
            ticket_guard: None,
            deadline: wait.timeout.map(|timeout| Instant::now() + timeout),
            unblocked: session.client().expect_unblock(),
        })
    }

    /// The words for all further attempts.
    pub(crate) fn command(&self) -> Arc<Command> {
        Arc::clone(&self.command)
    }

    /// Takes the ticket of an attempt that has found nothing.
    pub(crate) fn keep_ticket(&mut self, ticket: Option<WaitTicket>) {
        if let Some(ticket @ WaitTicket { rank: Some(rank), .. }) = ticket {
            self.watch.set_rank(rank);
            self.ticket_guard = Some(TicketGuard::new(self.table.clone(), ticket));
        }
    }

    /// Notes that another attempt follows.
    pub(crate) fn begin_attempt(&mut self) {
        self.ticket_guard.take().into_iter().for_each(TicketGuard::hand_over);
    }

    /// Waits until another attempt may succeed. Returns false if the command's time is over.
    pub(crate) async fn wait(&mut self) -> Result<bool, Failure> {
        let deadline = self.deadline;
        let over = async {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => pending().await,
            }
        };
        let BlockedCommand {
            table,
            command,
            keys,
            may_succeed,
            watch,
            claim,
            line,
            ticket_guard,
            ..
        } = self;
        let kept = async {
            let Some((ticket_guard, line)) = ticket_guard.as_ref().zip(line.as_ref()) else {
                return pending().await;
            };
            ticket_guard
                .keep(|| keys.clone().map(|at| command.args().at(at).to_vec()).collect(), line)
                .await
        };
        let is_idle = async {
            match claim {
                Some(claim) => Box::pin(claim.due(table, command.args())).await,
                None => pending().await,
            }
        };
        let may_succeed = || table.look(|at| may_succeed(at, command.args(), keys.clone()));
        let arrived = async {
            let mut is_here = may_succeed();
            loop {
                watch.next_attempt(is_here).await;
                if table.is_withdrawn() {
                    return Err(dropped(table));
                }
                // Neither a string nor an element that is gone already is worth a way to the
                // leader.
                is_here = may_succeed();
                if is_here {
                    return Ok(());
                }
                // A node that has stopped announces arrivals without end.
                if let Some(outage) = table.outage() {
                    return Err(of_call(outage, Duration::ZERO));
                }
            }
        };
        tokio::select! {
            biased;
            unblock = &mut self.unblocked => match unblock {
                Ok(Unblock::WithError) => {
                    Err(Failure::other("UNBLOCKED client unblocked via CLIENT UNBLOCK"))
                }
                Ok(Unblock::AsTimeout) | Err(_) => Ok(false),
            },
            // The timeout comes first, so that elements which others take cannot put it off.
            () = over => Ok(false),
            arrived = arrived => arrived.map(|()| true),
            () = is_idle => Ok(true),
            never = kept => match never {},
            // Elements may arrive on the other nodes, so the client must go there.
            outage = table.next_outage() => Err(of_call(outage, Duration::ZERO)),
        }
    }
}

// MERGED: A ticket in the lines of a table's leader, as the client's node keeps it.

/// A ticket that the leader has. It leaves the lines when it is dropped.
pub(super) struct TicketGuard {
    table: RawTable,
    /// `None` once the ticket has left by itself.
    ticket: Option<WaitTicket>,
}

async fn send_ticket_request(table: &RawTable, errand: &WaitQueueUpdate) -> Result<bool, WriteError> {
    let argument = &errand.encode();
    let call = Call { procedure: WaitQueueUpdate::PROCEDURE, argument, ..Call::default() };
    Ok(*table.call(call, Ack::Local, TICKET_REQUEST_TIMEOUT).await?.1 != *WaitQueueUpdate::BUSY)
}

impl TicketGuard {
    /// Takes charge of a ticket with which a command has found nothing.
    pub(super) fn new(table: RawTable, ticket: WaitTicket) -> TicketGuard {
        TicketGuard { table, ticket: Some(ticket) }
    }

    /// Makes the other writers of `key` wait. `None` if another move holds it.
    pub(super) async fn lock_key(
        table: RawTable,
        ticket: WaitTicket,
        key: &[u8],
    ) -> Result<Option<TicketGuard>, WriteError> {
        let ticket_guard = TicketGuard::new(table, ticket);
        Ok(ticket_guard.request_key_lock(key).await?.then_some(ticket_guard))
    }

    /// Keeps the other writers of `key` waiting, however long the move takes.
    pub(super) async fn keep_key_locked(&self, key: &[u8]) -> Infallible {
        loop {
            tokio::time::sleep(WaitQueueUpdate::KEY_LOCK_TTL / 4).await;
            // Without the hold, the move still deletes only what it has copied.
            let _ = self.request_key_lock(key).await;
        }
    }

    async fn request_key_lock(&self, key: &[u8]) -> Result<bool, WriteError> {
        let Some(ticket) = self.ticket else { return Ok(false) };
        let table = ClientContext::number_of(self.table.name());
        send_ticket_request(&self.table, &WaitQueueUpdate::LockKey { table, ticket, key: key.to_vec() }).await
    }

    /// Keeps the ticket in the `line` of some keys.
    async fn keep(&self, keys: impl Fn() -> Vec<Vec<u8>>, line: &[u8]) -> Infallible {
        let table = ClientContext::number_of(self.table.name());
        loop {
            tokio::time::sleep(WaitQueueUpdate::RENEWAL_INTERVAL).await;
            if let Some(ticket) = self.ticket {
                // Without a leader the client goes on waiting. It only may lose its place.
                let errand = WaitQueueUpdate::Renew { table, ticket, keys: keys(), line: line.to_vec() };
                // Boxed, because the future is large, and most waits end before a renewal.
                let _ = Box::pin(send_ticket_request(&self.table, &errand)).await;
            }
        }
    }

    /// Leaves the ticket to the next attempt of its command, which ends it or keeps it.
    fn hand_over(mut self) {
        self.ticket = None;
    }
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        if let Some(WaitTicket { id, .. }) = self.ticket {
            let table = self.table.clone();
            // If this fails, the leader ends the ticket when it has waited for it in vain.
            task::spawn(async move { _ = send_ticket_request(&table, &WaitQueueUpdate::Leave(id)).await });
        }
    }
}

// MERGED: The wait of `XREADGROUP … BLOCK … CLAIM` for a pending entry to become idle.
//
// Such a consumer gets new entries in its turn, like any other (`pop`). But an entry that another
// consumer has not acknowledged becomes idle without any write, so somebody needs a timer. If each
// of 300 consumers had one, all 300 would ask the leader for the same entry.
//
// So the consumers of a group also wait in a second queue on their node, sorted by their minimum
// idle time. Only the first one looks at the pending entries, and sleeps until the oldest becomes
// idle. It looks again when the stream changes, for example after `XACK` or `XNACK`. When it
// leaves the queue, the next consumer takes over. The leader decides between the nodes.
//
// Invariant: no consumer of a node can claim an entry earlier than the first one in the queue.
//
// The first consumer may be stuck, for example while it does not read its published messages. So
// the others look every few seconds, and claim an entry that has been idle for a second too long.

/// A consumer's place in the queue for idle entries.
pub(super) struct ClaimTimer {
    claim: ClaimWait,
    watch: KeyWatch,
    /// True if an attempt has just failed, although this node considers an entry idle.
    has_tried: bool,
    /// The time between two looks while another consumer is the first in the queue.
    standby_interval: Duration,
}

impl ClaimTimer {
    /// Creates the timer of a consumer of `group`. `watch` must watch the streams of the command.
    pub(super) fn new(claim: ClaimWait, group: &[u8], watch: KeyWatch) -> ClaimTimer {
        let watch = watch.in_idle_line(group, claim.min_idle);
        ClaimTimer { claim, watch, has_tried: false, standby_interval: MIN_CLAIM_STANDBY_INTERVAL }
    }

    /// Waits until the command `args` should try to claim an entry. A dropped call misses nothing.
    pub(super) async fn due(&mut self, table: &RawTable, args: Args<'_>) {
        loop {
            // The watch of a stopped node never waits, and the caller has to notice that.
            yield_now().await;
            if !self.watch.is_first() {
                if timeout(self.standby_interval, self.watch.arrival()).await.is_err()
                    && self.is_overdue(table, args)
                {
                    return;
                }
                continue;
            }
            let began = Instant::now();
            let idle_at = table.look(|at| (self.claim.next_idle)(at, args)).unwrap_or(u64::MAX);
            let pause = (PAUSE_FACTOR * began.elapsed()).min(MAX_CLAIM_SLEEP);
            if idle_at > unix_millis() {
                self.has_tried = false;
                tokio::select! {
                    biased;
                    () = sleep_until_cluster_time(idle_at) => {}
                    () = async { sleep(pause).await; self.watch.arrival().await } => {}
                }
            } else if self.has_tried {
                // The leader's clock is behind, or the claim of another node is on its way here.
                self.has_tried = false;
                self.watch.next_attempt(true).await;
            } else {
                self.has_tried = true;
                return;
            }
        }
    }

    /// Returns true if an entry has been idle for so long that the first consumer must be stuck.
    fn is_overdue(&mut self, table: &RawTable, args: Args<'_>) -> bool {
        let began = Instant::now();
        let idle_at = table.look(|at| (self.claim.next_idle)(at, args));
        self.standby_interval = (STANDBY_FACTOR * began.elapsed()).max(MIN_CLAIM_STANDBY_INTERVAL);
        let grace = MAX_CLAIM_SLEEP.as_millis() as u64;
        idle_at.is_some_and(|at| at.saturating_add(grace) < unix_millis())
    }
}

async fn sleep_until_cluster_time(millis: u64) {
    while let left @ 1.. = millis.saturating_sub(unix_millis()) {
        sleep(Duration::from_millis(left).min(MAX_CLAIM_SLEEP)).await;
    }
}

// MERGED: The wait of a command for the clients that came before it.

/// The time that a command has waited so far.
#[derive(Default)]
pub(crate) struct WaiterBackoff(Duration);

impl WaiterBackoff {
    /// Waits until the next attempt is due.
    pub(crate) async fn wait(&mut self, session: &mut Session) {
        let pause = (self.0 / 4).clamp(MIN_WAITER_BACKOFF, MAX_WAITER_BACKOFF);
        sleep(pause).await;
        self.0 += pause;
        if self.0 >= MAX_WAIT_BEHIND_WAITERS {
            session.overtake_waiters();
        }
        session.meter_mut().restart();
    }
}
