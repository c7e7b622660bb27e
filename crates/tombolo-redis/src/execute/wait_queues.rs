//! The leader's wait queues, which serve the blocked clients of all nodes in order of arrival.
//!
//! Suppose that worker 1 blocks in `BLPOP jobs 0` on node B, and then worker 2 on node C. When a
//! job is pushed, both nodes see it, and send their pop to the leader. Redis would give the job to
//! worker 1. Without a queue, whichever request arrives first would win, and a worker on a slow
//! link could starve.
//!
//! So when a blocking command finds no element, the leader gives the command's *ticket*
//! ([`WaitTicket`]) a *rank*, its position in the order of arrival, and puts the ticket into a
//! queue at each of the command's keys. Queues have names: the name is empty for a list or sorted
//! set, and a stream has one queue for each consumer group. While a key has an element, only the
//! first ticket of the queue may take it; see `Executor::has_turn`. The leader never hands out
//! elements by itself. Each client still pops with a request of its own, so no element is sent to a
//! client that has disconnected.
//!
//! The queues decide only the order, and are not replicated. The client's node renews its ticket
//! regularly. After a failover, that renewal puts the ticket into the new leader's queue with its
//! old rank. If a node fails, its tickets expire, or are dropped as soon as they delay other
//! clients for too long.
//!
//! The same structure has the locks of `MOVE`. A move to another database takes several
//! transactions, so it locks its key, and other writers of the key wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::header::WaitTicket;
use crate::timeouts::{HEAD_OF_QUEUE_TIMEOUT, KEY_LOCK_TTL, TICKET_RENEWAL_INTERVAL, TICKET_TTL};

/// A request to the leader that changes the wait queues without running a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the text of a variant names its fields")]
pub enum WaitQueueUpdate {
    /// Keeps a blocked client's `ticket` from expiring, in the queue with the name `queue` at each
    /// of `keys`. Inserts the ticket if the leader does not have it, for example after a failover.
    Renew { table: u64, ticket: WaitTicket, keys: Vec<Vec<u8>>, queue: Vec<u8> },
    /// Locks `key` for a `MOVE`, or renews that lock, for [`WaitQueueUpdate::KEY_LOCK_TTL`].
    LockKey { table: u64, ticket: WaitTicket, key: Vec<u8> },
    /// Removes the ticket with this id from its queues, or releases its lock.
    Leave(u64),
}

impl WaitQueueUpdate {
    /// The name under which each node registers [`WaitQueues::run`], so that other nodes can send
    /// it a [`WaitQueueUpdate`].
    pub const PROCEDURE: &str = "redis.errand";

    /// How often a blocked client's node must send `Renew`.
    pub const RENEWAL_INTERVAL: Duration = TICKET_RENEWAL_INTERVAL;

    /// Time after which the lock of `LockKey` ends, unless it is renewed.
    pub const KEY_LOCK_TTL: Duration = KEY_LOCK_TTL;

    /// The response to `LockKey` if another `MOVE` has locked the key.
    pub const BUSY: &[u8] = b"busy";

    /// Encodes the update for [`WaitQueues::run`].
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector takes any bytes")
    }
}

/// The queues of blocked clients, and the locks that `MOVE` commands have on keys, for all tables
/// that this node leads.
#[derive(Default)]
pub struct WaitQueues {
    /// True while any client is blocked or any key is locked. Otherwise a write need not lock
    /// `state`.
    has_any: AtomicBool,
    /// True while a `MOVE` has locked a key. Otherwise a push need not lock `state`.
    has_moves: AtomicBool,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    /// The queues and the lock of each key, by the table's number and then by key. A key is removed
    /// when it has neither a queue nor a lock, and a table when it has no such keys left.
    tables: BTreeMap<u64, BTreeMap<Vec<u8>, KeyQueues>>,
    /// All tickets, by id.
    tickets: BTreeMap<u64, TicketEntry>,
    /// The highest rank that any ticket has had. A new ticket gets a higher one, and so queues up
    /// behind all others.
    last_rank: u64,
    /// Number of the key locks.
    ///
    /// Invariant: `moves` equals the number of `tickets` whose `queue` is `None`.
    moves: usize,
}

/// The ticket of a blocked command with the keys at which it waits, or the ticket of a `MOVE` with
/// the key that it has locked.
struct TicketEntry {
    ticket: WaitTicket,
    table: u64,
    keys: Vec<Vec<u8>>,
    /// The name of the ticket's queue at each key. `None` for the lock of a `MOVE`, which has
    /// exactly one key.
    queue: Option<Vec<u8>>,
    /// The time at which the ticket expires unless it is renewed.
    until: SystemTime,
}

/// The wait queues of one key, by name, and its lock.
#[derive(Default)]
struct KeyQueues {
    queues: BTreeMap<Vec<u8>, WaitQueue>,
    /// The ticket id of the `MOVE` that has locked the key. The lock may have expired.
    ///
    /// Invariant: the id is in `QueueState::tickets`.
    locked_by: Option<u64>,
}

/// The blocked clients that compete for the same elements of one key, in the order of their
/// arrival.
#[derive(Default)]
struct WaitQueue {
    tickets: BTreeSet<WaitTicket>,
    /// Detects a first client that does not fetch its element. This has that client's ticket, and
    /// the first and the latest time at which another command had to wait for the client. If
    /// commands keep waiting for `HEAD_OF_QUEUE_TIMEOUT`, the client's node is probably down, and
    /// all tickets of that node are removed from the queue.
    awaited: Option<(WaitTicket, [SystemTime; 2])>,
}

/// The queues of a key in which other clients are ahead of a given command. Each item has the
/// queue's name and its number of waiting clients.
pub(super) type QueuesAhead = Vec<(Vec<u8>, usize)>;

impl WaitQueues {
    /// Applies an encoded [`WaitQueueUpdate`]. Returns [`WaitQueueUpdate::BUSY`] if a lock was
    /// denied, and no bytes otherwise. Ignores an update that cannot be decoded.
    pub fn run(&self, update: &[u8], now: SystemTime) -> Vec<u8> {
        match postcard::from_bytes(update) {
            Ok(WaitQueueUpdate::Renew { table, ticket, keys, queue }) => {
                self.join(table, ticket, keys, queue, now);
            }
            Ok(WaitQueueUpdate::LockKey { table, ticket, key }) => {
                let until = now + WaitQueueUpdate::KEY_LOCK_TTL;
                let entry = TicketEntry { ticket, table, keys: vec![key], queue: None, until };
                if !self.change(|state| state.lock_key(entry, now)) {
                    return WaitQueueUpdate::BUSY.to_vec();
                }
            }
            Ok(WaitQueueUpdate::Leave(id)) => self.leave(id),
            Err(_) => {}
        }
        Vec::new()
    }

    /// Removes the tickets and locks that were not renewed in time. Call this every few seconds.
    pub fn expire(&self, now: SystemTime) {
        self.change(|state| {
            // A deadline far in the future means that the clock was set back since. Such a ticket
            // would otherwise stay for too long.
            let is_over = |it: &&TicketEntry| it.until < now || it.until > now + 4 * TICKET_TTL;
            let over: Vec<_> =
                state.tickets.values().filter(is_over).map(|it| it.ticket.id).collect();
            over.into_iter().for_each(|id| state.remove(id));
        });
    }

    #[inline]
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    #[inline]
    pub(super) fn has_moves(&self) -> bool {
        self.has_moves.load(Ordering::Acquire)
    }

    /// Puts a blocked command's ticket into the queue with the name `queue` at each of `keys`.
    /// Returns the ticket's rank, its position in the order of arrival. A ticket that already has a
    /// rank keeps it.
    pub(super) fn join(
        &self,
        table: u64,
        ticket: WaitTicket,
        keys: Vec<Vec<u8>>,
        queue: Vec<u8>,
        now: SystemTime,
    ) -> u64 {
        self.change(|state| {
            // The lowest rank is served first, and that order must survive a failover, although the
            // queues are not replicated. Suppose that worker 1 gets its rank from leader A, A
            // fails, and worker 2 blocks at the new leader B before worker 1 renews its ticket. If
            // B counted from 0, worker 2 would jump the queue. So a new rank is the time in
            // microseconds, which keeps worker 1 ahead as long as the clocks roughly agree.
            // `last_rank + 1` keeps the ranks rising if the clock stands still or is set back.
            let micros = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
            let rank = ticket.rank.unwrap_or(micros.max(state.last_rank + 1));
            state.last_rank = state.last_rank.max(rank);
            let ticket = WaitTicket { rank: Some(rank), ..ticket };
            state.insert(TicketEntry {
                ticket,
                table,
                keys,
                queue: Some(queue),
                until: now + TICKET_TTL,
            });
            rank
        })
    }

    pub(super) fn leave(&self, id: u64) {
        if self.has_any() {
            self.change(|state| state.remove(id));
        }
    }

    /// Returns the queues of a key in which other clients are ahead of the command with `ticket`. A
    /// command that has no ticket, or has never queued and so has no rank, is behind all others.
    /// Returns `None` if a `MOVE` has locked the key.
    pub(super) fn ahead(
        &self,
        (table, key): (u64, &[u8]),
        ticket: Option<WaitTicket>,
        now: SystemTime,
    ) -> Option<QueuesAhead> {
        let state = self.lock();
        let Some(found) = state.key(table, key) else { return Some(Vec::new()) };
        let is_first = |queue: &WaitQueue| {
            let ranked = ticket.filter(|it| it.rank.is_some());
            ranked.is_some_and(|own| queue.tickets.first().is_none_or(|first| own <= *first))
        };
        let queues = found.queues.iter().filter(|(_, queue)| !is_first(queue));
        let ahead = queues.map(|(name, queue)| (name.clone(), queue.tickets.len()));
        (!state.is_locked(found, now)).then(|| ahead.collect())
    }

    /// Records that a command is waiting for the first client of a queue to take its element.
    ///
    /// If that client has kept others waiting for [`HEAD_OF_QUEUE_TIMEOUT`], its node is probably
    /// down. All tickets of that node in this queue are then removed.
    pub(super) fn await_first(&self, (table, key): (u64, &[u8]), queue: &[u8], now: SystemTime) {
        self.change(|state| {
            let queue = state.tables.get_mut(&table)?.get_mut(key)?.queues.get_mut(queue)?;
            let first = *queue.tickets.first()?;
            let is_near =
                |time| now.duration_since(time).is_ok_and(|span| span < HEAD_OF_QUEUE_TIMEOUT);
            let awaited = queue.awaited.filter(|(it, [_, last])| *it == first && is_near(*last));
            let since = awaited.map_or(now, |(_, [since, _])| since);
            queue.awaited = Some((first, [since, now]));
            let gone = queue.tickets.iter().filter(|it| it.node == first.node);
            let gone: Vec<_> = (!is_near(since)).then_some(gone)?.map(|it| it.id).collect();
            gone.into_iter().for_each(|id| state.remove(id));
            Some(())
        });
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state under its lock, and then updates the flags that writers read without the
    /// lock.
    fn change<R>(&self, change: impl FnOnce(&mut QueueState) -> R) -> R {
        let mut state = self.lock();
        let result = change(&mut state);
        debug_assert!(state.moves <= state.tickets.len());
        self.has_any.store(!state.tickets.is_empty(), Ordering::Release);
        self.has_moves.store(state.moves > 0, Ordering::Release);
        result
    }
}

impl QueueState {
    fn key(&self, table: u64, key: &[u8]) -> Option<&KeyQueues> {
        self.tables.get(&table)?.get(key)
    }

    fn is_locked(&self, key: &KeyQueues, now: SystemTime) -> bool {
        key.locked_by.is_some_and(|id| now < self.tickets[&id].until)
    }

    /// Takes or renews the lock of a key. Returns false, and changes nothing, if another `MOVE` has
    /// an unexpired lock on the key.
    fn lock_key(&mut self, entry: TicketEntry, now: SystemTime) -> bool {
        let key = self.key(entry.table, &entry.keys[0]);
        let key = key.filter(|key| key.locked_by != Some(entry.ticket.id));
        if key.is_some_and(|key| self.is_locked(key, now)) {
            return false;
        }
        key.and_then(|key| key.locked_by).into_iter().for_each(|over| self.remove(over));
        self.insert(entry);
        true
    }

    fn insert(&mut self, entry: TicketEntry) {
        if let Some(known) =
            self.tickets.get_mut(&entry.ticket.id).filter(|it| it.ticket == entry.ticket)
        {
            known.until = entry.until;
            return;
        }
        self.remove(entry.ticket.id);
        for key in &entry.keys {
            let key = self.tables.entry(entry.table).or_default().entry(key.clone()).or_default();
            match &entry.queue {
                Some(name) => {
                    _ = key.queues.entry(name.clone()).or_default().tickets.insert(entry.ticket)
                }
                None => key.locked_by = Some(entry.ticket.id),
            }
        }
        self.moves += usize::from(entry.queue.is_none());
        self.tickets.insert(entry.ticket.id, entry);
    }

    fn remove(&mut self, id: u64) {
        let Some(TicketEntry { ticket, table, keys, queue, .. }) = self.tickets.remove(&id) else {
            return;
        };
        self.moves -= usize::from(queue.is_none());
        let Some(all) = self.tables.get_mut(&table) else { return };
        for name in keys {
            let Some(key) = all.get_mut(&name) else { continue };
            key.locked_by.take_if(|locked_by| *locked_by == id);
            if let Some(name) = &queue
                && let Some(queue) = key.queues.get_mut(name)
                && queue.tickets.remove(&ticket)
                && queue.tickets.is_empty()
            {
                key.queues.remove(name);
            }
            if key.queues.is_empty() && key.locked_by.is_none() {
                all.remove(&name);
            }
        }
        if all.is_empty() {
            self.tables.remove(&table);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{UNIX_EPOCH, WaitQueueUpdate, WaitQueues, WaitTicket};

    #[test]
    fn a_key_is_locked_for_as_long_as_its_move_renews_the_lock() {
        let waiters = WaitQueues::default();
        let at = |halves: u32| UNIX_EPOCH + halves * WaitQueueUpdate::KEY_LOCK_TTL / 2;
        let locks = |id, halves| {
            let ticket = WaitTicket { rank: None, node: 1, id };
            let lock_key = WaitQueueUpdate::LockKey { table: 0, ticket, key: b"k".to_vec() };
            waiters.run(&lock_key.encode(), at(halves)) != WaitQueueUpdate::BUSY
        };
        for halves in 0..10 {
            assert!(locks(1, halves) && !locks(2, halves));
            assert!(waiters.ahead((0, b"k"), None, at(halves + 1)).is_none());
        }
        assert!(locks(2, 11), "the first lock has expired");
    }
}
