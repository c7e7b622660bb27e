//! Keyspace notifications for collections that expire or become empty.
//!
//! The table reports only changes of single records. Clients expect one `del` or `expired` event
//! for the whole key.

use std::{collections::HashSet, sync::Arc};

use tombolo::WatchEvent;
use tombolo::raw::{Lifetime, PartKey, RawTable, Role, cluster_time};

use super::notices::{self, EXPIRED, Name};

/// The collections of a table that are expiring or losing members.
#[derive(Default)]
pub(super) struct Endings {
    /// Keys that were reported as expired, and whose records are still being deleted.
    expired: HashSet<Arc<[u8]>>,
    /// Key of the collection from which the latest events deleted records.
    shrunk: Option<Arc<[u8]>>,
}

impl Endings {
    /// Returns the Redis event names for a change of `key`, or of its member `part`.
    pub(super) fn names(
        &mut self,
        table: &RawTable,
        key: &Arc<[u8]>,
        part: Option<PartKey<'_>>,
        event: &WatchEvent,
    ) -> &'static [Name] {
        let role = part.map(|part| part.role);
        if role == Some(Role::Lifetime) {
            return self.names_of_lifetime(table, key, event);
        }
        if let WatchEvent::Delete { expires, .. } = event {
            // A counter that was set and then incremented has two expiries. Report only that of its
            // increments.
            let has_increments = || {
                table
                    .stored_collection(key)
                    .is_some_and(|it| it.has_lifetime() && it.remains().next().is_some())
            };
            let is_over = role.is_none() && expires.is_some_and(|at| at <= cluster_time());
            if self.expired.contains(key) || is_over && has_increments() {
                return &[];
            }
            if role.is_some() {
                self.shrunk = Some(Arc::clone(key));
            }
        } else {
            self.expired.remove(key);
            if part.is_some_and(|part| notices::is_spent(part, event)) {
                self.shrunk = Some(Arc::clone(key));
            }
        }
        match part {
            Some(part) => notices::names_of_member(table, part, event),
            None => notices::names(table.kind(), event),
        }
    }

    fn names_of_lifetime(
        &mut self,
        table: &RawTable,
        key: &Arc<[u8]>,
        event: &WatchEvent,
    ) -> &'static [Name] {
        self.expired.remove(key);
        let (WatchEvent::Insert { value, .. } | WatchEvent::Update { value, .. }) = event else {
            return &[];
        };
        let has_remains =
            || table.stored_collection(key).is_some_and(|it| it.remains().next().is_some());
        match Lifetime::parse(value) {
            Some(Lifetime::Until(_)) => &[(b'g', "expire")],
            // The lifetime of a deleted collection ends too. Report an expiry only if records
            // remain.
            Some(Lifetime::Ended) if has_remains() => {
                self.expired.insert(Arc::clone(key));
                EXPIRED
            }
            _ => &[],
        }
    }

    /// Returns the key whose last member the latest events have deleted. `next` is the key of the
    /// event that follows them, if there is one.
    pub(super) fn emptied(&mut self, table: &RawTable, next: Option<&[u8]>) -> Option<Arc<[u8]>> {
        let key = self.shrunk.take_if(|key| Some(&key[..]) != next)?;
        (table.collection(&key).is_none() && table.version(&key).is_none()).then_some(key)
    }
}
