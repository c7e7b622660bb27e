//! The expiries of the imported keys.
//!
//! A replica of Redis keeps an expired key until its primary deletes it. A node does not. So if the
//! import is behind, a key may expire in Tombolo although the source has renewed it in time. A
//! write to such a key has another result here, and the key must be fetched again.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};

use tombolo_redis::protocol::{Args, parse_i64};

use super::key::Key;

/// Error of an expiry that is given as a duration, in milliseconds, up to which it is accepted.
pub(super) const EXPIRY_TOLERANCE_MS: u64 = 1000;
/// Allowance for the clocks of the nodes, in milliseconds.
const CLOCK_DRIFT_MS: u64 = 250;

/// The time between a write on the source and its repetition here, in Unix milliseconds.
#[derive(Clone, Copy)]
pub(super) struct ReplayWindow {
    /// The source's time at some moment before the write.
    pub(super) from: u64,
    /// The cluster's time at some moment after the repetition.
    pub(super) until: u64,
}

impl ReplayWindow {
    fn earliest(self) -> u64 {
        self.from.saturating_sub(EXPIRY_TOLERANCE_MS + CLOCK_DRIFT_MS)
    }
}

/// Expiries by the hash of their key. One that is out of date only costs a needless fetch.
#[derive(Default)]
pub(super) struct ExpiryIndex {
    hasher: RandomState,
    of_keys: HashMap<u64, u64>,
    of_fields: BTreeSet<(u64, u64)>,
    /// The number of entries that the last pruning has left.
    kept: usize,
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
    pub(super) fn is_near(&self, key: &Key, window: ReplayWindow) -> bool {
        let id = self.hasher.hash_one(key);
        let of_field = self.of_fields.range((id, window.earliest())..=(id, u64::MAX)).next();
        let mut both = of_field.map(|(_, at)| at).into_iter().chain(self.of_keys.get(&id));
        both.any(|at| (window.earliest()..=window.until + CLOCK_DRIFT_MS).contains(at))
    }

    /// Notes the expiry that a write gives to its keys. Returns false if that is a duration which
    /// began too late here.
    pub(super) fn note(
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
        let is_moment = unit.ends_with("at");
        let at = if is_moment { millis } else { millis.saturating_add(window.from) };
        match name.starts_with('h') {
            true => self.add_field(key, at),
            false => self.set(key, Some(at)),
        }
        is_moment || window.until.abs_diff(window.from) <= EXPIRY_TOLERANCE_MS
    }

    fn copy(&mut self, from: &Key, to: &Key) {
        let id = self.hasher.hash_one(from);
        self.set(to, self.of_keys.get(&id).copied());
        let of_fields: Vec<_> = self.of_fields.range((id, 0)..=(id, u64::MAX)).copied().collect();
        of_fields.into_iter().for_each(|(_, at)| self.add_field(to, at));
    }

    /// Forgets the expiries before the window, each time that the number of entries has doubled.
    pub(super) fn prune(&mut self, window: ReplayWindow) {
        if self.of_keys.len() + self.of_fields.len() > 2 * self.kept {
            self.of_keys.retain(|_, at| *at >= window.earliest());
            self.of_fields.retain(|(_, at)| *at >= window.earliest());
            self.kept = self.of_keys.len() + self.of_fields.len();
        }
    }
}

/// Finds the expiry in a command. Returns its unit as an option of SET, and its word.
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
