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

use super::manners::Ticket;

/// Time in which the first of a line must take its element. After that its node counts as gone.
const PATIENCE: Duration = Duration::from_millis(500);

/// Time after which a ticket ends unless it is renewed.
const TERM: Duration = Duration::from_secs(3 * Errand::RENEWAL.as_secs());

/// A change of the lines that comes without a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the text of a variant names its fields")]
pub enum Errand {
    /// Keeps a ticket in the `line` of some `keys` of a table, or puts it there again.
    Renew { table: u64, ticket: Ticket, keys: Vec<Vec<u8>>, line: Vec<u8> },
    /// Makes the writers of `key` wait for a move, or go on waiting, for [`Errand::HOLD`].
    Hold { table: u64, ticket: Ticket, key: Vec<u8> },
    /// Ends the ticket with this id.
    Leave(u64),
}

impl Errand {
    /// Name of the procedure that runs errands: [`Waiters::run`].
    pub const PROCEDURE: &str = "redis.errand";

    /// Time between two renewals of a ticket.
    pub const RENEWAL: Duration = Duration::from_secs(10);

    /// Time after which a hold ends unless it is renewed.
    pub const HOLD: Duration = Duration::from_secs(2);

    /// The answer to a hold of a key that another move has.
    pub const BUSY: &[u8] = b"busy";

    /// Encodes the errand as the argument of its procedure.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, Vec::new()).expect("a vector takes any bytes")
    }
}

/// The waiting clients of the tables that a node leads.
#[derive(Default)]
pub struct Waiters {
    /// True while there is a ticket. Without one, a write takes no lock.
    has_any: AtomicBool,
    /// True while a ticket is that of a move. Without one, a push takes no lock either.
    has_moves: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tables: BTreeMap<u64, BTreeMap<Vec<u8>, Key>>,
    tickets: BTreeMap<u64, Place>,
    last_rank: u64,
    /// Invariant: the number of `tickets` without a line.
    moves: usize,
}

/// The places of one ticket.
struct Place {
    ticket: Ticket,
    table: u64,
    keys: Vec<Vec<u8>>,
    /// The name of its line at each key. `None` for a move.
    line: Option<Vec<u8>>,
    until: SystemTime,
}

#[derive(Default)]
struct Key {
    lines: BTreeMap<Vec<u8>, Line>,
    /// The id of the move that holds the key.
    holder: Option<u64>,
}

#[derive(Default)]
struct Line {
    tickets: BTreeSet<Ticket>,
    /// The first ticket, with the first and the last time that another command has waited for it.
    awaited: Option<(Ticket, [SystemTime; 2])>,
}

/// The lines of a key in which a command is not the first, each with the number of its tickets.
pub(super) type Ahead = Vec<(Vec<u8>, usize)>;

impl Waiters {
    /// Runs an encoded [`Errand`] at the time `now`, and returns its answer.
    pub fn run(&self, errand: &[u8], now: SystemTime) -> Vec<u8> {
        match postcard::from_bytes(errand) {
            Ok(Errand::Renew { table, ticket, keys, line }) => {
                self.join(table, ticket, keys, line, now);
            }
            Ok(Errand::Hold { table, ticket, key }) => {
                let until = now + Errand::HOLD;
                let place = Place { ticket, table, keys: vec![key], line: None, until };
                if !self.change(|state| state.hold(place, now)) {
                    return Errand::BUSY.to_vec();
                }
            }
            Ok(Errand::Leave(id)) => self.leave(id),
            Err(_) => {}
        }
        Vec::new()
    }

    /// Ends the tickets whose clients have not been heard of. Call this every few seconds.
    pub fn expire(&self, now: SystemTime) {
        self.change(|state| {
            // A term that ends too late comes from a clock that was set back since.
            let is_over = |it: &&Place| it.until < now || it.until > now + 4 * TERM;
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

    /// Puts a ticket into the `line` of each key, and returns its rank.
    pub(super) fn join(
        &self,
        table: u64,
        ticket: Ticket,
        keys: Vec<Vec<u8>>,
        line: Vec<u8>,
        now: SystemTime,
    ) -> u64 {
        self.change(|state| {
            // Ranks follow the clock, so that those of the next leader are higher.
            let micros = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
            let rank = ticket.rank.unwrap_or(micros.max(state.last_rank + 1));
            state.last_rank = state.last_rank.max(rank);
            let ticket = Ticket { rank: Some(rank), ..ticket };
            state.insert(Place { ticket, table, keys, line: Some(line), until: now + TERM });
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
        ticket: Option<Ticket>,
        now: SystemTime,
    ) -> Option<Ahead> {
        let state = self.lock();
        let Some(found) = state.key(table, key) else { return Some(Vec::new()) };
        let is_first = |line: &Line| {
            let ranked = ticket.filter(|it| it.rank.is_some());
            ranked.is_some_and(|own| line.tickets.first().is_none_or(|first| own <= *first))
        };
        let lines = found.lines.iter().filter(|(_, line)| !is_first(line));
        let ahead = lines.map(|(name, line)| (name.clone(), line.tickets.len()));
        (!state.is_held(found, now)).then(|| ahead.collect())
    }

    /// Notes that a command waits for the first of a line. If that has gone on for too long, ends
    /// the tickets of the first one's node in this line.
    pub(super) fn await_first(&self, (table, key): (u64, &[u8]), line: &[u8], now: SystemTime) {
        self.change(|state| {
            let line = state.tables.get_mut(&table)?.get_mut(key)?.lines.get_mut(line)?;
            let first = *line.tickets.first()?;
            let is_near = |time| now.duration_since(time).is_ok_and(|span| span < PATIENCE);
            let awaited = line.awaited.filter(|(it, [_, last])| *it == first && is_near(*last));
            let since = awaited.map_or(now, |(_, [since, _])| since);
            line.awaited = Some((first, [since, now]));
            let gone = line.tickets.iter().filter(|it| it.node == first.node);
            let gone: Vec<_> = (!is_near(since)).then_some(gone)?.map(|it| it.id).collect();
            gone.into_iter().for_each(|id| state.remove(id));
            Some(())
        });
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.lock();
        let result = change(&mut state);
        self.has_any.store(!state.tickets.is_empty(), Ordering::Release);
        self.has_moves.store(state.moves > 0, Ordering::Release);
        result
    }
}

impl State {
    fn key(&self, table: u64, key: &[u8]) -> Option<&Key> {
        self.tables.get(&table)?.get(key)
    }

    fn is_held(&self, key: &Key, now: SystemTime) -> bool {
        key.holder.is_some_and(|id| now < self.tickets[&id].until)
    }

    /// Returns false, and does nothing, if another move holds the key.
    fn hold(&mut self, place: Place, now: SystemTime) -> bool {
        let key = self.key(place.table, &place.keys[0]);
        let key = key.filter(|key| key.holder != Some(place.ticket.id));
        if key.is_some_and(|key| self.is_held(key, now)) {
            return false;
        }
        key.and_then(|key| key.holder).into_iter().for_each(|over| self.remove(over));
        self.insert(place);
        true
    }

    fn insert(&mut self, place: Place) {
        if let Some(known) =
            self.tickets.get_mut(&place.ticket.id).filter(|it| it.ticket == place.ticket)
        {
            known.until = place.until;
            return;
        }
        self.remove(place.ticket.id);
        for key in &place.keys {
            let key = self.tables.entry(place.table).or_default().entry(key.clone()).or_default();
            match &place.line {
                Some(name) => {
                    _ = key.lines.entry(name.clone()).or_default().tickets.insert(place.ticket)
                }
                None => key.holder = Some(place.ticket.id),
            }
        }
        self.moves += usize::from(place.line.is_none());
        self.tickets.insert(place.ticket.id, place);
    }

    fn remove(&mut self, id: u64) {
        let Some(Place { ticket, table, keys, line, .. }) = self.tickets.remove(&id) else {
            return;
        };
        self.moves -= usize::from(line.is_none());
        let Some(all) = self.tables.get_mut(&table) else { return };
        for name in keys {
            let Some(key) = all.get_mut(&name) else { continue };
            key.holder.take_if(|holder| *holder == id);
            if let Some(name) = &line
                && let Some(line) = key.lines.get_mut(name)
                && line.tickets.remove(&ticket)
                && line.tickets.is_empty()
            {
                key.lines.remove(name);
            }
            if key.lines.is_empty() && key.holder.is_none() {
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
    use super::{Errand, Ticket, UNIX_EPOCH, Waiters};

    #[test]
    fn a_key_is_held_for_as_long_as_its_move_renews_the_hold() {
        let waiters = Waiters::default();
        let at = |halves: u32| UNIX_EPOCH + halves * Errand::HOLD / 2;
        let holds = |id, halves| {
            let ticket = Ticket { rank: None, node: 1, id };
            let hold = Errand::Hold { table: 0, ticket, key: b"k".to_vec() };
            waiters.run(&hold.encode(), at(halves)) != Errand::BUSY
        };
        for halves in 0..10 {
            assert!(holds(1, halves) && !holds(2, halves));
            assert!(waiters.ahead((0, b"k"), None, at(halves + 1)).is_none());
        }
        assert!(holds(2, 11), "the first mover has fallen silent");
    }
}
