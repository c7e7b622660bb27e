//! Number and expiry of a table's keys, for INFO.

use std::time::SystemTime;

use tombolo_node::{Kind, RawTable};

use crate::time::{millis, unix_millis};

/// Number of keys in one step of a scan.
const COUNTED: usize = 1024;
/// Maximum number of steps. A census of fewer keys is exact.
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

impl Census {
    pub(crate) fn of(table: &RawTable) -> Census {
        let now = unix_millis();
        let mut sample = Census::default();
        let mut left = 0u64;
        let mut see = |expires: Option<SystemTime>| {
            sample.keys += 1;
            sample.expires += usize::from(expires.is_some());
            left = left.saturating_add(expires.map_or(0, millis).saturating_sub(now));
        };
        let has_all_strings = scan(|cursor| table.scan(cursor, COUNTED, |_, it| see(it.expires)));
        let mut expiries = Vec::new();
        let has_all_collections = table.look(|at| {
            expiries.clear();
            scan(|cursor| at.survey(cursor, COUNTED, |_, members| expiries.push(members.expires())))
        });
        expiries.into_iter().for_each(see);
        sample.average_ttl = left / sample.expires.max(1) as u64;
        if has_all_strings && has_all_collections {
            return sample;
        }
        // Keys are scanned in the order of their hashes, so that the first ones are a fair sample.
        let keys = if !table.is_typed() && table.kind() != Kind::Bag {
            table.look(|at| at.keys())
        } else {
            table.len()
        };
        let share = sample.expires as f64 / sample.keys.max(1) as f64;
        Census { keys, expires: (share * keys as f64) as usize, ..sample }
    }
}

/// Takes the first steps of a scan. Returns true if it has reached its end.
fn scan(mut step: impl FnMut(u64) -> u64) -> bool {
    let mut cursor = 0;
    (0..STEPS).any(|_| {
        cursor = step(cursor);
        cursor == 0
    })
}
