//! Client-side caching: remembers which clients have read which keys, and sends them invalidations.
//!
//! For example, client 7 sends `CLIENT TRACKING ON` and `GET price`. [`TrackedKeys`] stores that
//! client 7 has seen `price` at its current version. When `price` changes on any node, client 7
//! gets one invalidation, and the entry is removed. The version prevents needless invalidations:
//! the change feed lags a little, and may still report a write that the client has already seen.
//!
//! A client in broadcast mode (`BCAST`) registers prefixes instead, and gets an invalidation for
//! every matching key.
//!
//! Invariant: whenever an entry is removed, for example to free memory, its client gets an
//! invalidation. The only exception is the client's own write with `NOLOOP`, the option with which
//! a client declines invalidations for its own writes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tombolo_node::{Account, Node, RawTable, Receipt};

use crate::lock::lock;
use crate::resp::clients::ClientRegistry;
use crate::resp::clients::invalidations::InvalidationQueue;

/// Default and maximum number of tracked keys per table. Redis has the same default.
pub(crate) const MAX_TRACKED_KEYS: usize = 1_000_000;

/// Memory of a tracked key besides its bytes, and also of each client that has read it, in bytes.
const TRACKED_KEY_OVERHEAD: usize = 128;

/// Connections that receive invalidations. In broadcast mode they subscribe to key prefixes;
/// otherwise they track the keys that they have read.
pub(crate) struct TrackingClients {
    count: AtomicUsize,
    /// Maximum number of tracked keys per table. Excess keys are invalidated and forgotten.
    max_keys: AtomicUsize,
    /// Prefixes of the connections in broadcast mode. These get invalidations for all matching
    /// keys, even for those that they have not read.
    broadcasts: Mutex<BTreeMap<u64, Vec<Vec<u8>>>>,
    registry: Arc<ClientRegistry>,
    node: Node,
}

impl TrackingClients {
    pub(super) fn new(node: Node, registry: Arc<ClientRegistry>) -> TrackingClients {
        let broadcasts = Mutex::default();
        TrackingClients {
            count: AtomicUsize::new(0),
            max_keys: MAX_TRACKED_KEYS.into(),
            broadcasts,
            registry,
            node,
        }
    }

    pub(super) fn any(&self) -> bool {
        self.count() > 0
    }

    /// Number of connections whose clients have caches.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns the maximum number of tracked keys per table.
    pub(crate) fn max_keys(&self) -> usize {
        self.max_keys.load(Ordering::Relaxed)
    }

    pub(super) fn set_max_keys(&self, max_keys: usize) {
        self.max_keys.store(max_keys, Ordering::Relaxed);
    }

    /// Returns the number of distinct prefixes that clients in broadcast mode have registered.
    pub(crate) fn prefixes(&self) -> usize {
        let broadcasts = lock(&self.broadcasts);
        broadcasts.values().flatten().collect::<BTreeSet<_>>().len()
    }

    /// Counts a connection that turns tracking on. Call [`TrackingClients::leave`] when its
    /// tracking ends.
    pub(crate) fn enter(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn leave(&self, client: u64) {
        let before = self.count.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before > 0, "a client leaves only after it has entered");
        lock(&self.broadcasts).remove(&client);
    }

    pub(crate) fn broadcast(&self, client: u64, prefixes: Vec<Vec<u8>>) {
        lock(&self.broadcasts).insert(client, prefixes);
    }

    /// Sends invalidations for `keys` to the clients in broadcast mode. `is_selected` can exclude
    /// pairs of client and key.
    fn invalidate_broadcast(&self, keys: &[Arc<[u8]>], is_selected: impl Fn(u64, &[u8]) -> bool) {
        let mut invalidated = Vec::new();
        for (client, prefixes) in lock(&self.broadcasts).iter() {
            // As in Redis, there is one message for each prefix.
            for prefix in prefixes {
                let wanted =
                    keys.iter().filter(|key| key.starts_with(prefix) && is_selected(*client, key));
                invalidated.push((*client, wanted.cloned().collect::<Vec<_>>()));
            }
        }
        invalidated.retain(|(_, keys)| !keys.is_empty());
        invalidated
            .into_iter()
            .for_each(|(client, keys)| self.update_queue(client, |it| it.add(keys)));
    }

    /// Invalidates the entire cache of every tracking client.
    fn invalidate_all(&self) {
        if self.any() {
            self.registry
                .clients()
                .iter()
                .for_each(|client| self.update_queue(client.id, InvalidationQueue::add_all));
        }
    }

    /// Sends a client the invalidation for a key that it has read. Skips clients in broadcast mode.
    fn invalidate_reader(&self, client: u64, key: &Arc<[u8]>) {
        let cache = self.registry.find(client).and_then(|client| client.details().cache);
        if cache.is_some_and(|cache| !cache.is_broadcast) {
            self.update_queue(client, |stale| stale.add(vec![Arc::clone(key)]));
        }
    }

    /// Applies `change` to the invalidation queue of a client, or to that of its `REDIRECT` target.
    fn update_queue(&self, client: u64, change: impl FnOnce(&InvalidationQueue)) {
        let Some(client) = self.registry.find(client) else { return };
        // The client may have turned tracking off since it read the key.
        let Some(cache) = client.details().cache else { return };
        let Some(id) = cache.redirect else { return change(&client.invalidations) };
        match self.registry.find(id) {
            Some(target) => change(&target.invalidations),
            None => client.invalidations.lose_redirect(id),
        }
    }
}

/// A key that was written.
pub(super) struct ChangedKey {
    pub(super) key: Arc<[u8]>,
    /// True if the write changed an element of the collection under the key.
    pub(super) is_element: bool,
}

/// A client id, and the version of a value that this client has read.
type CachedVersion = (u64, Option<Receipt>);

/// The keys of one table that clients have read, and may have cached.
#[derive(Default)]
pub(crate) struct TrackedKeys(Mutex<TrackingTable>);

impl TrackedKeys {
    /// Records that a client is about to read a key, so that the key's next change invalidates it.
    pub(crate) fn track_read(
        &self,
        caches: &TrackingClients,
        client: u64,
        table: &RawTable,
        key: &[u8],
    ) {
        // Take the version before the client reads. A write in between then causes an extra
        // invalidation, never a missed one.
        let seen = table.last_write(key);
        let mut tracked = lock(&self.0);
        // If the client has read the key before, keep the version of that read, because the client
        // may still cache its reply. The key may have changed since, without the change feed having
        // reported it yet. Storing the newer version would suppress that invalidation.
        if tracked.readers.get(key).is_some_and(|all| all.iter().any(|(it, _)| *it == client)) {
            return;
        }
        tracked.bytes += TRACKED_KEY_OVERHEAD;
        if let Some(readers) = tracked.readers.get_mut(key) {
            readers.push((client, seen));
        } else {
            tracked.bytes += TRACKED_KEY_OVERHEAD + key.len();
            tracked.readers.insert(key.into(), vec![(client, seen)]);
        }
        drop(tracked);
        self.evict_excess(caches);
    }

    /// Returns false if a change of `keys` would send the client no invalidation. The caller may
    /// hold the table's lock, so this never waits: if another thread has locked the tracked keys,
    /// it returns true.
    pub(crate) fn may_have_read<'k>(
        &self,
        client: u64,
        mut keys: impl Iterator<Item = &'k [u8]>,
    ) -> bool {
        let Ok(tracked) = self.0.try_lock() else { return true };
        let has_client =
            |readers: &Vec<CachedVersion>| readers.iter().any(|(reader, _)| *reader == client);
        keys.any(|key| tracked.readers.get(key).is_some_and(has_client))
    }

    /// Handles a change that happened after a script had read `key`, but before the key was
    /// tracked. Sends the client an invalidation, unless it has already got one. While a `NOLOOP`
    /// client is writing the key, the invalidation is [deferred](TrackedKeys::defer).
    pub(crate) fn invalidate_missed(&self, caches: &TrackingClients, client: u64, key: &[u8]) {
        let mut tracked = lock(&self.0);
        if let Some((_, has_missed)) = tracked.writers(key).iter_mut().find(|(it, _)| *it == client)
        {
            *has_missed = true;
        } else if tracked.forget(client, key) {
            drop(tracked);
            caches.invalidate_reader(client, &key.into());
        }
    }

    /// Stops tracking the keys beyond the limits, and sends their readers invalidations.
    pub(super) fn evict_excess(&self, caches: &TrackingClients) {
        let mut tracked = lock(&self.0);
        let bytes = tracked.bytes;
        if tracked
            .account
            .get_or_insert_with(|| caches.node.account(|| ()))
            .set_usage(bytes)
            .is_err()
        {
            drop(tracked);
            return self.forget_all(caches);
        }
        let excess = tracked.readers.len().saturating_sub(caches.max_keys());
        // A hash map has no order, so arbitrary keys are evicted, as in Redis.
        let keys: Vec<_> = tracked.readers.keys().take(excess).cloned().collect();
        let forgotten = keys.iter().filter_map(|key| tracked.readers.remove_entry(key));
        let forgotten: Vec<_> = forgotten.collect();
        tracked.bytes -= forgotten
            .iter()
            .map(|(key, readers)| key.len() + TRACKED_KEY_OVERHEAD * (1 + readers.len()))
            .sum::<usize>();
        // Release the lock first, because sending an invalidation takes other locks.
        drop(tracked);
        for (key, readers) in forgotten {
            readers.iter().for_each(|(reader, _)| caches.invalidate_reader(*reader, &key));
        }
    }

    /// Returns the number of tracked keys, and the number of copies that clients have cached.
    pub(super) fn count(&self) -> [usize; 2] {
        let tracked = lock(&self.0);
        [tracked.readers.len(), tracked.readers.values().map(Vec::len).sum()]
    }

    /// Holds back the invalidations of `key` for a client that is about to write it. The client has
    /// the option `NOLOOP`, so it must get none for its own write. [`TrackedKeys::release`] must
    /// follow, once it is known who has changed the key.
    pub(crate) fn defer(&self, client: u64, key: &[u8]) {
        lock(&self.0).deferred.entry(key.into()).or_default().push((client, false));
    }

    /// Ends a [`TrackedKeys::defer`]. Sends the deferred invalidation, unless `is_own` says that
    /// the key's latest change is the client's.
    pub(crate) fn release(&self, caches: &TrackingClients, client: u64, key: &[u8], is_own: bool) {
        let mut tracked = lock(&self.0);
        let Some(writers) = tracked.deferred.get_mut(key) else { return };
        let own = writers.extract_if(.., |(writer, _)| *writer == client);
        let has_missed = own.filter(|(_, has_missed)| *has_missed).count() > 0;
        if writers.is_empty() {
            tracked.deferred.remove(key);
        }
        if !has_missed {
            return;
        }
        // As in Redis, the key is not tracked after the client's own write.
        let has_read = tracked.forget(client, key);
        drop(tracked);
        if !is_own {
            let key: Arc<[u8]> = key.into();
            if has_read {
                caches.invalidate_reader(client, &key);
            }
            caches.invalidate_broadcast(&[key], |is_selected, _| is_selected == client);
        }
    }

    /// Invalidates changed keys: for the clients that have read an older version, and for the
    /// clients in broadcast mode.
    pub(super) fn invalidate(
        &self,
        caches: &TrackingClients,
        table: &RawTable,
        written: Vec<ChangedKey>,
    ) {
        let mut invalidated = Vec::new();
        let mut deferred_for = Vec::new();
        let mut tracked = lock(&self.0);
        for ChangedKey { key, is_element } in &written {
            for (writer, has_missed) in tracked.writers(key) {
                *has_missed = true;
                deferred_for.push((*writer, &key[..]));
            }
            if !tracked.readers.contains_key(key) {
                continue;
            }
            // Collections have no versions, so every change invalidates them.
            let version = (!is_element).then(|| table.last_write(key));
            let is_stale = |(reader, seen): &mut CachedVersion| {
                Some(*seen) != version && !deferred_for.contains(&(*reader, key))
            };
            invalidated
                .extend(tracked.remove(key, is_stale).into_iter().map(|reader| (reader, key)));
        }
        drop(tracked);
        invalidated.iter().for_each(|(reader, key)| caches.invalidate_reader(*reader, key));
        let keys: Vec<_> = written.iter().map(|it| Arc::clone(&it.key)).collect();
        caches.invalidate_broadcast(&keys, |client, key| !deferred_for.contains(&(client, key)));
    }

    /// Forgets all keys of this table, and invalidates the entire cache of every tracking client.
    pub(super) fn forget_all(&self, caches: &TrackingClients) {
        let mut tracked = lock(&self.0);
        *tracked =
            TrackingTable { deferred: take(&mut tracked.deferred), ..TrackingTable::default() };
        drop(tracked);
        caches.invalidate_all();
    }
}

#[derive(Default)]
struct TrackingTable {
    /// For each key the clients that have read it, with the version that each has seen.
    readers: HashMap<Arc<[u8]>, Vec<CachedVersion>>,
    /// For each key, the `NOLOOP` clients that are writing it now. The flag is true if an
    /// invalidation for that client was deferred.
    deferred: HashMap<Arc<[u8]>, Vec<(u64, bool)>>,
    /// The approximate memory of `readers`, in bytes.
    ///
    /// Invariant: it is 0 exactly if `readers` is empty.
    bytes: usize,
    /// Counts `bytes` against the node's memory budget for clients. If the clients exceed the
    /// budget and this account is the largest, all tracked keys are invalidated.
    account: Option<Account>,
}

impl TrackingTable {
    fn writers(&mut self, key: &[u8]) -> &mut [(u64, bool)] {
        self.deferred.get_mut(key).map_or(&mut [], |writers| writers)
    }

    fn forget(&mut self, client: u64, key: &[u8]) -> bool {
        !self.remove(key, |(reader, _)| *reader == client).is_empty()
    }

    /// Removes the readers of a key that satisfy `is_selected`, and returns their ids.
    fn remove(
        &mut self,
        key: &[u8],
        is_selected: impl FnMut(&mut CachedVersion) -> bool,
    ) -> Vec<u64> {
        let Some(readers) = self.readers.get_mut(key) else { return Vec::new() };
        let removed: Vec<u64> =
            readers.extract_if(.., is_selected).map(|(reader, _)| reader).collect();
        self.bytes -= TRACKED_KEY_OVERHEAD * removed.len();
        if readers.is_empty() {
            self.readers.remove(key);
            self.bytes -= TRACKED_KEY_OVERHEAD + key.len();
        }
        debug_assert_eq!(self.readers.is_empty(), self.bytes == 0, "`bytes` covers `readers`");
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_read_does_not_hide_a_change_that_is_not_reported_yet() {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        let table = node.raw_table_with("prices", Default::default()).await.unwrap();
        let caches = TrackingClients::new(node, Arc::default());
        let readers = TrackedKeys::default();
        let [early_client, late_client] = [1, 2];
        table.insert(b"tea", b"old", None).unwrap();
        readers.track_read(&caches, early_client, &table, b"tea");
        table.insert(b"tea", b"new", None).unwrap();
        readers.track_read(&caches, early_client, &table, b"tea");
        readers.track_read(&caches, late_client, &table, b"tea");
        readers.invalidate(
            &caches,
            &table,
            vec![ChangedKey { key: b"tea"[..].into(), is_element: false }],
        );
        // The entry of a client is removed when the client gets its invalidation.
        let tracked = lock(&readers.0);
        let left: Vec<u64> =
            tracked.readers[&b"tea"[..]].iter().map(|(client, _)| *client).collect();
        assert_eq!(left, [late_client]);
    }
}
