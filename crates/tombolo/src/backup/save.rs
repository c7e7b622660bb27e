//! Making a backup.

use super::format::{self, Header};
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::node::Node;
use crate::shared::SharedTable;
use crate::shared::capture::capture_all;
use crate::snapshot::{Content, Writer};
use crate::table::RawTable;
use std::collections::VecDeque;
use tombolo_core::Millis;
use tombolo_data::saved::Saving;
use tombolo_store::Capture;

/// Number of keys after which the next table has its turn.
const KEYS: usize = 512;

/// Reason why there is no backup.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A table is incomplete on this node, and its backup would look like a complete one.
    #[error(
        "the node is not ready: table {table:?} is not complete yet; wait, or ask another node"
    )]
    NotReady {
        /// Name of the table.
        table: String,
    },
    /// A table is [catching up](Node::catching_up) on this node, and may hold parts of
    /// transactions.
    #[error("table {table:?} is catching up on this node; wait, or ask another node")]
    CatchingUp {
        /// Name of the table.
        table: String,
    },
    /// A strict table may lack acknowledged writes on this node, as it does without a majority.
    #[error(
        "the strict table {table:?} cannot be backed up: {error}; other tables can be backed up \
         one by one"
    )]
    Unconfirmed {
        /// Name of the table.
        table: String,
        /// Reason why the node cannot tell that it has every write.
        error: Box<WriteError>,
    },
    /// The values that writers have replaced took too much memory while they waited to be saved.
    #[error(
        "a backup was given up: table {table:?} changed faster than the backup was read; read it \
         faster, or at a quieter time"
    )]
    TooSlow {
        /// Name of the table.
        table: String,
    },
}

/// A backup that is being made; from [`Node::backup`]. It yields the bytes of the file, some
/// hundred KiB at a time unless a value is larger, and at times none. Nothing follows an error.
///
/// The file has every key as readers saw it when the backup began, in all tables at the same
/// moment. Siblings are saved as the value that the policy shows. The time for one item does not
/// depend on the size of a table or a collection. In an async task, yield after each.
///
/// Writers do not wait. The values that they replace stay in memory until they are saved: for each
/// table at most 64 MiB or a quarter of its size, and less under a tight memory limit.
pub struct Backup {
    /// The container; `None` after its end.
    writer: Option<Writer>,
    /// The fragments that have keys left. They take turns, so that none piles up replaced values.
    sources: VecDeque<Source>,
    out: Vec<u8>,
}

debug_as!(Backup, backup, unfinished: backup.sources.len());

/// One fragment of a table.
struct Source {
    name: String,
    number: u32,
    capture: Capture,
    /// The time of the table when the capture began.
    at: Millis,
    /// The rest of a large collection.
    saving: Option<Saving>,
}

impl Source {
    /// Saves some keys, or a piece of a large one. Returns false at the end of the fragment.
    fn save(&mut self, writer: &mut Writer, out: &mut Vec<u8>) -> Result<bool, BackupError> {
        let Source { name, number, capture, at, saving } = self;
        if let Some(rest) = saving.take() {
            format::begin_piece(writer.raw(), *number);
            *saving = rest.go_on(writer.raw());
            writer.settle(out);
            return Ok(true);
        }
        for _ in 0..KEYS {
            let Some(captured) = capture.next() else { return Ok(false) };
            let captured = captured.map_err(|_| BackupError::TooSlow { table: name.clone() })?;
            capture.show(captured, *at, |key, value| {
                format::begin_piece(writer.raw(), *number);
                *saving = Saving::begin(key, value, writer.raw());
                writer.settle(out);
            });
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
    /// Begins a [backup](crate::backup) of all tables, or only of the table `only`. The cluster can
    /// be written meanwhile. The call waits until no transaction holds one of the tables.
    ///
    /// The backup has every write to a strict table that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`BackupError::NotReady`], [`BackupError::CatchingUp`] and [`BackupError::Unconfirmed`].
    pub async fn backup(&self, only: Option<&str>) -> Result<Backup, BackupError> {
        let mut tables = self.raw_tables();
        tables.retain(|table| only.is_none_or(|only| table.name() == only));
        if let Some(table) = tables.iter().find(|table| !table.is_writable()) {
            return Err(BackupError::NotReady { table: table.name().to_owned() });
        }
        for table in &tables {
            table.barrier(self.ack.1).await.map_err(|error| BackupError::Unconfirmed {
                table: table.name().to_owned(),
                error: Box::new(error),
            })?;
        }
        let (numbers, parts): (Vec<u32>, Vec<&SharedTable>) = numbered(&tables).unzip();
        let (captures, at) = capture_all(&parts)
            .map_err(|part| BackupError::CatchingUp { table: part.name.clone() })?;
        let source = |((number, part), capture): ((u32, &SharedTable), Capture)| Source {
            name: part.name.clone(),
            number,
            capture,
            at: if tables[number as usize].is_strict() { part.now() } else { at },
            saving: None,
        };
        let sources = numbers.into_iter().zip(parts).zip(captures).map(source).collect();
        let header = Header {
            cluster: self.engine().local.cluster().to_owned(),
            node: self.name().to_owned(),
            at: at.0,
            has_all_tables: only.is_none(),
        };
        let mut out = Vec::new();
        let mut writer = Writer::new(Content::Backup, &mut out);
        writer.raw().extend(postcard::to_stdvec(&header).expect("a vector takes any size"));
        for table in &tables {
            format::write_table(writer.raw(), table.name(), table.declaration());
            writer.settle(&mut out);
        }
        Ok(Backup { writer: Some(writer), sources, out })
    }
}

/// Returns every fragment with the number of its table.
fn numbered(tables: &[RawTable]) -> impl Iterator<Item = (u32, &SharedTable)> {
    let numbered = (0..).zip(tables);
    numbered.flat_map(|(number, table)| table.parts().iter().map(move |part| (number, &**part)))
}
