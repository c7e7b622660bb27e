//! Writes and reads the strict tables as a snapshot of the Raft group.
//!
//! A snapshot is a sequence of blocks, each preceded by its length. The first block has the leader
//! epoch and the catalog, with the declarations of all tables. Then each table follows, in the
//! order of the declarations: one block with its position, and the blocks of a sync response with
//! its records.

use super::catalog::{Facts, frame, malformed, parse};
use super::state::{Reign, Strict, encode};
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use tombolo_core::{ChunkKey, Message, Reply, SyncBody, TableId};
use tombolo_data::Position;
use tombolo_raft::Capture;
use tombolo_store::{ConcurrentStore, Recording};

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
                (writer.position(), Recording::begin(writer.table, usize::MAX))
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
            table.end_install(&nothing, Position::default());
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
            SyncBody::Done(_) => break,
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
