//! Settings of how Redis stores small collections, and of its housekeeping. They have no effect
//! here, but tools and test suites set them and read them back.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::lock::lock;

/// The settings with Redis's defaults.
const IGNORED_DEFAULTS: &[(&str, &str)] = &[
    ("activedefrag", "no"),
    ("activerehashing", "yes"),
    ("busy-reply-threshold", "5000"),
    ("dynamic-hz", "yes"),
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
    ("hash-max-ziplist-value", "64"),
    ("hide-user-data-from-log", "no"),
    ("hll-sparse-max-bytes", "3000"),
    ("hz", "10"),
    ("lazyfree-lazy-eviction", "no"),
    ("lazyfree-lazy-expire", "no"),
    ("lazyfree-lazy-server-del", "no"),
    ("lazyfree-lazy-user-del", "no"),
    ("lazyfree-lazy-user-flush", "no"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("lua-time-limit", "5000"),
    ("max-new-connections-per-cycle", "10"),
    ("max-new-tls-connections-per-cycle", "1"),
    ("sanitize-dump-payload", "yes"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("stream-node-max-bytes", "4096"),
    ("stream-node-max-entries", "100"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

/// Values that clients of this node have set.
#[derive(Default)]
pub(crate) struct IgnoredSettings(Mutex<BTreeMap<&'static str, String>>);

impl IgnoredSettings {
    /// Finds a setting by its name in any case.
    pub(crate) fn name(name: &[u8]) -> Option<&'static str> {
        let mut names = IGNORED_DEFAULTS.iter().map(|(known, _)| *known);
        names.find(|known| known.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Returns the settings whose names are wanted, with their values.
    pub(crate) fn find(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<(&'static str, String)> {
        let set = lock(&self.0);
        let wanted = IGNORED_DEFAULTS.iter().filter(|(name, _)| is_wanted(name));
        let value = |name, default: &str| set.get(name).cloned().unwrap_or(default.to_owned());
        wanted.map(|(name, default)| (*name, value(*name, default))).collect()
    }

    pub(crate) fn set(&self, name: &'static str, value: String) {
        if lock(&self.0).insert(name, value).is_none() {
            tracing::warn!("CONFIG SET {name} has no effect: Tombolo has no such setting");
        }
    }
}
