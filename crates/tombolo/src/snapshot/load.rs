//! Filling the tables of a starting node from the snapshots of its previous process.

use super::file::{Checked, ENDING, UNFINISHED, Unusable, check, walk};
use super::{Keeper, TableSnapshot, dropped, names};
use crate::clock::{moment, now, steady};
use crate::engine::Engine;
use crate::model::start_error::StartError;
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tombolo_core::{DeclareError, Dropped, Message, Millis, Replayed, TableId, split_name};
use tombolo_platform::disk::{Kind, disk};

/// The snapshots that passed the check.
pub(crate) struct Found {
    dropped: Vec<Dropped>,
    checked: Vec<(PathBuf, Checked)>,
}

impl Found {
    pub(crate) fn is_empty(&self) -> bool {
        self.checked.is_empty()
    }

    /// Returns the names of the tables that the log of the strict tables has created.
    pub(crate) fn logged_names(&self) -> BTreeSet<String> {
        let names = self.checked.iter().filter_map(|(_, checked)| logged_name(checked));
        names.map(str::to_owned).collect()
    }

    /// Returns the start time of the newest process of `node` that wrote one of the snapshots, in
    /// microseconds since the Unix epoch.
    pub(crate) fn newest_start(&self, node: &str) -> Option<u64> {
        let headers = self.checked.iter().map(|(_, checked)| &checked.header);
        headers.filter(|header| header.node == node).map(|header| header.started).max()
    }
}

impl Keeper {
    /// Checks every snapshot from beginning to end. Changes no file.
    pub(crate) fn check(&self, clusters: &[String]) -> Result<Found, StartError> {
        let mut checked = Vec::new();
        for path in names(&self.dir, ENDING).map_err(|error| self.failed(error))? {
            let found = check(&path, clusters).map_err(|error| error.at(&path))?;
            checked.push((path, found));
        }
        let list = dropped::path(&self.dir);
        let dropped = dropped::read(&list, clusters).map_err(|error| error.at(&list))?;
        Ok(Found { dropped, checked })
    }

    /// Creates the tables, and fills each from its snapshot. Changes no file unless all are loaded.
    pub(crate) fn load(&self, engine: &Arc<Engine>, found: Found) -> Result<(), StartError> {
        let mut useless = names(&self.dir, UNFINISHED).map_err(|error| self.failed(error))?;
        {
            let mut node = engine.driver().lock();
            // The drops come first, so that the snapshots of dropped tables are refused below.
            let effects = node.restore_dropped(found.dropped);
            engine.carry_out(&node, effects);
        }
        for (path, checked) in found.checked {
            let at = checked.header.written;
            // The size is only shown in the status.
            let bytes = if let Some(Kind::File(bytes)) = disk().kind(&path) { bytes } else { 0 };
            if let Some(name) = logged_name(&checked) {
                let mut node = engine.driver().lock();
                let effects = node.restore_members(steady(), &checked.members);
                engine.carry_out(&node, effects);
                let snapshot = TableSnapshot { at: moment(Millis(at)), bytes };
                let key = (name.to_owned(), TableId::of(&checked.name));
                self.newest.lock().insert(key, super::Newest { path, shown: snapshot, writes: 0 });
                continue;
            }
            match load(engine, &path, checked) {
                Ok((table, records)) => {
                    let age = now().0.saturating_sub(at) / 1_000;
                    tracing::info!(table = table.name(), records, age, "restored from a snapshot");
                    let seen = table.peek(|table| table.seen());
                    self.note(&table, TableSnapshot { at: moment(Millis(at)), bytes }, &seen);
                }
                Err(Unusable::TableConfig(DeclareError::Dropped(table))) => {
                    tracing::info!(
                        table,
                        "skipping the snapshot, because the table was dropped after it was written"
                    );
                    useless.push(path);
                }
                Err(error) => return Err(error.at(&path)),
            }
        }
        self.load_sites(engine);
        engine.upgrade().keep_level_in(self.dir.clone());
        useless
            .iter()
            .try_for_each(|path| disk().remove_file(path))
            .map_err(|error| self.failed(error))
    }

    fn failed(&self, error: io::Error) -> StartError {
        StartError::Snapshots { dir: self.dir.clone(), error }
    }
}

/// Returns the name of a snapshot's table, if the table is strict: only the log creates those.
fn logged_name(checked: &Checked) -> Option<&str> {
    checked.declaration.is_strict().then(|| split_name(&checked.name).0)
}

fn load(engine: &Arc<Engine>, path: &Path, checked: Checked) -> Result<(RawTable, u64), Unusable> {
    let Checked { name, declaration, epochs, members, header } = checked;
    let id = {
        let mut node = engine.driver().lock();
        let restored = node.restore(steady(), &name, declaration, epochs, &members);
        let (id, effects) = restored.map_err(Unusable::TableConfig)?;
        engine.carry_out(&node, effects);
        id
    };
    let Some(table) = engine.table(id) else {
        return Err(io::Error::other("the table could not be created").into());
    };
    let mut complete = None;
    let walked = walk(path, &[header.cluster], &mut |message| {
        // Out of memory: skip the rest. Returning an error would blame an intact snapshot.
        if engine.gives_up() {
            return Ok(());
        }
        if let Message::Sync { body, .. } = message {
            match table.with(|machine| machine.replay(steady(), body)) {
                Replayed::More => {}
                Replayed::Complete(report) => complete = Some(report.brought),
                Replayed::Refused => return Err(Unusable::Order),
            }
        }
        Ok(())
    });
    table.with(|machine| machine.drop_replay());
    walked.map(|_| (table, complete.unwrap_or_default()))
}
