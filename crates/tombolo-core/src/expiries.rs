//! The values that expire soon, so that the feed can tell each at its time.
//!
//! A sweep removes a value seconds after its expiry (rule 9). This index has the expiries of the
//! next minute, and a walk over the table refills it. An expiry that does not fit is told by the
//! sweep.

use crate::store::{Cursor, Store};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;

/// Milliseconds ahead up to which expiries are kept.
const AHEAD: u64 = 60_000;

/// Milliseconds before the first expiry that was left out at which a walk begins.
const NOTICE: u64 = 15_000;

/// Memory limit of the index, and the memory of an item beside its key, in bytes.
const LIMIT: usize = 16 << 20;
const OVERHEAD: usize = 64;

type Item = (Millis, Box<[u8]>);

/// The keys of a table by the expiries of their values.
#[derive(Debug)]
pub struct Expiries {
    waiting: BTreeSet<Item>,
    /// The values that were told as expired, and that no sweep has removed yet.
    told: BTreeSet<Item>,
    bytes: usize,
    /// The earliest expiry that was left out.
    left_out: Option<Millis>,
    /// Start of the next step of the walk, while one is under way.
    walk: Option<Cursor>,
}

impl Expiries {
    /// Creates an index that the first walk will fill.
    pub fn new() -> Expiries {
        let (waiting, told) = Default::default();
        Expiries { waiting, told, bytes: 0, left_out: None, walk: Some(Cursor::START) }
    }

    /// Notes that a value of `key` expires `at` a time.
    pub fn insert(&mut self, at: Millis, key: &[u8], now: Millis) {
        if at > now.plus(AHEAD) || self.left_out.is_some_and(|first| first <= at) {
            return self.leave_out(at);
        }
        let item = (at, key.into());
        if !self.told.contains(&item) && self.waiting.insert(item) {
            self.bytes += OVERHEAD + key.len();
        }
        while self.bytes > LIMIT
            && let Some((last, key)) = self.waiting.pop_last()
        {
            self.bytes -= OVERHEAD + key.len();
            self.leave_out(last);
        }
    }

    /// Keeps an expiry that was inserted from being told, also by the sweep. Returns true if it was
    /// still to be told.
    pub fn count_as_told(&mut self, at: Millis, key: &[u8]) -> bool {
        self.waiting.take(&(at, key.into())).is_some_and(|item| self.told.insert(item))
    }

    fn leave_out(&mut self, at: Millis) {
        self.left_out = Some(self.left_out.map_or(at, |first| first.min(at)));
    }

    /// Notes that a value is gone. Returns true if its expiry was told.
    pub fn remove(&mut self, at: Millis, key: &[u8]) -> bool {
        let item = (at, key.into());
        let was_told = self.told.remove(&item);
        if was_told || self.waiting.remove(&item) {
            self.bytes -= OVERHEAD + key.len();
        }
        was_told
    }

    /// The earliest expiry that was not told.
    pub fn next(&self) -> Option<Millis> {
        self.waiting.first().map(|(at, _)| *at)
    }

    /// Takes a key whose value has expired by `now`, or is back because the time was set back.
    pub fn take_turned(&mut self, now: Millis) -> Option<Box<[u8]>> {
        let (item, to) = if self.next().is_some_and(|at| at <= now) {
            (self.waiting.pop_first()?, &mut self.told)
        } else {
            self.told.last().filter(|(at, _)| *at > now)?;
            (self.told.pop_last()?, &mut self.waiting)
        };
        let key = item.1.clone();
        to.insert(item);
        Some(key)
    }

    /// Does one step of the walk, if one is due. Returns true if more steps follow.
    pub fn refill(&mut self, store: &impl Store, now: Millis) -> bool {
        if self.walk.is_none() && self.bytes < LIMIT / 2 {
            let is_near = self.left_out.take_if(|first| *first <= now.plus(NOTICE)).is_some();
            self.walk = is_near.then_some(Cursor::START);
        }
        let Some(from) = self.walk.take() else { return false };
        self.walk = store.walk(&from, &mut |key, entry| {
            if let Some(at) = entry.expires.filter(|at| entry.value.is_some() && *at > now) {
                self.insert(at, key, now);
            }
        });
        self.walk.is_some()
    }
}
