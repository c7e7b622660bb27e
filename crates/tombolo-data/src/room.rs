//! The one check of room in memory, for commits and for the rounds of a log.

use crate::encoding::PartKey;
use crate::records::Records;
use crate::rules::MemoryPressure;
use crate::subject::{StreamPart, Subject};
use tombolo_core::{Change, Millis};

/// The memory that a table has at one moment.
#[derive(Clone, Copy)]
pub(crate) struct TableMemory {
    /// The shortage of the node's memory.
    pub(crate) pressure: MemoryPressure,
    /// Bytes that the records of the table take.
    pub(crate) used_bytes: usize,
    /// Bytes that they may take.
    pub(crate) max_bytes: usize,
}

impl TableMemory {
    /// Returns by how many bytes a write of `bytes` bytes would exceed the table's limit.
    pub(crate) fn excess(self, bytes: usize) -> usize {
        self.used_bytes.saturating_add(bytes).saturating_sub(self.max_bytes)
    }

    /// Returns true if a write of `bytes` bytes may be made. At the node's limit, it must have
    /// evicted something.
    pub(crate) fn allows(self, bytes: usize, has_evicted: bool) -> bool {
        let tolerated = if has_evicted { MemoryPressure::Full } else { MemoryPressure::High };
        bytes == 0 || self.excess(bytes) == 0 && self.pressure <= tolerated
    }

    /// Returns the bytes of `changes` that have to ask for room. A value may always replace
    /// values that are together at least as long, so a full node can resolve a conflict. Deletes
    /// and changes of an expiry always pass. `replaced` gives the total size of the values that a
    /// write of a record replaces.
    pub(crate) fn needed_bytes<'c>(
        self,
        changes: impl Iterator<Item = (&'c [u8], Change<'c>)> + Clone,
        replaced: impl Fn(&[u8]) -> Option<usize>,
        records: &dyn Records,
        now: Millis,
    ) -> usize {
        let values = changes.filter_map(|(record, change)| match change {
            Change::Put { value, .. } => Some((record, value)),
            _ => None,
        });
        let size = |(record, value): (&[u8], &[u8])| record.len() + value.len();
        // With enough room, skip the lookups that tell whether each value grows.
        if self.pressure == MemoryPressure::None && self.excess(values.clone().map(size).sum()) == 0
        {
            return 0;
        }
        let grows = |(record, value): &(&[u8], &[u8])| {
            self.grows(record, value, replaced(record))
                && !is_bookkeeping(record, value, records, now)
        };
        values.filter(grows).map(size).sum()
    }

    /// Returns true if a value needs more memory than the one of `replaced` bytes that it replaces.
    fn grows(self, record: &[u8], value: &[u8], replaced: Option<usize>) -> bool {
        let is_free = PartKey::parse(record).is_some_and(|part| {
            part.role.of().is_none() || part.is_reset(value) || part.is_frozen(value)
        });
        // Consumers must be able to empty a stream that has filled the memory. They use the
        // headroom.
        let part =
            Subject::of(record).stream_part().filter(|_| self.pressure < MemoryPressure::Over);
        let is_read =
            matches!(part, Some(StreamPart::Run | StreamPart::Consumer(_) | StreamPart::Delivery));
        !is_free && !is_read && replaced.is_none_or(|replaced| replaced < value.len())
    }
}

/// Returns true for the ids and counts of a stream that exists. Removing entries writes them too,
/// and a stream has only one such record for each writer.
fn is_bookkeeping(record: &[u8], value: &[u8], all: &dyn Records, now: Millis) -> bool {
    let subject = Subject::of(record);
    subject.stream_part() == Some(StreamPart::Run)
        && !subject.sets_last_id(value)
        && all.collection(subject.key, now).is_some()
}
