//! Number and expiry of a table's keys, for DBSIZE and INFO.

use tombolo::raw::RawTable;

use super::keyspace;
use crate::time::{millis, unix_millis};

/// Number of keys up to which a census is exact.
const COUNTED: usize = 4096;
/// Maximum number of scan steps, for tables in which deleted keys far outnumber live ones.
const STEPS: usize = 4;

/// Number and expiry of a table's keys. In a bag every object counts.
///
/// For a large table the figures are estimates: expired keys count until they are swept, and
/// expiries come from a sample.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Census {
    pub(crate) keys: usize,
    /// Number of keys that will expire.
    pub(crate) expires: usize,
    /// Average remaining time to live of the expiring keys, in milliseconds.
    pub(crate) average_ttl: u64,
}

/// Counts the keys of a table. In a large table, expired keys count until they are swept.
pub(crate) fn count_keys(table: &RawTable) -> usize {
    match keyspace::len(table) {
        all if all > COUNTED => all,
        _ => Census::of(table).keys,
    }
}

impl Census {
    pub(crate) fn of(table: &RawTable) -> Census {
        let now = unix_millis();
        let all = keyspace::len(table);
        let mut sample = Census::default();
        let mut left = 0u64;
        let mut cursor = 0;
        for _ in 0..STEPS {
            cursor = keyspace::scan(table, cursor, COUNTED, |found| {
                sample.keys += 1;
                if let Some(at) = found.expires {
                    sample.expires += 1;
                    left = left.saturating_add(millis(at).saturating_sub(now));
                }
            });
            if cursor == 0 || sample.keys >= COUNTED {
                break;
            }
        }
        sample.average_ttl = left / sample.expires.max(1) as u64;
        // The scan has reached the end, so the sample is the whole table.
        if cursor == 0 {
            return sample;
        }
        // Keys are scanned in the order of their hashes, so that the first ones are a fair sample.
        let share = sample.expires as f64 / sample.keys.max(1) as f64;
        Census { keys: all, expires: (share * all as f64) as usize, ..sample }
    }
}
