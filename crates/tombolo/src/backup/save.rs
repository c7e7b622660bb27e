//! Making a backup.

use super::capture::{BackupError, TableCapture};
use super::database_numbers::{DATABASE_NUMBERS, saved_numbers};
use super::format::{self, Header};
use super::function_texts::{FUNCTION_TEXTS, saved_text};
use crate::clock::now;
use crate::model::debug_as;
use crate::node::Node;
use crate::snapshot::{Content, Writer};
use std::collections::VecDeque;
use tombolo_data::saved::Saving;

/// Number of keys after which the next table has its turn.
const KEYS: usize = 512;

/// A backup in progress, from [`Node::backup`]. Iterate over it to get the bytes of the backup
/// file, in chunks.
///
/// A chunk has a few hundred KiB, unless a single value is larger, and may be empty. The iterator
/// ends after an error. The time for one chunk does not depend on the size of a table or
/// collection. In an async task, yield to the runtime after each chunk.
///
/// The file has all keys as readers saw them when the backup started, at the same moment in all
/// tables. For a key in conflict, it has only the value that readers saw.
///
/// A backup does not block writes. Overwritten values stay in memory until they are saved. For each
/// table, they may take at most 64 MiB or a quarter of its size, and less under a tight memory
/// limit.
pub struct Backup {
    /// The container; `None` after its end.
    writer: Option<Writer>,
    /// The tables that have keys left. They take turns, so that none piles up replaced values.
    sources: VecDeque<Source>,
    out: Vec<u8>,
}

debug_as!(Backup, backup, unfinished: backup.sources.len());

/// A table that is being saved.
struct Source {
    /// The number of the table in the file.
    number: u32,
    capture: TableCapture,
    /// The rest of a large collection.
    saving: Option<Saving>,
}

impl Source {
    /// Saves some keys, or a piece of a large one. Returns false at the end of the table.
    fn save(&mut self, writer: &mut Writer, out: &mut Vec<u8>) -> Result<bool, BackupError> {
        let Source { number, capture, saving } = self;
        if let Some(rest) = saving.take() {
            format::begin_piece(writer.raw(), *number);
            *saving = rest.go_on(writer.raw());
            writer.settle(out);
            return Ok(true);
        }
        for _ in 0..KEYS {
            let has_more = capture.step(|key, value| {
                format::begin_piece(writer.raw(), *number);
                *saving = Saving::begin(key, value, writer.raw());
                writer.settle(out);
            })?;
            if !has_more {
                return Ok(false);
            }
            if saving.is_some() || !out.is_empty() {
                break;
            }
        }
        Ok(true)
    }
}

impl Iterator for Backup {
    type Item = Result<Vec<u8>, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut writer = self.writer.take()?;
        let Some(mut source) = self.sources.pop_front() else {
            writer.end(&mut self.out);
            return Some(Ok(std::mem::take(&mut self.out)));
        };
        match source.save(&mut writer, &mut self.out) {
            Ok(has_more) => self.sources.extend(has_more.then_some(source)),
            Err(error) => {
                self.sources.clear();
                return Some(Err(error));
            }
        }
        self.writer = Some(writer);
        Some(Ok(std::mem::take(&mut self.out)))
    }
}

impl Node {
    /// Starts a [backup](crate::backup) of all tables, or only of the table `only`. The cluster
    /// accepts writes during the backup. The call first waits for running transactions on these
    /// tables.
    ///
    /// The backup includes every write to a strict table that was acknowledged before the call. A
    /// backup of one table also includes the table's database number, and the source of its Lua
    /// conflict function if this node has it.
    ///
    /// # Errors
    ///
    /// Any [`BackupError`] except [`BackupError::TooSlow`], which only the iterator returns.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn backup(&self, only: Option<&str>) -> Result<Backup, BackupError> {
        self.look_up(only).await.map_err(BackupError::TablesUnknown)?;
        let strict = self.raw_tables().into_iter().find(|table| table.is_strict());
        if let Some(table) = strict.filter(|_| only.is_none()) {
            // The log may bring further tables.
            self.confirm(&table).await?;
        }
        let mut tables = self.raw_tables();
        tables.retain(|table| only.is_none_or(|only| table.name() == only));
        let captures = self.capture(&tables).await?;
        let source = |(number, capture)| Source { number, capture, saving: None };
        let sources = (0..).zip(captures).map(source).collect();
        let header = Header {
            cluster: self.engine().admission().local().cluster().to_owned(),
            node: self.name().to_owned(),
            at: now().0,
            has_all_tables: only.is_none(),
        };
        let mut out = Vec::new();
        let mut writer = Writer::new(Content::Backup, &mut out);
        writer.raw().extend(postcard::to_stdvec(&header).expect("a vector takes any size"));
        // The records of other tables that a single table needs.
        let mut extras = Vec::new();
        for table in &tables {
            let declaration = table.declaration();
            format::write_table(writer.raw(), table.name(), &declaration);
            writer.settle(&mut out);
            if only.is_some() {
                extras.extend(saved_numbers(self, table.name()).map(|it| (DATABASE_NUMBERS, it)));
                let text = saved_text(self, &declaration.policy);
                extras.extend(text.map(|(texts, piece)| (FUNCTION_TEXTS, (texts, vec![piece]))));
            }
        }
        for (name, (declaration, _)) in &extras {
            format::write_table(writer.raw(), name, declaration);
        }
        for (number, (_, (_, pieces))) in (tables.len() as u32..).zip(extras) {
            for piece in pieces {
                format::begin_piece(writer.raw(), number);
                writer.raw().extend(piece);
                writer.settle(&mut out);
            }
        }
        Ok(Backup { writer: Some(writer), sources, out })
    }
}
