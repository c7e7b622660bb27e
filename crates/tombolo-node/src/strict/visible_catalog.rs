//! The catalog of strict tables that users see, which can differ from the applied catalog.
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

/// The published catalog and the hints. Tasks can wait for changes of either.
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

    /// Sets the hints to the `names` of the strict tables that have snapshot files on this node.
    /// Call this before the Raft group runs.
    pub(super) fn set_hints_from_files(&self, names: BTreeSet<String>) {
        self.modify(|view| view.hinted_names = Some(names));
    }

    /// Adds the hints of a peer. Returns true if one of them is new. The caller has checked that
    /// this node has not caught up.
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
    /// Returns the published catalog, or `None` before the first one.
    pub(super) fn catalog(&self) -> Option<&Catalog> {
        self.catalog.as_deref()
    }

    /// Returns the number of catalogs that were published so far.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the names from this node's files and from its peers. An empty set means that a peer
    /// knows of a Raft group, but of no table.
    pub(super) fn hinted_names(&self) -> Option<&BTreeSet<String>> {
        self.hinted_names.as_ref()
    }

    /// Returns the hinted names that came from peers. Only these are passed on to other peers,
    /// because a snapshot file may have outlasted its Raft group.
    pub(super) fn names_from_peers(&self) -> &BTreeSet<String> {
        &self.names_from_peers
    }

    /// Returns the database numbers that peers have announced.
    pub(super) fn hinted_numbers(&self) -> &BTreeSet<u8> {
        &self.hinted_numbers
    }

    /// Returns true if the published catalog lacks the hinted table `only`. With `None`, returns
    /// true if it lacks any hinted table or database number.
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
