//! The keys that a connection watches for its next EXEC.

use std::collections::HashSet;
use std::sync::Arc;

use tombolo_node::{KeyWatch, RawTable};
use tombolo_redis::protocol::Failure;
use tombolo_redis::spec::Done;

/// Maximum number of keys that a connection can watch.
const MOST: usize = 64 * 1024;
/// Maximum total size of a connection's watched keys, in bytes.
const MOST_BYTES: usize = 4 << 20;

/// Memory of a watched key beside its three copies, in bytes.
const OVERHEAD: usize = 384;

/// Memory of a [`KeyWatch`] beside its keys, in bytes.
pub(crate) const WATCH: usize = 2_048;

/// The watched keys of all tables.
#[derive(Default)]
pub(crate) struct Watches {
    tables: Vec<Watched>,
    pub(super) keys: usize,
    bytes: usize,
    /// Counts the connection for INFO.
    pub(crate) counted: Option<Arc<()>>,
}

/// The watched keys of one table.
struct Watched {
    table: RawTable,
    keys: HashSet<Box<[u8]>>,
    /// One watch for each WATCH that has added keys.
    watches: Vec<KeyWatch>,
}

impl Watches {
    /// Watches keys from now on. A key that is watched already keeps its earlier watch.
    pub(crate) fn add<'k>(
        &mut self,
        table: &RawTable,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Done {
        let slot = self.tables.iter().position(|known| known.table.name() == table.name());
        let is_known = |key: &[u8]| slot.is_some_and(|slot| self.tables[slot].keys.contains(key));
        let new: HashSet<&[u8]> = keys.filter(|key| !is_known(key)).collect();
        let bytes: usize = new.iter().map(|key| key.len()).sum();
        if self.keys + new.len() > MOST || self.bytes + bytes > MOST_BYTES {
            let text = format!(
                "ERR a connection can watch at most {MOST} keys with {MOST_BYTES} bytes in total"
            );
            return Err(Failure::Other(text));
        }
        if new.is_empty() {
            return Ok(());
        }
        self.keys += new.len();
        self.bytes += bytes;
        let slot = slot.unwrap_or_else(|| {
            let table = table.clone();
            self.tables.push(Watched { table, keys: HashSet::new(), watches: Vec::new() });
            self.tables.len() - 1
        });
        let watched = &mut self.tables[slot];
        watched.watches.push(table.watch_keys(new.iter().copied()));
        watched.keys.extend(new.into_iter().map(Box::from));
        Ok(())
    }

    /// Bytes of memory that the watches take.
    #[inline]
    pub(crate) fn held(&self) -> usize {
        let watches: usize = self.tables.iter().map(|known| known.watches.len()).sum();
        3 * self.bytes + OVERHEAD * self.keys + WATCH * watches
    }

    /// True if this node has seen a watched key change, or its table go.
    pub(crate) fn have_changed(&self) -> bool {
        let has_changed =
            |it: &Watched| it.table.is_withdrawn() || it.watches.iter().any(KeyWatch::has_changed);
        self.tables.iter().any(has_changed)
    }

    /// The tables that have watched keys.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &RawTable> {
        self.tables.iter().map(|known| &known.table)
    }

    /// The watches in one table, which its leader can check.
    pub(crate) fn of(&self, table: &RawTable) -> Vec<&KeyWatch> {
        let here = self.tables.iter().filter(|known| known.table.name() == table.name());
        here.flat_map(|known| &known.watches).collect()
    }
}
