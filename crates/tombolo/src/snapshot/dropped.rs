//! The list of dropped tables on disk (rule 14). Without it, a cluster that starts from its
//! snapshots could bring a table back.

use super::Keeper;
use super::file::{Unfinished, Unusable, walk};
use crate::engine::Engine;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tombolo_core::{Dropped, Message, TableId};
use tombolo_platform::disk::disk;
use tombolo_platform::task;

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("tables.dropped")
}

/// Reads the list. It is empty if no table was ever dropped.
pub(super) fn read(file: &Path, clusters: &[String]) -> Result<Vec<Dropped>, Unusable> {
    let mut found = Vec::new();
    let walked = walk(file, clusters, &mut |message| {
        let Message::Dropped(dropped) = message else { return Err(Unusable::Order) };
        found = dropped;
        Ok(())
    });
    match walked {
        // No table was ever dropped.
        Err(Unusable::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        walked => walked.map(|_| found),
    }
}

impl Keeper {
    /// Writes the list, and then removes the snapshots of the tables that are gone.
    pub(super) fn save_dropped(&self, engine: &Engine) -> io::Result<()> {
        let _saving = task::block_on(self.saving.write());
        self.errors.lock().retain(|id, _| engine.table(*id).is_some());
        let dropped = engine.driver().lock().dropped();
        let mut file = Unfinished::create(path(&self.dir), &super::header(engine))?;
        file.push(&Message::Dropped(dropped))?;
        file.finish()?;
        // The list is on disk by now, so a start after a crash here skips these snapshots.
        let is_gone = |(_, id): &(String, TableId)| engine.table(*id).is_none();
        let gone: Vec<_> = self.newest.lock().keys().filter(|key| is_gone(key)).cloned().collect();
        for key in gone {
            let Some(super::Newest { path, .. }) = self.newest.lock().remove(&key) else {
                continue;
            };
            match disk().remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.saved.lock().retain(|id, _| engine.table(*id).is_some());
        Ok(())
    }

    /// Writes the list after a drop, on a thread that may block.
    pub(super) async fn note_dropped(self: &Arc<Self>, engine: &Arc<Engine>) {
        let keeper = Arc::clone(self);
        let shown = Arc::clone(engine);
        let saved = engine.runtime().spawn_blocking(move || keeper.save_dropped(&shown));
        if let Ok(Err(error)) = saved.await {
            let text = "cannot save the list of dropped tables; a dropped table may reappear if \
                        all nodes restart";
            tracing::error!(%error, "{text}");
        }
    }
}
