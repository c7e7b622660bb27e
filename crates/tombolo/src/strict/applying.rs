//! The entries of the log as a node applies them, and the catalog that it shows meanwhile.

use super::catalog::{Catalog, Change, Facts, Named, malformed};
use super::state::{Command, Reign, Strict, answered, clocks, encode};
use crate::engine::parts::tables::registry::Host;
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tombolo_core::{Done, Dot, Incarnation, Node, Reply, RequestId, TableId};
use tombolo_data::Entry;
use tombolo_raft::Stage;

impl Strict {
    /// Applies a command. Only a malformed one, or a state that differs from the leader's, fails.
    pub(super) fn apply(&self, command: &[u8]) -> io::Result<()> {
        let (command, rest) = postcard::take_from_bytes(command).or(Err(malformed()))?;
        let is_present = |reign: u64| reign == self.reign.borrow().id;
        match command {
            Command::Begin(reign) => {
                if self.catalog.load().is_none() {
                    self.replace_catalog(Facts::default(), &[])?;
                    self.show_if_current();
                }
                self.begin_reign(reign, &Reply::Again);
                Ok(())
            }
            Command::Round { reign, table } if is_present(reign) => {
                self.table(TableId(table)).map_or(Ok(()), |table| self.apply_round(&table, rest))
            }
            Command::Change { reign, request } if is_present(reign) => {
                self.apply_change(postcard::from_bytes(rest).or(Err(malformed()))?, request)
            }
            Command::Round { .. } | Command::Change { .. } => Ok(()),
        }
    }

    /// Adopts a reign, and gives `reply` to the callers of the one before.
    pub(super) fn begin_reign(&self, reign: Reign, reply: &Reply) {
        self.reign.send_modify(|present| {
            *present = reign;
            self.sequencer.callers().answer_all(reply, 0);
        });
    }

    fn apply_round(&self, table: &RawTable, entry: &[u8]) -> io::Result<()> {
        assert!(table.is_strict(), "the log writes to no table that merges");
        let me = self.me();
        let mut own = Vec::new();
        let answered = |id: RequestId, answer: &[u8], seq| {
            if id.origin == me {
                let dot = Some(Dot { origin: Incarnation::LOG, seq });
                own.push((id.number, Done { dot, told: Some(answer.into()), ..Done::default() }));
            }
        };
        let applied =
            Entry::parse(entry).and_then(|parsed| table.apply(parsed, entry.len(), answered));
        self.timeline.lock().note_entry(table.now().0 as i64);
        own.into_iter().for_each(|(number, done)| self.answer(number, Reply::Done(done), 0));
        // A table that is dropped meanwhile loses its records.
        applied.or_else(|error| table.is_withdrawn().then_some(()).ok_or(io::Error::other(error)))
    }

    fn apply_change(&self, change: Change, (origin, number): (u64, u64)) -> io::Result<()> {
        let mut node = self.engine.driver().lock();
        let mut catalog = Arc::unwrap_or_clone(self.catalog.load_full().ok_or_else(malformed)?);
        let altered = match &change {
            Change::Alter(table) => Some(Named::parse(table)?.as_new().id),
            _ => None,
        };
        let outcome = catalog.change(change, |named| node.tables().open_logged(named.as_new()))?;
        self.catalog.store(Some(Arc::new(catalog)));
        if self.is_current() {
            self.show(&mut node);
            let altered = altered.filter(|_| outcome.is_ok()).and_then(|id| self.table(id));
            altered.inspect(|table| self.engine.tell_altered(&node, table));
        }
        drop(node);
        if origin == self.me().0 {
            self.answer(number, answered(&encode(&outcome)), 0);
        }
        Ok(())
    }

    /// Replaces the catalog of this node. Each of `tables` is the frame of a table's `Declare`.
    /// Tables that this node has already keep their records. Returns the tables in the same order.
    pub(super) fn replace_catalog(
        &self,
        facts: Facts,
        tables: &[&[u8]],
    ) -> io::Result<Vec<RawTable>> {
        let node = self.engine.driver().lock();
        let mut catalog = Catalog { facts, ..Catalog::default() };
        let mut opened = Vec::new();
        for frame in tables {
            let table = node.tables().open_logged(Named::parse(frame)?.as_new());
            catalog.insert(table.clone());
            opened.push(table);
        }
        self.catalog.store(Some(Arc::new(catalog)));
        Ok(opened)
    }

    pub(super) fn show_if_current(&self) {
        let mut node = self.engine.driver().lock();
        if self.is_current() {
            self.show(&mut node);
        }
    }

    /// Shows users the catalog of the last applied entry.
    fn show(&self, node: &mut Node<Host>) {
        let Some(catalog) = self.catalog.load_full() else { return };
        self.engine.show_logged(node, &catalog.tables.values().collect::<Vec<_>>());
        self.shown.send_modify(|shown| {
            shown.catalog = Some(catalog);
            shown.changes += 1;
        });
    }

    /// Notes the age of the state. A process shows what its files have until it has caught up.
    pub(super) fn reach(&self, stage: Stage) {
        let mut node = self.engine.driver().lock();
        let is_first = self.shown.borrow().catalog.is_none();
        let is_shown = stage == Stage::Current || stage == Stage::Loaded && is_first;
        if is_shown {
            self.show(&mut node);
        }
        if stage == Stage::Current {
            // The cluster time of a process jumps when it first compares its clock.
            self.timeline.lock().resume(clocks(), self.offset());
        }
        let mut told = None;
        self.shown.send_modify(|shown| {
            shown.stage = stage;
            told = shown.told.take_if(|_| stage == Stage::Current);
            shown.told_by_peers.retain(|_| stage != Stage::Current);
            shown.told_numbers.retain(|_| stage != Stage::Current);
        });
        // Links that were made before the first catalog lack its names.
        if is_shown && is_first {
            self.greet_all();
        }
        let catalog = self.catalog.load_full().unwrap_or_default();
        // Snapshots of tables that were dropped while the node was down are removed.
        if told.is_some_and(|told| told.iter().any(|name| catalog.named(name).is_none())) {
            self.engine.tables().note_dropped();
        }
        self.keep_names_free(&mut node);
    }

    /// Takes in names and numbers that the log may have, further on than this node has applied.
    pub(super) fn hear_names(&self, names: Vec<String>, numbers: Vec<u8>) {
        let mut node = self.engine.driver().lock();
        if !self.is_current() {
            let mut is_news = false;
            self.shown.send_modify(|shown| {
                is_news = shown.told.is_none()
                    || names.iter().any(|name| !shown.told_by_peers.contains(name))
                    || numbers.iter().any(|number| !shown.told_numbers.contains(number));
                shown.told.get_or_insert_default().extend(names.iter().cloned());
                shown.told_by_peers.extend(names);
                shown.told_numbers.extend(numbers);
            });
            if is_news {
                // A peer may have no link with the node that has told this.
                self.greet_all();
            }
            self.keep_names_free(&mut node);
        }
    }

    fn greet_all(&self) {
        self.engine.mesh().links().iter().for_each(|link| self.greet(link));
    }

    pub(super) fn keep_names_free(&self, node: &mut Node<Host>) {
        let mut names = self.shown_names();
        names.extend(self.shown.borrow().told.iter().flatten().cloned());
        self.engine.keep_names_free(node, names);
    }

    pub(super) fn shown_names(&self) -> BTreeSet<String> {
        let shown = self.shown.borrow();
        let tables = shown.catalog.iter().flat_map(|catalog| catalog.tables.values());
        tables.map(|table| table.name().to_owned()).collect()
    }
}
