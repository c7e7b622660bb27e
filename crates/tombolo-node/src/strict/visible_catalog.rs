//! The list of strict tables (the *catalog*) that users see. It can differ from the catalog as of
//! the last applied log entry. To *publish* a catalog is to show it to users.
//!
//! A restarted node replays old log entries. If users saw each step, a table could vanish and
//! reappear. So the node publishes the catalog from its files once, and publishes later changes
//! only when it has caught up with the log ([`Stage::Current`]).
//!
//! Until then, the log may have tables that the node does not know. Suppose that the strict table
//! `locks` was created while node B was down. B must not let a client create an eventual table
//! `locks`. So B collects *hints*: the names and database numbers that its peers announce, and the
//! names of its own snapshot files. B keeps them free until it has caught up.

use super::catalog::Catalog;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;
use tombolo_raft::Stage;

/// The list of strict tables that users see, and the *hints*: names and database numbers of strict
/// tables that this node may not have applied yet. Tasks can wait for changes of either.
///
/// Once the Raft group runs, every change is made under the lock of the node machine.
#[derive(Default)]
pub(super) struct VisibleCatalog(watch::Sender<CatalogView>);

impl VisibleCatalog {
    /// Returns the current view. Changes wait while the result is alive.
    pub(super) fn borrow(&self) -> watch::Ref<'_, CatalogView> {
        self.0.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<CatalogView> {
        self.0.subscribe()
    }

    /// Shows users `catalog`.
    pub(super) fn publish(&self, catalog: Arc<Catalog>) {
        self.modify(|view| {
            view.catalog = Some(catalog);
            view.changes += 1;
        });
    }

    /// Records that these `names` may belong to strict tables, because this node has snapshot files
    /// of such tables. Call this before the Raft group runs.
    pub(super) fn set_hints_from_files(&self, names: BTreeSet<String>) {
        self.modify(|view| view.hinted_names = Some(names));
    }

    /// Adds the names and database numbers of the strict tables that a peer knows. Returns true if
    /// one of them is new. Call this only while this node has not caught up with the log.
    pub(super) fn add_peer_hints(&self, names: Vec<String>, numbers: Vec<u8>) -> bool {
        let mut is_new = false;
        self.modify(|view| {
            is_new = view.hinted_names.is_none()
                || names.iter().any(|name| !view.names_from_peers.contains(name))
                || numbers.iter().any(|number| !view.hinted_numbers.contains(number));
            view.hinted_names.get_or_insert_default().extend(names.iter().cloned());
            view.names_from_peers.extend(names);
            view.hinted_numbers.extend(numbers);
        });
        is_new
    }

    /// Records how far this node has caught up. At [`Stage::Current`], discards all hints and
    /// returns the hinted names.
    pub(super) fn set_stage(&self, stage: Stage) -> Option<BTreeSet<String>> {
        let mut discarded = None;
        self.modify(|view| {
            view.stage = stage;
            if stage == Stage::Current {
                discarded = view.hinted_names.take();
                view.names_from_peers.clear();
                view.hinted_numbers.clear();
            }
        });
        discarded
    }

    fn modify(&self, change: impl FnOnce(&mut CatalogView)) {
        self.0.send_modify(|view| {
            change(view);
            view.assert_invariants();
        });
    }
}

/// The state of a [`VisibleCatalog`] at one moment.
///
/// Invariant: `hinted_names` is `None` while `stage` is [`Stage::Current`].
///
/// Invariant: `names_from_peers` is a subset of `hinted_names`, and `hinted_numbers` is empty while
/// `hinted_names` is `None`.
#[derive(Default)]
pub(super) struct CatalogView {
    catalog: Option<Arc<Catalog>>,
    changes: u64,
    stage: Stage,
    hinted_names: Option<BTreeSet<String>>,
    names_from_peers: BTreeSet<String>,
    hinted_numbers: BTreeSet<u8>,
}

impl CatalogView {
    /// Returns the list of strict tables that users see, or `None` before the node has loaded one.
    pub(super) fn catalog(&self) -> Option<&Catalog> {
        self.catalog.as_deref()
    }

    /// Returns how often the list of strict tables that users see has been updated.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the names that may belong to strict tables, according to this node's snapshot files
    /// and its peers. An empty set means that a peer knows of a Raft group, but of no table.
    pub(super) fn hinted_names(&self) -> Option<&BTreeSet<String>> {
        self.hinted_names.as_ref()
    }

    /// Returns the names of the strict tables that peers have announced. Only these names are
    /// passed on to other peers, and not those from snapshot files, because such a file may be left
    /// over from a Raft group that no longer exists.
    pub(super) fn names_from_peers(&self) -> &BTreeSet<String> {
        &self.names_from_peers
    }

    /// Returns the database numbers that peers have announced.
    pub(super) fn hinted_numbers(&self) -> &BTreeSet<u8> {
        &self.hinted_numbers
    }

    /// Returns true if a peer or a snapshot file has named a strict table that users cannot see on
    /// this node yet. `only` restricts the check to the table of that name. With `None`, a missing
    /// database number counts too.
    pub(super) fn lacks_hinted(&self, only: Option<&str>) -> bool {
        let has_name = |name| self.catalog.as_ref().is_some_and(|it| it.named(name).is_some());
        let has_number =
            |number| self.catalog.iter().any(|it| it.data.numbers.contains_key(number));
        let mut hinted = self.hinted_names.iter().flatten().map(String::as_str);
        hinted.any(|name| only.is_none_or(|only| only == name) && !has_name(name))
            // A table of the published catalog may have got its number in a later entry.
            || only.is_none() && !self.hinted_numbers.iter().all(has_number)
    }

    fn assert_invariants(&self) {
        match &self.hinted_names {
            Some(names) => {
                debug_assert!(self.stage != Stage::Current, "a current node needs no hints");
                debug_assert!(self.names_from_peers.is_subset(names));
            }
            None => {
                debug_assert!(self.names_from_peers.is_empty() && self.hinted_numbers.is_empty());
            }
        }
    }
}
