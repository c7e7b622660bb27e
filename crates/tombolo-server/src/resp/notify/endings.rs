//! Keyspace notifications for collections that expire or become empty.
//!
//! The table reports only changes of single records. Clients expect one `del` or `expired` event
//! for the whole key.

use std::collections::HashSet;
use std::sync::Arc;

use tombolo_data::{Announcement, Aspect, CollectionType::Counter, Subject};
use tombolo_node::{Kind, RawTable, WatchEvent};

use super::notices;
use super::notices::{EXPIRED, Name};

/// The collections of a table that are expiring or losing members.
#[derive(Default)]
pub(super) struct Endings {
    /// Keys that were reported as expired, and whose remaining records are not deleted yet.
    expired: HashSet<Arc<[u8]>>,
    /// Strings that were reported as expired, and of which nothing is left. The end of their
    /// increments may be among the changes that are not read yet.
    freed: HashSet<Arc<[u8]>>,
    /// Key of the collection from which the latest events deleted records.
    shrunk: Option<Arc<[u8]>>,
    /// Such keys that still had members, which a write that is not read yet may have given them.
    refilled: HashSet<Arc<[u8]>>,
    /// Keys that were reported as expired, and that the present transaction has written since.
    rewritten: HashSet<Arc<[u8]>>,
    /// See [`Endings::mark_next`].
    is_marked: bool,
}

impl Endings {
    /// Returns the Redis event names for a change of `key`, or of the part of it that `subject`
    /// names.
    pub(super) fn names(
        &mut self,
        table: &RawTable,
        key: &Arc<[u8]>,
        subject: Subject<'_>,
        event: &WatchEvent,
    ) -> &'static [Name] {
        if subject.aspect == Aspect::Lifetime {
            return self.names_of_lifetime(table, key, subject, event);
        }
        if table.kind() == Kind::Bag {
            return self.names_of_object(key, event);
        }
        let is_string = subject.aspect == Aspect::String;
        if let WatchEvent::Delete { expires, .. } = event {
            let is_over = is_string && expires.is_some_and(|at| notices::has_passed(table, at));
            if self.expired.contains(key) {
                return &[];
            }
            // The increments of a number that was set go after it.
            if is_over && table.look(|at| at.has_remains(key)) {
                self.expired.insert(Arc::clone(key));
            } else if is_over {
                self.freed.insert(Arc::clone(key));
            }
            if !is_string && !matches!(subject.aspect, Aspect::Increments(Counter, _)) {
                self.shrunk = Some(Arc::clone(key));
            }
        } else {
            self.written(key);
            if notices::is_spent(subject, event) {
                self.shrunk = Some(Arc::clone(key));
            }
        }
        match is_string {
            true => notices::names(table, event),
            false => notices::names_of_member(table, subject, event),
        }
    }

    fn names_of_object(&mut self, key: &Arc<[u8]>, event: &WatchEvent) -> &'static [Name] {
        match event {
            WatchEvent::Delete { .. } | WatchEvent::Hidden { .. } => {
                self.shrunk = Some(Arc::clone(key));
                &[(b's', "srem")]
            }
            // As in Redis, a member that is added again is no event.
            WatchEvent::Update { .. } => &[],
            _ => &[(b's', "sadd")],
        }
    }

    fn names_of_lifetime(
        &mut self,
        table: &RawTable,
        key: &Arc<[u8]>,
        subject: Subject<'_>,
        event: &WatchEvent,
    ) -> &'static [Name] {
        // A sync brings back a freed lifetime if the peer has not swept its fields yet (rule 18).
        if let WatchEvent::Insert { value, .. } = event
            && table.look(|at| at.is_outlived(key, value))
        {
            return &[];
        }
        self.refilled.remove(key);
        let was_reported = self.written(key);
        let report = if was_reported { &[] } else { EXPIRED };
        if matches!(event, WatchEvent::Shown { .. }) {
            self.expired.insert(Arc::clone(key));
            return report;
        }
        let (WatchEvent::Insert { value, .. } | WatchEvent::Update { value, .. }) = event else {
            return &[];
        };
        if subject.expiry(value).is_some() { &[(b'g', "expire")] } else { &[] }
    }

    /// Notes that a command has written `key`. Returns true if it was reported as expired.
    fn written(&mut self, key: &[u8]) -> bool {
        self.freed.remove(key) | self.expired.remove(key)
    }

    /// Notes that a transaction with announcements has written `key`.
    pub(super) fn written_in_transaction(&mut self, key: &Arc<[u8]>) {
        if self.written(key) {
            self.rewritten.insert(Arc::clone(key));
        }
    }

    /// Notes that the next change is no write of the present transaction, but the expiry of a
    /// record that it replaces.
    pub(super) fn mark_next(&mut self) {
        self.is_marked = true;
    }

    /// Returns true if `event` is such an expiry, and `key` was not reported as expired.
    pub(super) fn is_overtaken(
        &mut self,
        table: &RawTable,
        key: &[u8],
        event: &WatchEvent,
    ) -> bool {
        let is_marked = std::mem::take(&mut self.is_marked);
        let WatchEvent::Delete { expires: Some(at), .. } = event else { return false };
        is_marked && notices::has_passed(table, *at) && !self.rewritten.contains(key)
    }

    /// Notes that all changes of a transaction with announcements were read.
    pub(super) fn end_transaction(&mut self) {
        self.rewritten = HashSet::new();
        self.is_marked = false;
    }

    /// Returns the key whose last member the latest events have deleted. `next` is the key of the
    /// event that follows them, if there is one.
    pub(super) fn emptied(&mut self, table: &RawTable, next: Option<&[u8]>) -> Option<Arc<[u8]>> {
        let key = self.shrunk.take_if(|key| Some(&key[..]) != next)?;
        let exists = table.look(|at| {
            at.show_sets();
            at.exists(&key)
        });
        if exists {
            self.refilled.insert(key);
            return None;
        }
        self.deleted(table, &key);
        Some(key)
    }

    /// Notes that `key` is reported as deleted, because it has lost its last member.
    pub(super) fn deleted(&mut self, table: &RawTable, key: &Arc<[u8]>) {
        self.refilled.remove(key);
        // A hash whose fields have all expired does not expire once more.
        if table.look(|at| at.has_lifetime(key)) {
            self.expired.insert(Arc::clone(key));
        }
    }

    /// Returns true if this announcement shows that its key was emptied before.
    pub(super) fn was_emptied(&mut self, it: &Announcement<'_>) -> bool {
        let has_shrunk = self.shrunk.take_if(|key| **key == *it.key).is_some();
        (self.refilled.remove(it.key) || has_shrunk) && it.name == "new"
    }

    /// Notes that all changes so far were read.
    pub(super) fn caught_up(&mut self) {
        self.refilled = HashSet::new();
        self.freed = HashSet::new();
    }
}

#[cfg(test)]
mod tests {
    use tombolo_data::encoding::Lifetime;
    use tombolo_data::time::millis_at;
    use tombolo_node::{Consistency, Node, TableConfig};

    use super::*;

    #[tokio::test]
    async fn a_lifetime_that_returns_after_its_collection_was_freed_is_no_event() {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        let declaration = TableConfig::database(Consistency::Eventual);
        let table = node.raw_table_with("database", declaration).await.unwrap();
        let now = millis_at(table.look(|at| at.now()));
        let subject = Subject { key: b"k", aspect: Aspect::Lifetime };
        for (deadline, names) in [(now, &[][..]), (now.plus(3_600_000), &[(b'g', "expire")])] {
            let value = Lifetime { deadline, ..Lifetime::default() }.to_bytes()[..].into();
            let event = WatchEvent::Insert { key: Arc::default(), value, expires: None };
            let told = Endings::default().names(&table, &subject.key.into(), subject, &event);
            assert_eq!(told, names);
        }
    }
}
