//! The entries of the log as a node applies them, and the catalog that it shows meanwhile.

use super::catalog::{Catalog, Change, Facts, Named, frame, malformed, parse};
use super::state::{Command, Reign, Strict, answered, clocks, encode};
use crate::registry::Host;
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;
use tombolo_core::{
    ChunkKey, Dot, ExecutedReply, Incarnation, Message, Node, Reply, RequestId, SyncBody, TableId,
};
use tombolo_data::{LogEntry, LogPosition};
use tombolo_raft::{Capture, Stage};
use tombolo_store::{ConcurrentStore, SnapshotStream};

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
                self.begin_reign(reign, &Reply::Retry);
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
                own.push((
                    id.number,
                    ExecutedReply { dot, payload: Some(answer.into()), ..ExecutedReply::default() },
                ));
            }
        };
        let applied =
            LogEntry::parse(entry).and_then(|parsed| table.apply(parsed, entry.len(), answered));
        self.timeline.lock().note_entry(table.now().0 as i64);
        own.into_iter().for_each(|(number, done)| self.answer(number, Reply::Executed(done), 0));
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

// MERGED: Writes and reads the strict tables as a snapshot of the Raft group.
//
// A snapshot is a sequence of blocks, each preceded by its length. The first block has the leader
// epoch and the catalog, with the declarations of all tables. Then each table follows, in the
// order of the declarations: one block with its position, and the blocks of a sync response with
// its records.

/// The catalog in a snapshot: its plain data, and the `Declare` frame of each table.
type SavedCatalog<'a> = (Facts, Vec<&'a [u8]>);

fn write_block(out: &mut dyn Write, block: &[u8]) -> io::Result<()> {
    out.write_all(&(block.len() as u64).to_le_bytes())?;
    out.write_all(block)
}

fn read_block(from: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let mut block = Vec::new();
    from.take(u64::from_le_bytes(length)).read_to_end(&mut block)?;
    Ok(block)
}

impl Strict {
    pub(super) fn capture(&self) -> Capture {
        let begin = |table: RawTable| {
            // The replaced records are at most the table as it is now.
            let (position, recording) = table.with_writer(|writer| {
                (writer.position(), SnapshotStream::begin(writer.table, usize::MAX))
            });
            (frame(&table.declare()), position, recording)
        };
        let tables: Vec<_> = self.tables().into_iter().map(begin).collect();
        let declared: Vec<&[u8]> =
            tables.iter().map(|(declaration, ..)| &declaration[..]).collect();
        let catalog = self.catalog.load_full();
        let head =
            encode(&(*self.reign.borrow(), catalog.as_ref().map(|it| (&it.facts, declared))));
        Box::new(move |out| {
            write_block(out, &head)?;
            for (_, position, recording) in tables {
                write_block(out, &encode(&position))?;
                for body in recording {
                    let body = body.or(Err(io::ErrorKind::OutOfMemory))?;
                    write_block(
                        out,
                        &frame(&Message::Sync { table: TableId(0), session: 0, body }),
                    )?;
                }
            }
            Ok(())
        })
    }

    pub(super) fn install(&self, captured: Option<&mut dyn Read>) -> io::Result<()> {
        // No request must be sent, or answered, by a state that is about to be replaced.
        self.begin_reign(Reign::default(), &Reply::Uncertain);
        self.applied.send_replace(0);
        let mut before = self.engine.tables().all();
        before.retain(|table| table.is_strict());
        let mut installed = BTreeSet::new();
        let mut reign = Reign::default();
        if let Some(from) = captured {
            let tables;
            (reign, tables) = self.install_catalog(from)?;
            for table in tables {
                install_table(&table, from)?;
                self.timeline.lock().note_entry(table.now().0 as i64);
                installed.insert(table.id());
            }
        } else {
            self.catalog.store(None);
        }
        // They stay until the log has caught up, because it may create them again.
        for table in before.iter().filter(|table| !installed.contains(&table.id())) {
            let nothing = table.begin_install();
            table.end_install(&nothing, LogPosition::default());
        }
        self.show_if_current();
        self.begin_reign(reign, &Reply::Uncertain);
        Ok(())
    }

    /// Reads the first block of a snapshot. Returns its leader epoch, and the tables whose records
    /// follow.
    fn install_catalog(&self, from: &mut dyn Read) -> io::Result<(Reign, Vec<RawTable>)> {
        let block = read_block(from)?;
        let (reign, catalog): (Reign, Option<SavedCatalog<'_>>) =
            postcard::from_bytes(&block).or(Err(malformed()))?;
        let Some((facts, declared)) = catalog else {
            self.catalog.store(None);
            return Ok((reign, Vec::new()));
        };
        Ok((reign, self.replace_catalog(facts, &declared)?))
    }
}

/// Reads the position and the records of a table, and gives them to the table.
fn install_table(table: &RawTable, from: &mut dyn Read) -> io::Result<()> {
    let position = postcard::from_bytes(&read_block(from)?).or(Err(malformed()))?;
    let mut installed = table.begin_install();
    loop {
        let message = parse(&read_block(from)?)?;
        ConcurrentStore::check_pages(&message).or(Err(malformed()))?;
        let Message::Sync { body, .. } = message else {
            return Err(malformed());
        };
        match body {
            SyncBody::End(_) => break,
            SyncBody::Chunk(chunk) => {
                let chunk = chunk.without_pages::<ConcurrentStore>().or(Err(malformed()))?;
                table.peek(|machine| {
                    for ChunkKey { key, entries, .. } in &chunk.keys {
                        entries
                            .iter()
                            .for_each(|it| machine.install(&mut installed, key, it.as_ref()));
                    }
                });
            }
            _ => {}
        }
    }
    table.end_install(&installed, position);
    Ok(())
}
