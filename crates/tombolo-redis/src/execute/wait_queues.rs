//! The lines in which blocked clients of all nodes wait, as the leader has them.
//!
//! A blocking command that finds nothing gets a rank. From then on, a command that would take an
//! element which is there has to wait until all of a lower rank have had their turn. Each waiter
//! still pops by a request of its own, so no element is ever handed to a client that is gone.
//!
//! The lines decide only the order, and are not replicated. A waiter renews its ticket now and
//! then, which also brings it to a new leader with the rank that it had.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::header::WaitTicket;
use crate::timeouts::{HEAD_OF_QUEUE_TIMEOUT, KEY_LOCK_TTL, TICKET_RENEWAL_INTERVAL, TICKET_TTL};

/// A change of the lines that comes without a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the text of a variant names its fields")]
pub enum WaitQueueUpdate {
    /// Keeps a ticket in the `queue` of some `keys` of a table, or puts it there again.
    Renew { table: u64, ticket: WaitTicket, keys: Vec<Vec<u8>>, queue: Vec<u8> },
    /// Makes the writers of `key` wait for a move, or go on waiting, for [`WaitQueueUpdate::KEY_LOCK_TTL`].
    LockKey { table: u64, ticket: WaitTicket, key: Vec<u8> },
    /// Ends the ticket with this id.
    Leave(u64),
}

impl WaitQueueUpdate {
    /// Name of the procedure that runs errands: [`WaitQueues::run`].
    pub const PROCEDURE: &str = "redis.errand";

    /// Time between two renewals of a ticket.
    pub const RENEWAL_INTERVAL: Duration = TICKET_RENEWAL_INTERVAL;

    /// Time after which a hold ends unless it is renewed.
    pub const KEY_LOCK_TTL: Duration = KEY_LOCK_TTL;

    /// The answer to a hold of a key that another move has.
    pub const BUSY: &[u8] = b"busy";

    /// Encodes the errand as the argument of its procedure.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, Vec::new()).expect("a vector takes any bytes")
    }
}

/// The waiting clients of the tables that a node leads.
#[derive(Default)]
pub struct WaitQueues {
    /// True while there is a ticket. Without one, a write takes no lock.
    has_any: AtomicBool,
    /// True while a ticket is that of a move. Without one, a push takes no lock either.
    has_moves: AtomicBool,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    tables: BTreeMap<u64, BTreeMap<Vec<u8>, KeyQueues>>,
    tickets: BTreeMap<u64, TicketEntry>,
    last_rank: u64,
    /// Invariant: the number of `tickets` without a line.
    moves: usize,
}

/// The places of one ticket.
struct TicketEntry {
    ticket: WaitTicket,
    table: u64,
    keys: Vec<Vec<u8>>,
    /// The name of its line at each key. `None` for a move.
    queue: Option<Vec<u8>>,
    until: SystemTime,
}

#[derive(Default)]
struct KeyQueues {
    queues: BTreeMap<Vec<u8>, WaitQueue>,
    /// The id of the move that holds the key.
    locked_by: Option<u64>,
}

#[derive(Default)]
struct WaitQueue {
    tickets: BTreeSet<WaitTicket>,
    /// The first ticket, with the first and the last time that another command has waited for it.
    awaited: Option<(WaitTicket, [SystemTime; 2])>,
}

/// The lines of a key in which a command is not the first, each with the number of its tickets.
pub(super) type QueuesAhead = Vec<(Vec<u8>, usize)>;

impl WaitQueues {
    /// Runs an encoded [`WaitQueueUpdate`] at the time `now`, and returns its answer.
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

    /// Ends the tickets whose clients have not been heard of. Call this every few seconds.
    pub fn expire(&self, now: SystemTime) {
        self.change(|state| {
            // A term that ends too late comes from a clock that was set back since.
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

    /// Puts a ticket into the `queue` of each key, and returns its rank.
    pub(super) fn join(
        &self,
        table: u64,
        ticket: WaitTicket,
        keys: Vec<Vec<u8>>,
        queue: Vec<u8>,
        now: SystemTime,
    ) -> u64 {
        self.change(|state| {
            // Ranks follow the clock, so that those of the next leader are higher.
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

    /// Returns the lines of a key in which others are before `ticket`. `None` if a move holds it.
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

    /// Notes that a command waits for the first of a line. If that has gone on for too long, ends
    /// the tickets of the first one's node in this line.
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

    fn change<R>(&self, change: impl FnOnce(&mut QueueState) -> R) -> R {
        let mut state = self.lock();
        let result = change(&mut state);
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

    /// Returns false, and does nothing, if another move holds the key.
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
        assert!(locks(2, 11), "the first mover has fallen silent");
    }
}
