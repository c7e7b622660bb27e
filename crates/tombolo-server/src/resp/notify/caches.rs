//! Client-side caching: tracks the keys that clients have read, and sends invalidations.
//!
//! A client gets one invalidation for a key, and no more until it reads the key again. Each read
//! records the value's version, so a change that the client has already seen causes no
//! invalidation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tombolo_node::{Account, Node, RawTable, Receipt};

use crate::lock::lock;
use crate::resp::clients::registry::Registry;
use crate::resp::clients::stale::Stale;

/// Default and maximum number of tracked keys per table. Redis has the same default.
pub(crate) const KEYS: usize = 1_000_000;

/// Memory of a tracked key beside its bytes, and of each client that has read it, in bytes.
const OVERHEAD: usize = 128;

/// Connections that receive invalidations. In broadcast mode they subscribe to key prefixes;
/// otherwise they track the keys that they have read.
pub(crate) struct Caches {
    count: AtomicUsize,
    /// Maximum number of tracked keys per table. Excess keys are invalidated to make room.
    most: AtomicUsize,
    /// Prefixes of the connections in broadcast mode. These get invalidations for all matching
    /// keys, even for those that they have not read.
    broadcasts: Mutex<BTreeMap<u64, Vec<Vec<u8>>>>,
    registry: Arc<Registry>,
    node: Node,
}

impl Caches {
    pub(super) fn new(node: Node, registry: Arc<Registry>) -> Caches {
        let broadcasts = Mutex::default();
        Caches { count: AtomicUsize::new(0), most: KEYS.into(), broadcasts, registry, node }
    }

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
        broadcasts.values().flatten().collect::<BTreeSet<_>>().len()
    }

    /// Counts a connection that turns tracking on. Call [`Caches::leave`] when its tracking ends.
    pub(crate) fn enter(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn leave(&self, client: u64) {
        self.count.fetch_sub(1, Ordering::Relaxed);
        lock(&self.broadcasts).remove(&client);
    }

    pub(crate) fn broadcast(&self, client: u64, prefixes: Vec<Vec<u8>>) {
        lock(&self.broadcasts).insert(client, prefixes);
    }

    /// Sends invalidations for `keys` to the clients in broadcast mode, if they are `meant`.
    fn tell_all(&self, keys: &[Arc<[u8]>], meant: impl Fn(u64, &[u8]) -> bool) {
        let mut told = Vec::new();
        for (client, prefixes) in lock(&self.broadcasts).iter() {
            // As in Redis, there is one message for each prefix.
            for prefix in prefixes {
                let wanted =
                    keys.iter().filter(|key| key.starts_with(prefix) && meant(*client, key));
                told.push((*client, wanted.cloned().collect::<Vec<_>>()));
            }
        }
        told.retain(|(_, keys)| !keys.is_empty());
        told.into_iter().for_each(|(client, keys)| self.tell(client, |it| it.add(keys)));
    }

    /// Tells every tracking client that its whole cache is stale.
    fn flushed(&self) {
        if self.any() {
            self.registry.clients().iter().for_each(|client| self.tell(client.id, Stale::add_all));
        }
    }

    /// Sends a client the invalidation for a key that it has read. Skips clients in broadcast mode.
    fn tell_reader(&self, client: u64, key: &Arc<[u8]>) {
        let cache = self.registry.find(client).and_then(|client| client.details().cache);
        if cache.is_some_and(|cache| !cache.is_broadcast) {
            self.tell(client, |stale| stale.add(vec![Arc::clone(key)]));
        }
    }

    /// Updates a client's list of stale keys, or that of its REDIRECT target.
    fn tell(&self, client: u64, change: impl FnOnce(&Stale)) {
        let Some(client) = self.registry.find(client) else { return };
        // The client may have turned tracking off since it read the key.
        let Some(cache) = client.details().cache else { return };
        let Some(id) = cache.redirect else { return change(&client.stale) };
        match self.registry.find(id) {
            Some(target) => change(&target.stale),
            None => client.stale.lose_redirect(id),
        }
    }
}

/// A key that was written.
pub(super) struct Written {
    pub(super) key: Arc<[u8]>,
    /// True if the write was to a member of the collection under the key.
    pub(super) is_member: bool,
}

/// A client id, and the version of a value that this client has read.
type Seen = (u64, Option<Receipt>);

/// Clients that have read keys of one table.
#[derive(Default)]
pub(crate) struct Readers(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// For each key the clients that have read it, with the version that each has seen.
    readers: HashMap<Arc<[u8]>, Vec<Seen>>,
    /// For each key the NOLOOP clients that are writing it, each with true if a change was held
    /// back from it.
    held: HashMap<Arc<[u8]>, Vec<(u64, bool)>>,
    /// Approximate memory of `readers`, in bytes.
    bytes: usize,
    /// The account for these bytes. If it is closed, all keys are invalidated.
    account: Option<Account>,
}

impl Readers {
    /// Records that a client is about to read a key, so that the key's next change invalidates it.
    pub(crate) fn note(&self, caches: &Caches, client: u64, table: &RawTable, key: &[u8]) {
        // Take the version before the client reads. A write in between then causes an extra
        // invalidation, never a missed one.
        let seen = table.last_write(key);
        let mut known = lock(&self.0);
        // An earlier read stays, because the client may still cache its reply. Its invalidation
        // would otherwise be lost if the key has changed since, and that is not reported yet.
        if known.readers.get(key).is_some_and(|all| all.iter().any(|(it, _)| *it == client)) {
            return;
        }
        known.bytes += OVERHEAD;
        if let Some(readers) = known.readers.get_mut(key) {
            readers.push((client, seen));
        } else {
            known.bytes += OVERHEAD + key.len();
            known.readers.insert(key.into(), vec![(client, seen)]);
        }
        drop(known);
        self.make_room(caches);
    }

    /// Returns false if a change of `keys` would send the client no invalidation. The caller may
    /// hold the table's lock, so this never waits: it returns true if another thread is in the way.
    pub(crate) fn may_have_read<'k>(
        &self,
        client: u64,
        mut keys: impl Iterator<Item = &'k [u8]>,
    ) -> bool {
        let Ok(known) = self.0.try_lock() else { return true };
        let has_client = |readers: &Vec<Seen>| readers.iter().any(|(reader, _)| *reader == client);
        keys.any(|key| known.readers.get(key).is_some_and(has_client))
    }

    /// Sends a client the invalidation for a change that it missed, unless one was already sent. It
    /// is held back like any other while the client is writing the key.
    pub(crate) fn tell_missed(&self, caches: &Caches, client: u64, key: &[u8]) {
        let mut known = lock(&self.0);
        if let Some((_, has_missed)) = known.writers(key).iter_mut().find(|(it, _)| *it == client) {
            *has_missed = true;
        } else if known.forget(client, key) {
            drop(known);
            caches.tell_reader(client, &key.into());
        }
    }

    /// Stops tracking the keys beyond the limits, and sends their readers invalidations.
    pub(super) fn make_room(&self, caches: &Caches) {
        let mut known = lock(&self.0);
        let bytes = known.bytes;
        if known.account.get_or_insert_with(|| caches.node.account(|| ())).hold(bytes).is_err() {
            drop(known);
            return self.forget_all(caches);
        }
        let excess = known.readers.len().saturating_sub(caches.most());
        // A hash map has no order, so arbitrary keys are evicted, as in Redis.
        let keys: Vec<_> = known.readers.keys().take(excess).cloned().collect();
        let forgotten = keys.iter().filter_map(|key| known.readers.remove_entry(key));
        let forgotten: Vec<_> = forgotten.collect();
        known.bytes -= forgotten
            .iter()
            .map(|(key, readers)| key.len() + OVERHEAD * (1 + readers.len()))
            .sum::<usize>();
        // Release the lock first, because sending an invalidation takes other locks.
        drop(known);
        for (key, readers) in forgotten {
            readers.iter().for_each(|(reader, _)| caches.tell_reader(*reader, &key));
        }
    }

    /// Returns the number of tracked keys, and the number of copies that clients have cached.
    pub(super) fn count(&self) -> [usize; 2] {
        let known = lock(&self.0);
        [known.readers.len(), known.readers.values().map(Vec::len).sum()]
    }

    /// Holds back the invalidations of a key from a NOLOOP client that is about to write it.
    pub(crate) fn hold(&self, client: u64, key: &[u8]) {
        lock(&self.0).held.entry(key.into()).or_default().push((client, false));
    }

    /// Ends a [`Readers::hold`]. `is_own` is true if the key's latest change is the client's. Sends
    /// the invalidation that was held back, unless it is for that change.
    pub(crate) fn release(&self, caches: &Caches, client: u64, key: &[u8], is_own: bool) {
        let mut known = lock(&self.0);
        let Some(writers) = known.held.get_mut(key) else { return };
        let own = writers.extract_if(.., |(writer, _)| *writer == client);
        let has_missed = own.filter(|(_, has_missed)| *has_missed).count() > 0;
        if writers.is_empty() {
            known.held.remove(key);
        }
        if !has_missed {
            return;
        }
        // As in Redis, the key is not tracked after the client's own write.
        let has_read = known.forget(client, key);
        drop(known);
        if !is_own {
            let key: Arc<[u8]> = key.into();
            if has_read {
                caches.tell_reader(client, &key);
            }
            caches.tell_all(&[key], |meant, _| meant == client);
        }
    }

    /// Tells clients that keys have changed: clients that have read one of the keys, and clients in
    /// broadcast mode.
    pub(super) fn tell(&self, caches: &Caches, table: &RawTable, written: Vec<Written>) {
        let mut told = Vec::new();
        let mut held_from = Vec::new();
        let mut known = lock(&self.0);
        for Written { key, is_member } in &written {
            for (writer, has_missed) in known.writers(key) {
                *has_missed = true;
                held_from.push((*writer, &key[..]));
            }
            if !known.readers.contains_key(key) {
                continue;
            }
            // Collections have no versions, so every change invalidates them.
            let version = (!is_member).then(|| table.last_write(key));
            let is_stale = |(reader, seen): &mut Seen| {
                Some(*seen) != version && !held_from.contains(&(*reader, key))
            };
            told.extend(known.remove(key, is_stale).into_iter().map(|reader| (reader, key)));
        }
        drop(known);
        told.iter().for_each(|(reader, key)| caches.tell_reader(*reader, key));
        let keys: Vec<_> = written.iter().map(|it| Arc::clone(&it.key)).collect();
        caches.tell_all(&keys, |client, key| !held_from.contains(&(client, key)));
    }

    /// Invalidates the whole cache of every tracking client, because changes were missed.
    pub(super) fn forget_all(&self, caches: &Caches) {
        let mut known = lock(&self.0);
        *known = Known { held: take(&mut known.held), ..Known::default() };
        drop(known);
        caches.flushed();
    }
}

impl Known {
    fn writers(&mut self, key: &[u8]) -> &mut [(u64, bool)] {
        self.held.get_mut(key).map_or(&mut [], |writers| writers)
    }

    fn forget(&mut self, client: u64, key: &[u8]) -> bool {
        !self.remove(key, |(reader, _)| *reader == client).is_empty()
    }

    /// Removes the readers of a key that are `meant`, and returns them.
    fn remove(&mut self, key: &[u8], meant: impl FnMut(&mut Seen) -> bool) -> Vec<u64> {
        let Some(readers) = self.readers.get_mut(key) else { return Vec::new() };
        let removed: Vec<u64> = readers.extract_if(.., meant).map(|(reader, _)| reader).collect();
        self.bytes -= OVERHEAD * removed.len();
        if readers.is_empty() {
            self.readers.remove(key);
            self.bytes -= OVERHEAD + key.len();
        }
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
        let caches = Caches::new(node, Arc::default());
        let readers = Readers::default();
        let [early_client, late_client] = [1, 2];
        table.insert(b"tea", b"old", None).unwrap();
        readers.note(&caches, early_client, &table, b"tea");
        table.insert(b"tea", b"new", None).unwrap();
        readers.note(&caches, early_client, &table, b"tea");
        readers.note(&caches, late_client, &table, b"tea");
        readers.tell(&caches, &table, vec![Written { key: b"tea"[..].into(), is_member: false }]);
        // A client is forgotten when it gets its invalidation.
        let known = lock(&readers.0);
        let left: Vec<u64> = known.readers[&b"tea"[..]].iter().map(|(client, _)| *client).collect();
        assert_eq!(left, [late_client]);
    }
}
