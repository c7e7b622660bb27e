//! The strict tables as a snapshot of the group has them: the reign and the dropped names, and for
//! each table its declaration, its position and its records. Each is a block with its length.

use super::state::{Reign, Strict, encode};
use crate::clock::steady;
use crate::shared::SharedTable;
use crate::snapshot::message;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;
use tombolo_core::{DeclareError, Epochs, Message, Reply, SyncBody, TableId};
use tombolo_data::Position;
use tombolo_raft::Capture;
use tombolo_store::Recording;

/// Returns the bytes by which the log names a table.
pub(super) fn declaration_of(table: &SharedTable) -> Vec<u8> {
    let declaration = (*table.declaration()).clone();
    frame(&Message::Declare { name: table.full_name(), declaration, epochs: Epochs::default() })
}

fn frame(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    tombolo_wire::encode_message(&mut bytes, message);
    bytes
}

fn parse(frame: &[u8]) -> io::Result<Message> {
    Ok(message(frame).map_err(io::Error::other)?.ok_or_else(malformed)?.0)
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("the log or its snapshot was written by another release")
}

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
    /// Finds or creates the table that the log names. `None` if it was dropped.
    pub(super) fn table_of(&self, declaration: &[u8]) -> io::Result<Option<Arc<SharedTable>>> {
        let Message::Declare { name, declaration, epochs } = parse(declaration)? else {
            return Err(malformed());
        };
        let id = TableId::of(&name);
        let mut table = self.engine.table(id).filter(|table| table.is_strict());
        if table.is_none() {
            let mut node = self.engine.driver().lock();
            match node.restore(steady(), &name, declaration, epochs, &[]) {
                Ok((_, effects)) => self.engine.carry_out(&node, effects),
                Err(DeclareError::Dropped(_)) => return Ok(None),
                Err(DeclareError::Mismatch(found)) => {
                    return Err(io::Error::other(format!(
                        "the table {:?} is strict in the log, and this node has another of that \
                         name; back that up, stop the node, and empty its whole data directory",
                        found.table
                    )));
                }
                Err(error) => return Err(io::Error::other(error)),
            }
            // Without the lock, a peer's table of this name could take its place.
            table = self.engine.table(id);
        }
        self.logged.lock().insert(id);
        Ok(table)
    }

    pub(super) fn logged_tables(&self) -> Vec<Arc<SharedTable>> {
        let mut logged = self.logged.lock();
        logged.retain(|id| self.engine.table(*id).is_some());
        self.engine.tables().with_ids(&logged.iter().copied().collect::<Vec<_>>())
    }

    pub(super) fn capture(&self) -> Capture {
        let begin = |table: Arc<SharedTable>| {
            // The replaced records are at most the table as it is now.
            let (position, recording) = table
                .write(|writer| (writer.position(), Recording::begin(writer.table, usize::MAX)));
            (declaration_of(&table), position, recording)
        };
        let tables: Vec<_> = self.logged_tables().into_iter().map(begin).collect();
        // Read after the tables, so that the list has each one that is missing among them.
        let dropped = Message::Dropped(self.engine.driver().lock().dropped());
        let reign = *self.reign.borrow();
        Box::new(move |out| {
            write_block(out, &encode(&(reign, tables.len())))?;
            write_block(out, &frame(&dropped))?;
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
        let before = self.logged_tables();
        let mut installed = BTreeSet::new();
        let mut reign = Reign::default();
        if let Some(from) = captured {
            let count: usize;
            (reign, count) = postcard::from_bytes(&read_block(from)?).or(Err(malformed()))?;
            let Message::Dropped(dropped) = parse(&read_block(from)?)? else {
                return Err(malformed());
            };
            let Ok::<_, std::convert::Infallible>(()) =
                self.engine.command(|node, _| Ok(node.restore_dropped(dropped)));
            for _ in 0..count {
                let table = self.table_of(&read_block(from)?)?;
                install_table(table.as_deref(), from)?;
                installed.extend(table.map(|table| table.id()));
            }
        }
        for table in before.iter().filter(|table| !installed.contains(&table.id())) {
            let nothing = table.begin_install();
            table.end_install(&nothing, Position::default());
        }
        self.begin_reign(reign, &Reply::Uncertain);
        Ok(())
    }

    /// Adopts a reign, and gives `reply` to the callers of the one before.
    pub(super) fn begin_reign(&self, reign: Reign, reply: &Reply) {
        self.reign.send_modify(|present| {
            *present = reign;
            self.sequencer.callers().answer_all(reply, 0);
        });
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
            (SyncBody::Done { .. }, _) => break,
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
