//! Tracks the expiries of imported keys, to detect keys that expire too early in Tombolo.
//!
//! A Redis replica keeps an expired key until its primary sends `DEL`. A Tombolo node expires the
//! key by its own clock. Suppose that `cart` expires at 12:00:00, and a client sends `HSET cart`
//! and `PERSIST cart` to the source at 11:59:59. If the import lags by two seconds, `cart` has
//! expired in Tombolo before the two writes arrive. `HSET` then creates a new hash without the old
//! fields.
//!
//! The import therefore remembers all expiries in an [`ExpiryIndex`]. If a key expires within the
//! [`ReplayWindow`] of a write, `replay` marks the key as stale, and fetches it again.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};

use tombolo_redis::protocol::{Args, parse_i64};

use super::key::Key;

/// Accepted difference between an expiry on the source and in Tombolo. A relative expiry, such as
/// `EXPIRE k 60`, starts later in Tombolo by the lag of the import.
pub(super) const EXPIRY_TOLERANCE_MS: u64 = 1000;
/// Assumed maximum difference between the clocks of the nodes.
const CLOCK_DRIFT_MS: u64 = 250;

/// The period from a write on the source to its replay in Tombolo, in Unix milliseconds.
#[derive(Clone, Copy)]
pub(super) struct ReplayWindow {
    /// The source's time at some moment before the write.
    pub(super) from: u64,
    /// The cluster's time at some moment after the replay.
    pub(super) until: u64,
}

impl ReplayWindow {
    fn earliest(self) -> u64 {
        self.from.saturating_sub(EXPIRY_TOLERANCE_MS + CLOCK_DRIFT_MS)
    }
}

/// The expiries of keys and of hash fields, in Unix milliseconds, by the hash of the key. An
/// outdated entry is harmless: it only causes a needless fetch.
#[derive(Default)]
pub(super) struct ExpiryIndex {
    hasher: RandomState,
    of_keys: HashMap<u64, u64>,
    of_fields: BTreeSet<(u64, u64)>,
    /// The number of entries that the last pruning has left.
    len_after_pruning: usize,
}

impl ExpiryIndex {
    pub(super) fn set(&mut self, key: &Key, expires: Option<u64>) {
        let id = self.hasher.hash_one(key);
        match expires {
            Some(at) => self.of_keys.insert(id, at),
            None => self.of_keys.remove(&id),
        };
    }

    pub(super) fn add_field(&mut self, key: &Key, expires: u64) {
        self.of_fields.insert((self.hasher.hash_one(key), expires));
    }

    /// True if the key or one of its fields expires within the window.
    pub(super) fn expires_within(&self, key: &Key, window: ReplayWindow) -> bool {
        let id = self.hasher.hash_one(key);
        let of_field = self.of_fields.range((id, window.earliest())..=(id, u64::MAX)).next();
        let mut both = of_field.map(|(_, at)| at).into_iter().chain(self.of_keys.get(&id));
        both.any(|at| (window.earliest()..=window.until + CLOCK_DRIFT_MS).contains(at))
    }

    /// Records the expiry that a write gives to its keys. Returns false if the expiry is relative,
    /// and the write was replayed so late that the expiry is off by more than
    /// [`EXPIRY_TOLERANCE_MS`].
    pub(super) fn record_write(
        &mut self,
        name: &str,
        args: Args<'_>,
        keys: &[Key],
        window: ReplayWindow,
    ) -> bool {
        match (name, keys) {
            ("del" | "unlink" | "persist", _) => keys.iter().for_each(|key| self.set(key, None)),
            ("rename" | "renamenx" | "copy", [from, to]) => self.copy(from, to),
            _ => {}
        }
        let Some(((unit, time), key)) = expiry_in(name, args).zip(keys.first()) else {
            return true;
        };
        let time = parse_i64(time).map_or(0, |time| time.max(0) as u64);
        let millis = if unit.starts_with('p') { time } else { time.saturating_mul(1000) };
        let is_absolute = unit.ends_with("at");
        let at = if is_absolute { millis } else { millis.saturating_add(window.from) };
        match name.starts_with('h') {
            true => self.add_field(key, at),
            false => self.set(key, Some(at)),
        }
        is_absolute || window.until.abs_diff(window.from) <= EXPIRY_TOLERANCE_MS
    }

    fn copy(&mut self, from: &Key, to: &Key) {
        let id = self.hasher.hash_one(from);
        self.set(to, self.of_keys.get(&id).copied());
        let of_fields: Vec<_> = self.of_fields.range((id, 0)..=(id, u64::MAX)).copied().collect();
        of_fields.into_iter().for_each(|(_, at)| self.add_field(to, at));
    }

    /// Drops the expiries that lie before the window. To amortise the cost, this happens only when
    /// the number of entries has doubled.
    pub(super) fn prune(&mut self, window: ReplayWindow) {
        if self.of_keys.len() + self.of_fields.len() > 2 * self.len_after_pruning {
            self.of_keys.retain(|_, at| *at >= window.earliest());
            self.of_fields.retain(|(_, at)| *at >= window.earliest());
            self.len_after_pruning = self.of_keys.len() + self.of_fields.len();
        }
    }
}

/// Finds the expiry argument of a command. Returns its unit, named like the option of `SET` (`ex`,
/// `px`, `exat` or `pxat`), and the argument.
fn expiry_in<'a>(name: &str, args: Args<'a>) -> Option<(&'static str, &'a [u8])> {
    let unit = match name {
        "expire" | "hexpire" | "setex" => "ex",
        "pexpire" | "hpexpire" | "psetex" => "px",
        "expireat" | "hexpireat" => "exat",
        "pexpireat" | "hpexpireat" => "pxat",
        "set" => return option_in(args, 3),
        "getex" | "hgetex" | "hsetex" => return option_in(args, 2),
        _ => return None,
    };
    Some((unit, args.get(2)?))
}

fn option_in(args: Args<'_>, first: usize) -> Option<(&'static str, &[u8])> {
    let is = |at: usize, word: &str| args.at(at).eq_ignore_ascii_case(word.as_bytes());
    (first..args.len()).take_while(|at| !is(*at, "fields")).find_map(|at| {
        let unit = ["ex", "px", "exat", "pxat"].into_iter().find(|unit| is(at, unit))?;
        Some((unit, args.get(at + 1)?))
    })
}
