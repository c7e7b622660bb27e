//! Frames of the data lane that wait for a large transaction, while those of other tables go on.
//!
//! Tables promise no order among each other, and the frames of one table keep theirs.

use super::input::LaneError;
use crate::engine::Engine;
use crate::memory::Account;
use crate::mesh::link::Link;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use tombolo_core::TableId;
use tombolo_platform::task;
use tombolo_platform::task::TaskSet;
use tombolo_wire::{Follows, OpsFrame};

/// Size in bytes from which a frame with several records may take long to apply.
const LARGE_BYTES: usize = 32 << 10;

/// Number of records from which a frame may take long to apply, however small they are.
const LARGE_RECORDS: usize = 512;

/// Number of bytes from which no further frame is set aside. The whole lane waits then.
const MOST: usize = 16 << 20;

type Done = Result<(), LaneError>;

/// Processes frames of a link.
pub(super) type TakeIn = fn(&Arc<Engine>, &Arc<Link>, &[&[u8]]) -> Done;

/// Frames that are set aside, by their table. Those under `None` follow the ops of all tables.
type Diverted = BTreeMap<Option<TableId>, Vec<Vec<u8>>>;

/// The frames of one link that are set aside.
pub(super) struct Backlog<'a> {
    engine: &'a Arc<Engine>,
    link: &'a Arc<Link>,
    take_in: TakeIn,
    /// Each task returns the size of its frames.
    tasks: TaskSet<Result<usize, LaneError>>,
    /// The end of the latest task for each key of [`Diverted`].
    ends: BTreeMap<Option<TableId>, CancellationToken>,
    /// Size of the frames that are not known to be processed.
    bytes: usize,
    /// The largest size of a task since the backlog was empty. It does not count for the limit.
    largest: usize,
}

impl<'a> Backlog<'a> {
    pub(super) fn new(engine: &'a Arc<Engine>, link: &'a Arc<Link>, take_in: TakeIn) -> Self {
        let tasks = TaskSet::default();
        Backlog { engine, link, take_in, tasks, ends: BTreeMap::new(), bytes: 0, largest: 0 }
    }

    /// Processes frames at once, except those that would have to wait.
    pub(super) async fn take_in(&mut self, mut frames: Vec<&[u8]>) -> Done {
        let diverted = self.divert(&mut frames).await?;
        (self.take_in)(self.engine, self.link, &frames)?;
        // Only now, because the frames above may precede them. `None` comes last this way.
        diverted.into_iter().rev().for_each(|(table, frames)| self.push(table, frames));
        Ok(())
    }

    async fn divert(&mut self, frames: &mut Vec<&[u8]>) -> Result<Diverted, LaneError> {
        self.ends.retain(|_, end| !end.is_cancelled());
        if self.ends.is_empty() {
            self.drain().await?;
        }
        // Wait only for room: an empty backlog may be seconds away, and other tables wait too.
        while self.bytes > MOST + self.largest
            && let Some(task) = self.tasks.join_next().await
        {
            let size = ended(task)?;
            assert!(size <= self.bytes, "the frames of every task were counted");
            self.bytes -= size;
        }
        let mut diverted = Diverted::default();
        let is_calm = self.ends.is_empty() && !self.engine.tables.are_held();
        if is_calm && !frames.iter().any(|frame| is_large(frame)) {
            return Ok(diverted);
        }
        if frames.iter().any(|frame| Follows::of(frame) == Follows::Everything) {
            return self.drain().await.map(|()| diverted);
        }
        let is_held = |id| self.engine.table(id).is_some_and(|it| it.congestion().is_there());
        frames.retain(|frame| {
            let has_line = |id| self.ends.contains_key(&id) || diverted.contains_key(&id);
            let line = match Follows::of(frame) {
                Follows::Table(id) if has_line(Some(id)) || is_large(frame) || is_held(id) => {
                    Some(id)
                }
                Follows::Ops => None,
                Follows::Table(_) | Follows::Nothing | Follows::Everything => return true,
            };
            diverted.entry(line).or_default().push(frame.to_vec());
            false
        });
        Ok(diverted)
    }

    fn push(&mut self, table: Option<TableId>, frames: Vec<Vec<u8>>) {
        assert!(!frames.is_empty(), "a task has frames to process");
        let size = frames.iter().map(|frame| size_of_val(frame) + frame.len()).sum();
        self.bytes += size;
        self.largest = self.largest.max(size);
        let Backlog { engine, link, take_in, .. } = *self;
        let account = Account::of_peers(engine.tables.memory());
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
        let earlier = self.ends.iter().filter(|(line, _)| table.is_none() || **line == table);
        let earlier: Vec<CancellationToken> = earlier.map(|(_, end)| end.clone()).collect();
        let end = CancellationToken::new();
        self.ends.insert(table, end.clone());
        self.tasks.spawn(async move {
            let _end = end.drop_guard();
            for end in earlier {
                end.cancelled().await;
            }
            ended(task::spawn_blocking(process).await).map(|()| size)
        });
    }

    /// Waits until all frames are processed.
    pub(super) async fn drain(&mut self) -> Done {
        self.ends.clear();
        self.bytes = 0;
        self.largest = 0;
        while let Some(task) = self.tasks.join_next().await {
            ended(task)?;
        }
        Ok(())
    }
}

fn is_large(frame: &[u8]) -> bool {
    // An invalid frame is refused when it is processed.
    let records = OpsFrame::parse(frame).ok().flatten().map_or(0, |ops| ops.records());
    records >= LARGE_RECORDS || records > 1 && frame.len() >= LARGE_BYTES
}

fn ended<T>(task: Result<Result<T, LaneError>, JoinError>) -> Result<T, LaneError> {
    task.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(LaneError::Closed),
    })
}
