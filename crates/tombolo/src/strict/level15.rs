//! Strict tables at level 15 of the protocol, and their way to level 16.
//!
//! At level 15 the node machine declares, alters and drops strict tables like all others, and the
//! log has only their records. The first leader at level 16 logs the tables that it knows. That
//! entry, and not the level, makes each node change over.

use super::catalog::{Catalog, Named, frame, malformed, parse};
use super::state::{Command, Strict, encode};
use crate::clock::steady;
use crate::shared::SharedTable;
use std::io;
use std::sync::Arc;
use tombolo_core::{DeclareError, Epochs, Message, TableId};

/// Returns the bytes by which a round names its table.
pub(super) fn declaration_of(table: &SharedTable) -> Vec<u8> {
    let declaration = (*table.declaration()).clone();
    Named { full_name: table.full_name(), declaration, epochs: Epochs::default() }.into_frame()
}

impl Strict {
    /// Finds or creates the table that a round or a snapshot names. `None` if it was dropped.
    pub(super) fn declared_table(&self, frame: &[u8]) -> io::Result<Option<Arc<SharedTable>>> {
        let Named { full_name, declaration, epochs } = Named::parse(frame)?;
        let id = TableId::of(&full_name);
        let mut table = self.table(id);
        if self.catalog.load().is_some() {
            return Ok(table);
        }
        if table.is_none() {
            let mut node = self.engine.driver().lock();
            match node.restore(steady(), &full_name, declaration, epochs, &[]) {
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

    /// Returns the tables that the log has entries for.
    pub(super) fn declared_tables(&self) -> Vec<Arc<SharedTable>> {
        let mut logged = self.logged.lock();
        logged.retain(|id| self.engine.table(*id).is_some_and(|table| table.is_strict()));
        self.engine.tables().with_ids(&logged.iter().copied().collect::<Vec<_>>())
    }

    /// Returns the block of a snapshot that has the names of the dropped tables.
    pub(super) fn dropped_names(&self) -> Vec<u8> {
        frame(&Message::Dropped(self.engine.driver().lock().dropped()))
    }

    pub(super) fn restore_dropped(&self, block: &[u8]) -> io::Result<()> {
        let Message::Dropped(dropped) = parse(block)? else { return Err(malformed()) };
        self.engine.command(|node, _| Ok(node.restore_dropped(dropped)))
    }

    /// Returns the command that gives the log this node's strict tables.
    pub(super) fn adoption(&self) -> Vec<u8> {
        let mut tables = self.engine.tables().all();
        tables.retain(|table| table.is_strict());
        tables.sort_by_key(|table| table.id());
        let frames: Vec<_> = tables.iter().map(|table| frame(&table.declare())).collect();
        encode(&Command::Adopt(frames.iter().map(Vec::as_slice).collect()))
    }

    pub(super) fn adopt(&self, tables: &[&[u8]]) -> io::Result<()> {
        if self.catalog.load().is_some() {
            return Ok(());
        }
        // A node that is behind may have dropped one of these tables, and left out its entries. So
        // it must get a snapshot in their place.
        if !self.declared_tables().is_empty() {
            self.group.compact();
        }
        self.replace_catalog(Catalog::default(), tables)?;
        self.show_if_current();
        Ok(())
    }
}
