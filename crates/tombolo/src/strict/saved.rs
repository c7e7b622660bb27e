//! The strict tables as a snapshot of the group has them: the reign and the catalog, and for each
//! table its declaration, its position and its records. Each is a block with its length.

use super::catalog::{Catalog, Facts, frame, malformed, parse};
use super::state::{Reign, Strict, encode};
use crate::shared::SharedTable;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;
use tombolo_core::{Message, Reply, SyncBody, TableId};
use tombolo_data::Position;
use tombolo_raft::Capture;
use tombolo_store::Recording;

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
        let begin = |table: Arc<SharedTable>| {
            // The replaced records are at most the table as it is now.
            let (position, recording) = table
                .write(|writer| (writer.position(), Recording::begin(writer.table, usize::MAX)));
            (frame(&table.declare()), position, recording)
        };
        let tables: Vec<_> = self.tables().into_iter().map(begin).collect();
        let mut head = encode(&(*self.reign.borrow(), tables.len()));
        let catalog = self.catalog.load_full();
        let declared: Vec<&[u8]> =
            tables.iter().map(|(declaration, ..)| &declaration[..]).collect();
        head.extend(catalog.iter().flat_map(|catalog| encode(&(&catalog.facts, &declared))));
        // Read after the tables, so that the list has each one that is missing among them.
        let dropped = catalog.is_none().then(|| self.dropped_names());
        Box::new(move |out| {
            write_block(out, &head)?;
            dropped.iter().try_for_each(|dropped| write_block(out, dropped))?;
            for (declaration, position, recording) in tables {
                write_block(out, &declaration)?;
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
            let count;
            (reign, count) = self.install_catalog(from)?;
            for _ in 0..count {
                let table = self.declared_table(&read_block(from)?)?;
                install_table(table.as_deref(), from)?;
                table.as_ref().inspect(|it| self.timeline.lock().note_entry(it.now().0 as i64));
                installed.extend(table.map(|table| table.id()));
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

    /// Reads the beginning of a snapshot. Returns its reign, and the number of its tables.
    fn install_catalog(&self, from: &mut dyn Read) -> io::Result<(Reign, usize)> {
        let block = read_block(from)?;
        let (head, rest) = postcard::take_from_bytes(&block).or(Err(malformed()))?;
        if rest.is_empty() {
            self.catalog.store(None);
            self.restore_dropped(&read_block(from)?)?;
        } else {
            let (facts, tables): (Facts, Vec<&[u8]>) =
                postcard::from_bytes(rest).or(Err(malformed()))?;
            self.replace_catalog(Catalog { facts, ..Catalog::default() }, &tables)?;
        }
        Ok(head)
    }
}

/// Reads the position and the records of a table, and gives them to it unless it was dropped.
fn install_table(table: Option<&SharedTable>, from: &mut dyn Read) -> io::Result<()> {
    let position = postcard::from_bytes(&read_block(from)?).or(Err(malformed()))?;
    let mut installing = table.map(|table| (table, table.begin_install()));
    loop {
        let Message::Sync { body, .. } = parse(&read_block(from)?)? else {
            return Err(malformed());
        };
        match (body, &mut installing) {
            (SyncBody::Done(_), _) => break,
            (SyncBody::Chunk(chunk), Some((table, installed))) => table.peek(|machine| {
                for found in &chunk.keys {
                    found
                        .entries
                        .iter()
                        .for_each(|it| machine.install(installed, &found.key, it.as_ref()));
                }
            }),
            _ => {}
        }
    }
    installing.inspect(|(table, installed)| table.end_install(installed, position));
    Ok(())
}
