//! Client-side caching: tracks the keys that clients have read, and sends invalidations.
//!
//! A client gets one invalidation for a key, and no more until it reads the key again. Each read
//! records the value's version, so a change that the client has already seen causes no
//! invalidation.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
};

use tombolo::{
    Kind,
    raw::{RawTable, Version},
};

use super::{
    super::{shared::Shared, stale::Stale},
    lock,
};

/// Default and maximum number of tracked keys per table. Redis has the same default.
pub(crate) const KEYS: usize = 1_000_000;

/// Connections that receive invalidations. In broadcast mode they subscribe to key prefixes;
/// otherwise they track the keys that they have read.
pub(crate) struct Caches {
    count: AtomicUsize,
    /// Maximum number of tracked keys per table. Excess keys are invalidated to make room.
    most: AtomicUsize,
    broadcasts: Mutex<BTreeMap<u64, Broadcast>>,
}

impl Default for Caches {
    fn default() -> Caches {
        Caches { count: AtomicUsize::new(0), most: KEYS.into(), broadcasts: Mutex::default() }
    }
}

/// Prefixes of a connection in broadcast mode. The connection gets invalidations for all matching
/// keys, even those that it has not read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Broadcast {
    pub(crate) prefixes: Vec<Vec<u8>>,
    /// True if the connection does not want to know of its own writes.
    pub(crate) skips_own: bool,
}

impl Caches {
    pub(super) fn any(&self) -> bool {
        self.count() > 0
    }

    /// Number of connections whose clients have caches.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns the maximum number of tracked keys per table.
    pub(crate) fn most(&self) -> usize {
        self.most.load(Ordering::Relaxed)
    }

    pub(super) fn set_most(&self, most: usize) {
        self.most.store(most, Ordering::Relaxed);
    }

    /// Number of different prefixes that clients have asked for.
    pub(crate) fn prefixes(&self) -> usize {
        let broadcasts = lock(&self.broadcasts);
        broadcasts.values().flat_map(|it| &it.prefixes).collect::<BTreeSet<_>>().len()
    }

    /// Counts a connection that turns tracking on. Call [`Caches::leave`] when its tracking ends.
    pub(crate) fn enter(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn leave(&self, client: u64) {
        self.count.fetch_sub(1, Ordering::Relaxed);
        lock(&self.broadcasts).remove(&client);
    }

    pub(crate) fn broadcast(&self, client: u64, wanted: Broadcast) {
        lock(&self.broadcasts).insert(client, wanted);
    }

    /// Sends invalidations to the clients in broadcast mode.
    fn tell_all(&self, shared: &Shared, changed: &[Changed]) {
        let mut told = Vec::new();
        for (client, Broadcast { prefixes, skips_own }) in lock(&self.broadcasts).iter() {
            for prefix in prefixes {
                let is_wanted = |it: &&Changed| {
                    it.key.starts_with(prefix) && !(*skips_own && it.writer == Some(*client))
                };
                // As in Redis, there is one message for each prefix.
                let wanted = changed.iter().filter(is_wanted);
                told.push((*client, wanted.map(|it| Arc::clone(&it.key)).collect::<Vec<_>>()));
            }
        }
        told.retain(|(_, keys)| !keys.is_empty());
        told.into_iter().for_each(|(client, keys)| tell(shared, client, |it| it.add(keys)));
    }

    /// Tells every tracking client that its whole cache is stale.
    pub(crate) fn flushed(&self, shared: &Shared) {
        if self.any() {
            for client in shared.registry.clients() {
                if client.details().cache.is_some() {
                    tell(shared, client.id, Stale::add_all);
                }
            }
        }
    }
}

/// A key that was written.
pub(super) struct Written {
    pub(super) key: Arc<[u8]>,
    /// True if the write was to a member of the collection under the key.
    pub(super) is_member: bool,
    /// True if the latest write was a delete.
    pub(super) is_delete: bool,
}

/// A key that has changed.
struct Changed {
    key: Arc<[u8]>,
    /// Client that wrote the key, if it does not want to be told of its own writes.
    writer: Option<u64>,
}

/// A client id, and the version of a value that this client has read or written.
type Seen = (u64, Option<Version>);

/// Clients that have read keys of one table.
#[derive(Default)]
pub(crate) struct Readers(Mutex<Known>);

#[derive(Default)]
pub(crate) struct Known {
    /// For each key the clients that have read it, with the version that each has seen.
    readers: HashMap<Arc<[u8]>, Vec<Seen>>,
    /// Latest changes by connections that do not want to know of their own writes.
    own: HashMap<Arc<[u8]>, Seen>,
}

impl Readers {
    /// Records that a client is about to read a key, so that the key's next change invalidates it.
    pub(crate) fn note(&self, shared: &Shared, client: u64, table: &RawTable, key: &[u8]) {
        // Take the version before the client reads. A write in between then causes an extra
        // invalidation, never a missed one.
        let seen = table.version(key);
        let mut known = lock(&self.0);
        if let Some(readers) = known.readers.get_mut(key) {
            // Replace the client's earlier read, so that only its latest version is compared.
            readers.retain(|(reader, _)| *reader != client);
            readers.push((client, seen));
            return;
        }
        known.readers.insert(key.into(), vec![(client, seen)]);
        drop(known);
        self.make_room(shared);
    }

    /// Stops tracking a key for a client. Returns false if the key was not tracked for that client.
    pub(crate) fn forget(&self, client: u64, key: &[u8]) -> bool {
        lock(&self.0).forget(client, key)
    }

    /// Sends a client the invalidation for a change that it missed, unless one was already sent.
    pub(crate) fn tell_missed(&self, shared: &Shared, client: u64, key: &[u8]) {
        if self.forget(client, key) {
            tell_reader(shared, client, &key.into());
        }
    }

    /// Stops tracking the keys beyond the limit, and sends their readers invalidations.
    pub(super) fn make_room(&self, shared: &Shared) {
        let mut known = lock(&self.0);
        let excess = known.readers.len().saturating_sub(shared.changes.caches.most());
        // A hash map has no order, so arbitrary keys are evicted, as in Redis.
        let keys: Vec<_> = known.readers.keys().take(excess).cloned().collect();
        let forgotten = keys.iter().filter_map(|key| known.readers.remove_entry(key));
        let forgotten: Vec<_> = forgotten.collect();
        // Release the lock first, because sending an invalidation takes other locks.
        drop(known);
        for (key, readers) in forgotten {
            readers.iter().for_each(|(reader, _)| tell_reader(shared, *reader, &key));
        }
    }

    /// Returns the number of tracked keys, and the number of copies that clients have cached.
    pub(super) fn count(&self) -> [usize; 2] {
        let known = lock(&self.0);
        [known.readers.len(), known.readers.values().map(Vec::len).sum()]
    }

    /// Delays the table's invalidations while a NOLOOP client writes. Call [`Known::wrote`] for
    /// each key before dropping the guard.
    pub(crate) fn hold(&self) -> MutexGuard<'_, Known> {
        lock(&self.0)
    }

    /// Tells clients that keys have changed: clients that have read one of the keys, and clients in
    /// broadcast mode.
    pub(super) fn tell(&self, shared: &Shared, table: &RawTable, keys: Vec<Written>) {
        let mut told = Vec::new();
        let mut changed = Vec::with_capacity(keys.len());
        let mut known = lock(&self.0);
        for Written { key, is_member, is_delete } in keys {
            let version = table.version(&key);
            // Collections and the keys of a bag have no versions, so every change invalidates them.
            let is_current = |seen| table.kind() != Kind::Bag && seen == version;
            // If the value was deleted after this write, the delete's own event follows and reports
            // it.
            let has_gone = table.kind() != Kind::Bag && !is_delete && version.is_none();
            let own = known.own.remove(&key).filter(|(_, it)| has_gone || is_current(*it));
            if let Some(readers) = known.readers.get_mut(&key) {
                let stale = readers.extract_if(.., |(_, seen)| is_member || !is_current(*seen));
                told.extend(stale.map(|(reader, _)| (reader, Arc::clone(&key))));
                if readers.is_empty() {
                    known.readers.remove(&key);
                }
            }
            changed.push(Changed { key, writer: own.map(|(writer, _)| writer) });
        }
        drop(known);
        told.iter().for_each(|(reader, key)| tell_reader(shared, *reader, key));
        shared.changes.caches.tell_all(shared, &changed);
    }

    /// Invalidates the whole cache of every tracking client, because changes were missed.
    pub(super) fn forget_all(&self, shared: &Shared) {
        *lock(&self.0) = Known::default();
        shared.changes.caches.flushed(shared);
    }
}

impl Known {
    /// Records that a NOLOOP client has changed a key, so that this client gets no invalidation.
    pub(crate) fn wrote(&mut self, client: u64, table: &RawTable, key: &[u8]) {
        if self.own.len() >= KEYS {
            // The map of NOLOOP writes is full. Clearing it only causes some extra invalidations.
            self.own.clear();
        }
        self.own.insert(key.into(), (client, table.version(key)));
        self.forget(client, key);
    }

    fn forget(&mut self, client: u64, key: &[u8]) -> bool {
        let Some(readers) = self.readers.get_mut(key) else { return false };
        let has_read = readers.extract_if(.., |(reader, _)| *reader == client).count() > 0;
        if readers.is_empty() {
            self.readers.remove(key);
        }
        has_read
    }
}

/// Sends a client the invalidation for a key that it has read. Skips clients in broadcast mode.
fn tell_reader(shared: &Shared, client: u64, key: &Arc<[u8]>) {
    let cache = shared.registry.find(client).and_then(|client| client.details().cache);
    if cache.is_some_and(|cache| !cache.is_broadcast) {
        tell(shared, client, |stale| stale.add(vec![Arc::clone(key)]));
    }
}

/// Updates a client's list of stale keys, or that of its REDIRECT target.
fn tell(shared: &Shared, client: u64, change: impl FnOnce(&Stale)) {
    let Some(client) = shared.registry.find(client) else { return };
    // The client may have turned tracking off since it read the key.
    let Some(cache) = client.details().cache else { return };
    let Some(id) = cache.redirect else { return change(&client.stale) };
    match shared.registry.find(id) {
        Some(target) => change(&target.stale),
        None => client.stale.lose_redirect(id),
    }
}
