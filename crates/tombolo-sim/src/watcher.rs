//! The state of a simulated watcher: an application that keeps a copy of a table by following its
//! change feed.

use std::collections::BTreeMap;
use tombolo_core::{Incarnation, TableId, WalkCursor};

/// Selection of keys that a watcher follows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyFilter {
    /// The watcher follows all keys.
    All,
    /// The watcher follows one key.
    Key(Box<[u8]>),
    /// The watcher follows all keys with this prefix.
    Prefix(Box<[u8]>),
    /// The keys from the first bound, inclusive, to the second, exclusive.
    Range(Box<[u8]>, Box<[u8]>),
}

impl KeyFilter {
    /// Tests if the selection contains a key.
    pub fn has(&self, key: &[u8]) -> bool {
        match self {
            KeyFilter::All => true,
            KeyFilter::Key(only) => **only == *key,
            KeyFilter::Prefix(prefix) => key.starts_with(prefix),
            KeyFilter::Range(from, to) => **from <= *key && *key < **to,
        }
    }
}

/// A watcher of a table on a node, which survives restarts of the node.
#[derive(Clone, Debug)]
pub struct Watcher {
    /// Number of the node.
    pub node_index: usize,
    /// The table.
    pub table: TableId,
    /// The keys that the watcher follows.
    pub keys: KeyFilter,
    /// The watcher's position in the change feed: the process, and the number of the last change
    /// read.
    pub cursor: Option<(Incarnation, u64)>,
    /// Position at which the watcher continues its initial scan of the table. `None` once the
    /// watcher follows the change feed.
    pub unread: Option<WalkCursor>,
    /// The watcher's copy of the table, built from everything that it has read.
    pub map: BTreeMap<Box<[u8]>, Vec<u8>>,
}
