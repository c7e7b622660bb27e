//! Removals of entries that heed what the consumer groups still need.

use super::change::{Keep, StreamMut};
use super::group::Group;
use super::read::Stream;
use crate::encoding::{Bytes, StreamId};
use crate::error::TxResult;

/// The treatment of an entry that a group has yet to deliver, or has pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum References {
    /// The entry is removed, and stays pending.
    #[default]
    Keep,
    /// The entry is removed, and is no longer pending in any group.
    Delete,
    /// The entry stays.
    Respect,
}

impl StreamMut<'_, '_> {
    /// Removes entries. Returns for each id true if its entry was there, and `None` if a group
    /// needs it and it stays.
    pub fn remove_each(
        &mut self,
        ids: &[StreamId],
        references: References,
    ) -> TxResult<Vec<Option<bool>>> {
        let stream = self.stream()?;
        let groups: Vec<_> = stream.groups().filter(|_| references != References::Keep).collect();
        let plan = |id: &StreamId| {
            let stays = references == References::Respect && groups.iter().any(|it| it.needs(*id));
            let pending_groups = groups.iter().filter(|group| group.pending_at(*id).is_some());
            (!stays).then(|| pending_groups.map(copy_name).collect::<Vec<_>>())
        };
        let plans: Vec<_> = ids.iter().map(plan).collect();
        drop(stream);
        let remove = |(id, pending_groups): (&StreamId, Option<Vec<Bytes<'_>>>)| {
            let Some(pending_groups) = pending_groups else { return Ok(None) };
            for group in &pending_groups {
                self.group_mut(group)?.acknowledge(*id)?;
            }
            self.remove(*id).map(Some)
        };
        ids.iter().zip(plans).map(remove).collect()
    }

    /// Does what [`StreamMut::trim`] does. Unless it keeps the references, it removes single
    /// entries, and passes those that stay.
    pub fn trim_with_references(
        &mut self,
        keep: Keep,
        limit: Option<usize>,
        references: References,
    ) -> TxResult<usize> {
        if references == References::Keep {
            return self.trim(keep, limit);
        }
        let stream = self.stream()?;
        let gone = removable(&stream, keep, limit.unwrap_or(usize::MAX), references);
        let mut deliveries = Vec::new();
        for group in stream.groups().filter(|_| references == References::Delete) {
            let pending = gone.iter().copied().filter(|id| group.pending_at(*id).is_some());
            deliveries.push((copy_name(&group), pending.collect::<Vec<_>>()));
        }
        drop(stream);
        for (group, ids) in deliveries {
            for id in ids {
                self.group_mut(&group)?.acknowledge(id)?;
            }
        }
        self.remove_trimmed(gone.into_iter())
    }
}

fn copy_name(group: &Group<'_>) -> Bytes<'static> {
    Bytes::copied(group.name())
}

/// Returns the ids of the entries that a trim removes, at most `limit`.
fn removable(stream: &Stream, keep: Keep, limit: usize, references: References) -> Vec<StreamId> {
    let groups: Vec<_> = stream.groups().filter(|_| references == References::Respect).collect();
    let (below, excess) = match keep {
        Keep::Last(count) => (StreamId::MAX, stream.len().saturating_sub(count)),
        Keep::From(id) => (id.previous().unwrap_or_default(), usize::MAX),
    };
    // Without this end, each trim would pass the whole backlog of a slow group.
    let last = groups.iter().map(|group| group.last_delivered()).fold(below, StreamId::min);
    let ids = stream.range(StreamId::MIN..=last).map(|entry| entry.id);
    ids.filter(|id| !groups.iter().any(|group| group.needs(*id))).take(excess.min(limit)).collect()
}
