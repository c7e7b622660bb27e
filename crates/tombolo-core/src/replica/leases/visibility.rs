//! Tells readers and watchers that a lease has *turned*: it has ended, or has become live again.
//!
//! Readers see a turn at once, because the store gets a new [`VisibleOwners`] snapshot. Watchers
//! need one event for each key, and `DBSIZE` needs the number of hidden keys. A lease may have a
//! million keys, so these follow key by key, in short steps. A key for which that has happened is
//! *settled*.
//!
//! Suppose that a client sends `REVOKE` for the lease of `k`, and at once `SET k y`. A subscriber
//! must get `expired` and then `set`, although the steps may not have reached `k`. So every change
//! of a key settles that key first.
//!
//! Invariant: a key is settled if `IndexedKey::settled_turns` equals `LeaseState::turns` for each
//! lease that has a value under the key. All keys of a lease are settled, unless
//! `LeaseIndex::unsettled` lists the lease.
//!
//! [`VisibleOwners`]: crate::VisibleOwners

use super::index::LeaseIndex;
use crate::client_lease::LeaseId;
use crate::id::Incarnation;
use crate::replica::Replica;
use crate::replica::hidden_keys::is_counted;
use crate::store::Store;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The leases that have turned since a key was last settled, as owners. Each has true if it was
/// live then.
pub type TurnedLeases = BTreeMap<Incarnation, bool>;

impl LeaseIndex {
    /// Returns true if `owner` is a lease that is not live.
    pub(in crate::replica) fn is_hidden_lease(&self, owner: Incarnation) -> bool {
        LeaseId::of_owner(owner).is_some() && !self.visible.contains(owner)
    }
}

impl<S: Store> Replica<S> {
    /// Publishes the visible owners after `leases` have turned.
    pub(super) fn show_turned_leases(&mut self, leases: &[LeaseId]) {
        if !leases.is_empty() && self.owners.are_watched() {
            let turned: Vec<Incarnation> = leases.iter().map(|id| id.owner()).collect();
            self.show_owners(&turned);
        }
    }

    /// Publishes the number of hidden keys, or that it is not known at present.
    pub fn show_hidden_keys(&mut self) {
        let index = &self.owners.leases;
        let count = match self.owners.are_watched() {
            true => index.unsettled.is_empty().then_some(self.key_groups.hidden()),
            false => Some(0),
        };
        self.store.show_hidden_keys(count);
    }

    /// Returns true if a key may be unsettled.
    #[inline]
    pub fn has_unsettled_keys(&self) -> bool {
        !self.owners.leases.unsettled.is_empty()
    }

    /// Returns false if `owner` is a lease that has turned since `key` was last settled.
    pub fn is_key_settled(&self, key: &[u8], owner: Incarnation) -> bool {
        let index = &self.owners.leases;
        let id = LeaseId::of_owner(owner).filter(|id| index.unsettled.contains_key(id));
        let found = id.and_then(|id| index.keys.get(&(id, key.into())).zip(index.leases.get(&id)));
        found.is_none_or(|(indexed, state)| indexed.settled_turns == state.turns)
    }

    /// Returns the next key of `lease`, or of any lease, that may be unsettled. The caller must
    /// settle the key, and call [`Replica::show_hidden_keys`] after the last one.
    pub fn take_unsettled_key(&mut self, lease: Option<LeaseId>) -> Option<Box<[u8]>> {
        let index = &mut self.owners.leases;
        loop {
            let (id, from) = match lease {
                Some(id) => index.unsettled.remove_entry(&id)?,
                None => index.unsettled.pop_first()?,
            };
            let mut keys: Vec<Box<[u8]>> = index.keys_of(id, from).take(2).map(Box::from).collect();
            if keys.len() == 2 {
                index.unsettled.extend(keys.pop().map(|next| (id, next)));
            }
            if let Some(key) = keys.pop() {
                return Some(key);
            }
        }
    }

    /// Settles `key`, and returns the leases that the caller must report to the feed.
    pub fn settle_key(&mut self, key: &[u8]) -> TurnedLeases {
        let mut owners = Vec::new();
        self.store.entries(key, &mut |entry| owners.extend(entry.value.map(|_| entry.owner())));
        let index = &mut self.owners.leases;
        let mut turned = TurnedLeases::new();
        for id in owners.iter().copied().filter_map(LeaseId::of_owner) {
            let found = index.keys.get_mut(&(id, key.into())).zip(index.leases.get(&id));
            if let Some((indexed, state)) = found
                && indexed.settled_turns != state.turns
            {
                turned.insert(id.owner(), indexed.settled_turns % 2 == 1);
                indexed.settled_turns = state.turns;
            }
        }
        if !turned.is_empty() && is_counted(key) {
            self.count_in_group(&owners, &turned, -1);
            self.count_in_group(&owners, &TurnedLeases::new(), 1);
        }
        turned
    }
}
