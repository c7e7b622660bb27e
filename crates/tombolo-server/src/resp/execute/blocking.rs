//! The wait of a blocking command, such as `BLPOP`, between its attempts.
//!
//! The leader never pushes an element to a blocked client. Each client pops for itself: its node
//! watches the keys, and retries the command whenever an element may be there ([`BlockedCommand`]).
//!
//! Redis serves blocked clients in order of arrival, and so does Tombolo across nodes. Suppose that
//! worker 1 on node A and then worker 2 on node B send `BLPOP jobs 0`. Each failed attempt leaves a
//! *ticket* in the leader's wait queue for `jobs`, which gives the ticket a rank. When a job
//! arrives, both nodes retry. The leader refuses worker 2, or a plain `LPOP`, with
//! `Failure::WaitersAhead` while a ticket of lower rank is waiting, and the refused command backs
//! off ([`WaiterBackoff`]).
//!
//! Invariant: a ticket in the leader's queues belongs either to a running attempt or to a
//! [`TicketGuard`], which renews it and removes it when the client stops waiting. If the node fails
//! instead, the leader drops the ticket after a while.

use std::convert::Infallible;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tombolo_data::Transaction;
use tombolo_io::task;
use tombolo_node::{Ack, KeyWatch, RawTable, WriteError};
use tombolo_redis::protocol::{Args, Command, Failure};
use tombolo_redis::spec::{ClaimWait, Wait};
use tombolo_redis::{ClientContext, WaitQueueUpdate, WaitTicket};

use crate::resp::clients::Unblock;
use crate::resp::failure::{dropped, of_call};
use crate::resp::session::Session;
use crate::time::unix_millis;
use crate::timeouts::{
    MAX_CLAIM_SLEEP, MAX_WAIT_BEHIND_WAITERS, MAX_WAITER_BACKOFF, MIN_CLAIM_STANDBY_INTERVAL,
    MIN_WAITER_BACKOFF, TICKET_REQUEST_TIMEOUT,
};

/// Memory of one key's entry in a wait queue, besides three copies of the key, in bytes.
const WAIT_QUEUE_ENTRY_BYTES: usize = 768;

/// For [`ClaimTimer`]: after a check of a consumer group's pending entries, changes of the stream
/// are ignored for this many times as long as the check took. That bounds the cost of a busy group
/// with very many pending entries.
const PAUSE_FACTOR: u32 = 10;

/// For [`ClaimTimer`]: a consumer that is not first in its node's queue checks the pending entries
/// only as a fallback. Between two checks, it waits this many times as long as a check takes.
const STANDBY_FACTOR: u32 = 10_000;

/// A blocking command that waits for an element in some keys.
pub(crate) struct BlockedCommand {
    table: RawTable,
    /// The arguments for all further attempts.
    command: Arc<Command>,
    /// The positions of the keys in `command`.
    keys: Range<usize>,
    /// Tests on this node's copy whether another attempt is worth a round trip to the leader.
    may_succeed: fn(&mut Transaction<'_>, Args<'_>, Range<usize>) -> bool,
    watch: KeyWatch,
    /// `Some` for `XREADGROUP … CLAIM`, which can also succeed when a pending entry becomes idle.
    claim: Option<ClaimTimer>,
    /// The name of the wait queue at each key, such as a consumer group. `None` if the command does
    /// not compete with others, like `XREAD`.
    queue_name: Option<Vec<u8>>,
    /// The command's ticket, which keeps its position in the leader's queues of blocked clients.
    /// `Some` only between two attempts, because a running attempt has the ticket itself.
    ticket_guard: Option<TicketGuard>,
    deadline: Option<Instant>,
    unblocked: oneshot::Receiver<Unblock>,
}

impl BlockedCommand {
    /// Starts to watch the command's keys. The caller must then make an attempt, because an element
    /// that arrived earlier wakes nobody. Fails if the watches exceed the memory budget for
    /// clients.
    pub(crate) fn start(
        session: &mut Session,
        wait: Wait<'_>,
        args: Args<'_>,
    ) -> Result<BlockedCommand, Failure> {
        let watches = 1 + usize::from(wait.claim.is_some());
        session.charge_memory(
            watches * (3 * args.size() + WAIT_QUEUE_ENTRY_BYTES * wait.keys.len()),
        )?;
        if wait.queue.is_some() {
            session.issue_ticket();
        }
        let table = session.table().clone();
        let watch_keys = || table.watch_keys(wait.keys.clone().map(|at| args.at(at)));
        let watch = watch_keys().in_queue(wait.queue);
        let claim = wait.claim.zip(wait.queue);
        let claim = claim.map(|(claim, group)| ClaimTimer::new(claim, group, watch_keys()));
        let command = match wait.pin {
            Some(pin) => table.read_transaction(|at| pin(at, args)),
            None => args.from(0).collect(),
        };
        Ok(BlockedCommand {
            table,
            command: Arc::new(command),
            keys: wait.keys,
            may_succeed: wait.may_succeed,
            watch,
            claim,
            queue_name: wait.queue.map(<[u8]>::to_vec),
            ticket_guard: None,
            deadline: wait.timeout.map(|timeout| Instant::now() + timeout),
            unblocked: session.client().expect_unblock(),
        })
    }

    /// Returns the arguments for all further attempts.
    pub(crate) fn command(&self) -> Arc<Command> {
        Arc::clone(&self.command)
    }

    /// Call this after an attempt has found no element. If the leader has put the command's ticket
    /// into its queues of blocked clients, takes charge of renewing and removing that ticket.
    pub(crate) fn keep_ticket(&mut self, ticket: Option<WaitTicket>) {
        if let Some(ticket @ WaitTicket { rank: Some(rank), .. }) = ticket {
            self.watch.set_rank(rank);
            self.ticket_guard = Some(TicketGuard::new(self.table.clone(), ticket));
        }
    }

    /// Call this before the next attempt, which takes charge of the command's ticket. The ticket
    /// keeps its position in the leader's queues.
    pub(crate) fn begin_attempt(&mut self) {
        self.ticket_guard.take().into_iter().for_each(TicketGuard::hand_over);
    }

    /// Waits until another attempt may succeed. Returns false if the command has timed out.
    pub(crate) async fn wait(&mut self) -> Result<bool, Failure> {
        let over = sleep_until_some(self.deadline);
        let BlockedCommand {
            table,
            command,
            keys,
            may_succeed,
            watch,
            claim,
            queue_name,
            ticket_guard,
            ..
        } = self;
        let kept = async {
            let Some((ticket_guard, queue_name)) = ticket_guard.as_ref().zip(queue_name.as_ref())
            else {
                return pending().await;
            };
            ticket_guard
                .keep_renewing(
                    || keys.clone().map(|at| command.args().at(at).to_vec()).collect(),
                    queue_name,
                )
                .await
        };
        let is_idle = async {
            match claim {
                Some(claim) => Box::pin(claim.due(table, command.args())).await,
                None => pending().await,
            }
        };
        let may_succeed =
            || table.read_transaction(|at| may_succeed(at, command.args(), keys.clone()));
        let arrived = async {
            let mut is_here = may_succeed();
            loop {
                watch.next_attempt(is_here).await;
                if table.is_dropped() {
                    return Err(dropped(table));
                }
                // Check this node's copy before sending a request to the leader. The change may not
                // have added an element, or another client may have taken the element already.
                is_here = may_succeed();
                if is_here {
                    return Ok(());
                }
                // On a stopped node the watch fires continuously, so this loop would spin.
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
            // The timeout has priority. Otherwise a steady flow of elements that other clients take
            // could postpone it for ever.
            () = over => Ok(false),
            arrived = arrived => arrived.map(|()| true),
            () = is_idle => Ok(true),
            never = kept => match never {},
            // This node no longer gets the table's writes, so the client must move to another node.
            outage = table.next_outage() => Err(of_call(outage, Duration::ZERO)),
        }
    }
}

/// Sleeps until `deadline`, or for ever if there is none.
async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Owns a *ticket*: an entry at the leader that keeps a blocked client's position in the wait
/// queues, or that locks a key for a `MOVE`. Dropping the guard removes the ticket there.
pub(super) struct TicketGuard {
    table: RawTable,
    /// `None` once the ticket has been passed on to another attempt.
    ticket: Option<WaitTicket>,
}

impl TicketGuard {
    /// Takes charge of a ticket, and removes it at the leader when the guard is dropped.
    pub(super) fn new(table: RawTable, ticket: WaitTicket) -> TicketGuard {
        TicketGuard { table, ticket: Some(ticket) }
    }

    /// Locks `key` at the leader for a `MOVE`, so that other writers of the key wait. Returns
    /// `None` if another move has locked it.
    pub(super) async fn lock_key(
        table: RawTable,
        ticket: WaitTicket,
        key: &[u8],
    ) -> Result<Option<TicketGuard>, WriteError> {
        let ticket_guard = TicketGuard::new(table, ticket);
        Ok(ticket_guard.request_key_lock(key).await?.then_some(ticket_guard))
    }

    /// Renews the lock on `key`, however long the move takes. Never returns.
    pub(super) async fn keep_key_locked(&self, key: &[u8]) -> Infallible {
        loop {
            tokio::time::sleep(WaitQueueUpdate::KEY_LOCK_TTL / 4).await;
            // Losing the lock is harmless for the data: the move deletes the key only if it is
            // unchanged.
            let _ = self.request_key_lock(key).await;
        }
    }

    async fn request_key_lock(&self, key: &[u8]) -> Result<bool, WriteError> {
        let Some(ticket) = self.ticket else { return Ok(false) };
        let table = ClientContext::number_of(self.table.name());
        send_ticket_request(
            &self.table,
            &WaitQueueUpdate::LockKey { table, ticket, key: key.to_vec() },
        )
        .await
    }

    /// Renews the ticket in the wait queue `queue_name` of each of the `keys`. Never returns.
    async fn keep_renewing(
        &self,
        keys: impl Fn() -> Vec<Vec<u8>>,
        queue_name: &[u8],
    ) -> Infallible {
        let table = ClientContext::number_of(self.table.name());
        loop {
            tokio::time::sleep(WaitQueueUpdate::RENEWAL_INTERVAL).await;
            if let Some(ticket) = self.ticket {
                // Ignore the result. If there is no leader, the client keeps waiting, and at worst
                // loses its position in the queue.
                let update = WaitQueueUpdate::Renew {
                    table,
                    ticket,
                    keys: keys(),
                    queue: queue_name.to_vec(),
                };
                // Boxed, because the future is large, and most waits end before a renewal.
                let _ = Box::pin(send_ticket_request(&self.table, &update)).await;
            }
        }
    }

    /// Consumes the guard without removing the ticket at the leader. The command's next attempt
    /// takes over the ticket.
    fn hand_over(mut self) {
        self.ticket = None;
    }
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        if let Some(WaitTicket { id, .. }) = self.ticket {
            let table = self.table.clone();
            // If this request fails, the leader drops the ticket by itself, once the ticket expires
            // or has kept other clients waiting for too long.
            task::spawn(async move {
                _ = send_ticket_request(&table, &WaitQueueUpdate::Leave(id)).await
            });
        }
    }
}

/// Sends a request about a ticket to the leader. Returns false if the leader replies that the key
/// is locked.
async fn send_ticket_request(
    table: &RawTable,
    update: &WaitQueueUpdate,
) -> Result<bool, WriteError> {
    let argument = &update.encode();
    let call = tombolo_node::Call {
        procedure: WaitQueueUpdate::PROCEDURE,
        argument,
        ..tombolo_node::Call::default()
    };
    Ok(*table.call(call, Ack::Local, TICKET_REQUEST_TIMEOUT).await?.1 != *WaitQueueUpdate::BUSY)
}

/// Wakes a consumer in `XREADGROUP … BLOCK … CLAIM` when a pending entry has become idle.
///
/// An entry becomes idle without any write, so only a timer can notice it. If each of 300 consumers
/// had its own timer, all 300 would request the same entry from the leader. So the consumers of a
/// group wait in a second queue on their node, sorted by their minimum idle time. Only the first
/// one checks the pending entries, and sleeps until the oldest becomes idle or the stream changes.
/// When it leaves the queue, the next consumer takes over. If consumers on several nodes request
/// the same entry, the leader gives it to one of them.
///
/// Invariant: no consumer of a node can claim an entry earlier than the first one in the queue.
///
/// The first consumer may be stuck, for example while it does not read its published messages. So
/// the others check every few seconds, and claim an entry that has been idle for a second too long.
pub(super) struct ClaimTimer {
    claim: ClaimWait,
    watch: KeyWatch,
    /// True if an attempt has just been made for an entry that this node considers idle.
    has_tried: bool,
    /// The time between two checks while another consumer is first in the queue.
    standby_interval: Duration,
}

impl ClaimTimer {
    /// Creates the timer of a consumer of `group`. `watch` must watch the streams of the command.
    pub(super) fn new(claim: ClaimWait, group: &[u8], watch: KeyWatch) -> ClaimTimer {
        let watch = watch.in_idle_queue(group, claim.min_idle);
        ClaimTimer { claim, watch, has_tried: false, standby_interval: MIN_CLAIM_STANDBY_INTERVAL }
    }

    /// Waits until the command `args` should try to claim an entry. Cancelling the wait loses
    /// nothing.
    pub(super) async fn due(&mut self, table: &RawTable, args: Args<'_>) {
        loop {
            // On a stopped node the watch never blocks. Yield, so that the caller can notice the
            // stop.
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
            let idle_at =
                table.read_transaction(|at| (self.claim.next_idle)(at, args)).unwrap_or(u64::MAX);
            let pause = (PAUSE_FACTOR * began.elapsed()).min(MAX_CLAIM_SLEEP);
            if idle_at > unix_millis() {
                self.has_tried = false;
                tokio::select! {
                    biased;
                    () = sleep_until_cluster_time(idle_at) => {}
                    () = async { sleep(pause).await; self.watch.arrival().await } => {}
                }
            } else if self.has_tried {
                // The attempt has failed, although the entry looks idle here. Either the leader's
                // clock is behind, or a consumer on another node has claimed the entry, and that
                // write has not arrived here yet.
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
        let idle_at = table.read_transaction(|at| (self.claim.next_idle)(at, args));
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

/// The backoff of a command that has to let blocked clients go first. Stores the time waited so
/// far.
#[derive(Default)]
pub(crate) struct WaiterBackoff(Duration);

impl WaiterBackoff {
    /// Sleeps until the next attempt is due. After [`MAX_WAIT_BEHIND_WAITERS`] in total, lets the
    /// command overtake the blocked clients.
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
