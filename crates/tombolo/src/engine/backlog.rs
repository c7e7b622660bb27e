//! Frames of the data lane that wait for a large transaction, while those of other tables go on.
//!
//! Tables promise no order among each other, and the frames of one table keep theirs.

use super::Engine;
use super::input::LaneError;
use crate::memory::Account;
use crate::mesh::link::Link;
use std::sync::Arc;
use tokio::task::JoinHandle;
use tombolo_core::TableId;
use tombolo_wire::{Follows, is_batch};

/// Size of a batch from which it may take long to apply.
const LARGE: usize = 256 << 10;

/// Number of bytes from which no further frame is set aside. The whole lane waits then.
const MOST: usize = 16 << 20;

type Done = Result<(), LaneError>;

/// Processes frames of a link.
pub(super) type TakeIn = fn(&Arc<Engine>, &Arc<Link>, &[&[u8]]) -> Done;

/// The frames of one link that are set aside.
pub(super) struct Backlog<'a> {
    engine: &'a Arc<Engine>,
    link: &'a Arc<Link>,
    take_in: TakeIn,
    /// The tables that have frames here.
    tables: Vec<TableId>,
    /// Size of these frames, without the largest.
    bytes: usize,
    largest: usize,
    /// The task for the latest frames. It begins when the one before it has ended.
    last: Option<JoinHandle<Done>>,
}

impl<'a> Backlog<'a> {
    pub(super) fn new(engine: &'a Arc<Engine>, link: &'a Arc<Link>, take_in: TakeIn) -> Self {
        Backlog { engine, link, take_in, tables: Vec::new(), bytes: 0, largest: 0, last: None }
    }

    /// Sets aside those of `frames` that would have to wait. The others may be processed at once.
    pub(super) async fn divert(&mut self, frames: &mut Vec<&[u8]>) -> Done {
        if self.last.as_ref().is_some_and(|last| last.is_finished() || self.bytes > MOST) {
            self.drain().await?;
        }
        let is_calm = self.last.is_none() && !self.engine.lists.holds.are_there();
        if is_calm && !frames.iter().any(|frame| is_large(frame)) {
            return Ok(());
        }
        if frames.iter().any(|frame| Follows::of(frame) == Follows::Everything) {
            return self.drain().await;
        }
        let later: Vec<Vec<u8>> =
            frames.extract_if(.., |it| self.has_to_wait(it)).map(Vec::from).collect();
        if !later.is_empty() {
            self.push(later);
        }
        Ok(())
    }

    fn has_to_wait(&mut self, frame: &[u8]) -> bool {
        let id = match Follows::of(frame) {
            Follows::Table(id) => id,
            Follows::Ops => return true,
            Follows::Nothing | Follows::Everything => return false,
        };
        let is_held = || self.engine.table(id).is_some_and(|table| table.congestion().is_there());
        if !self.tables.contains(&id) && (is_large(frame) || is_held()) {
            self.tables.push(id);
        }
        self.tables.contains(&id)
    }

    fn push(&mut self, frames: Vec<Vec<u8>>) {
        let size = frames.iter().map(|frame| size_of_val(frame) + frame.len()).sum();
        self.bytes += self.largest.min(size);
        self.largest = self.largest.max(size);
        let Backlog { engine, link, take_in, .. } = *self;
        let account = Account::of_peers(&engine.memory);
        let _ = account.hold(size);
        let engine = Arc::clone(engine);
        let link = Arc::clone(link);
        let process = move || {
            let _account = account;
            // The ops of a link that was replaced must not be applied as the new link's.
            if link.closed.is_cancelled() {
                return Err(LaneError::Closed);
            }
            take_in(&engine, &link, &frames.iter().map(Vec::as_slice).collect::<Vec<_>>())
        };
        let before = self.last.take();
        self.last = Some(tokio::spawn(async move {
            ended(before).await?;
            ended(Some(tokio::task::spawn_blocking(process))).await
        }));
    }

    /// Waits until all frames are processed.
    pub(super) async fn drain(&mut self) -> Done {
        self.tables.clear();
        self.bytes = 0;
        self.largest = 0;
        ended(self.last.take()).await
    }
}

fn is_large(frame: &[u8]) -> bool {
    frame.len() >= LARGE && is_batch(frame)
}

async fn ended(task: Option<JoinHandle<Done>>) -> Done {
    let Some(task) = task else { return Ok(()) };
    task.await.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(LaneError::Closed),
    })
}
