//! Withholds the replies to writes until other nodes have acknowledged the writes.
//!
//! A local write is applied at once, and its reply goes into the reply buffer. But the client must
//! not see that reply before the nodes that the setting `ack` requires have the write. Waiting
//! after each command would cost a round trip per write.
//!
//! So [`WriteTracker`] records each write with the position of its reply. Suppose that a client
//! pipelines 100 `SET`s. Acknowledgements are cumulative, so the connection waits once, for the
//! last write to each table, and then sends all replies. If that wait times out, the reply of each
//! unacknowledged write is replaced with a `NOACK` error.
//!
//! Invariant: no reply to a write is sent before [`WriteTracker::settle`] has handled that write.

use std::collections::VecDeque;
use std::mem::take;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{RawTable, Receipt};
use tombolo_redis::PendingMessage;
use tombolo_redis::protocol::ReplyBuffer;

use crate::resp::failure;
use crate::resp::settings::RespSettings;

/// Initial capacity of the list of pending replies: enough for a short pipeline of writes.
const INITIAL_PENDING_CAPACITY: usize = 16;

/// The writes of one connection.
///
/// Invariant: `ended <= pending.len()`, and for each write in `pending`, `is_awaited` is true in
/// its entry of `latest`.
#[derive(Default)]
pub(crate) struct WriteTracker {
    /// The latest write to each table. `WAIT` uses these entries, so they outlive the pending
    /// writes.
    latest: Vec<LatestWrite>,
    /// Index in `latest` of the connection's last write.
    last: Option<usize>,
    /// A cached index into `latest`: that of the entry for local writes to the selected table.
    selected: Option<usize>,
    /// The writes whose replies are withheld, in the order of their commands.
    pending: Vec<PendingWrite>,
    /// Number of entries in `pending` whose commands have ended.
    ended: usize,
    /// The last write of the current command.
    current: Option<Receipt>,
    /// True if there was a write since the last replies were sent.
    has_written: bool,
}

impl WriteTracker {
    /// Records a local write. Its reply is withheld until the write is acknowledged.
    pub(crate) fn record_write(&mut self, table: &RawTable, receipt: Receipt) {
        let slot = self.slot(table, receipt, false);
        self.add_pending(slot, receipt);
    }

    /// Does the same as [`WriteTracker::record_write`] for the selected table, without a search.
    #[inline]
    pub(crate) fn record_write_to_selected(&mut self, table: &RawTable, receipt: Receipt) {
        let slot = self.selected.unwrap_or_else(|| self.slot(table, receipt, false));
        debug_assert_eq!(self.latest[slot].table.name(), table.name(), "SELECT ends the slot");
        self.selected = Some(slot);
        self.add_pending(slot, receipt);
    }

    pub(crate) fn selects_another(&mut self) {
        self.selected = None;
    }

    /// Records a write whose acknowledgements were already awaited, such as a forwarded one. Its
    /// reply need not wait, but `WAIT` may still refer to it. `receipt` is `None` if nothing was
    /// written.
    pub(crate) fn record_settled_write(&mut self, table: &RawTable, receipt: Option<Receipt>) {
        if let Some(receipt) = receipt {
            let slot = self.slot(table, receipt, true);
            self.note(slot, receipt);
        }
    }

    #[inline]
    fn note(&mut self, slot: usize, receipt: Receipt) {
        self.latest[slot].receipt = receipt;
        self.last = Some(slot);
        self.current = Some(receipt);
        self.has_written = true;
    }

    #[inline]
    fn add_pending(&mut self, slot: usize, receipt: Receipt) {
        self.note(slot, receipt);
        self.latest[slot].is_awaited = true;
        if self.pending.capacity() == 0 {
            self.pending.reserve(INITIAL_PENDING_CAPACITY);
        }
        self.pending.push(PendingWrite { reply: 0..0, slot, receipt });
    }

    /// Returns the index in `latest` for a write, and adds an entry if there is none.
    fn slot(&mut self, table: &RawTable, receipt: Receipt, is_settled: bool) -> usize {
        let known = self
            .latest
            .iter()
            .position(|known| known.table.name() == table.name() && known.is_settled == is_settled);
        let Some(slot) = known else {
            self.latest.push(LatestWrite {
                table: table.clone(),
                receipt,
                is_settled,
                is_awaited: false,
            });
            return self.latest.len() - 1;
        };
        // The table may have been dropped and created again. The old handle would get no
        // acknowledgements.
        if self.latest[slot].table.is_dropped() {
            self.latest[slot].table = table.clone();
        }
        slot
    }

    /// Records that the current command has ended, and where its reply is in the reply buffer.
    #[inline]
    pub(crate) fn record_reply(&mut self, reply: Range<usize>) {
        debug_assert!(reply.start <= reply.end, "a reply has a position in the buffer");
        for write in &mut self.pending[self.ended..] {
            write.reply = reply.clone();
        }
        self.ended = self.pending.len();
        self.current = None;
    }

    /// Notes that `length` bytes were inserted into the reply buffer at `position`.
    pub(crate) fn shift_replies(&mut self, position: usize, length: usize) {
        let ended = self.pending[..self.ended].iter_mut().rev();
        for write in ended.take_while(|write| write.reply.start >= position) {
            write.reply = write.reply.start + length..write.reply.end + length;
        }
    }

    /// The last write of the current command.
    pub(crate) fn current(&self) -> Option<Receipt> {
        self.current
    }

    /// Returns the index of the current command's last write among the pending writes.
    pub(crate) fn index_of_current(&self) -> Option<usize> {
        (self.ended..self.pending.len()).next_back()
    }

    /// Number of writes whose replies wait for acknowledgements.
    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.pending.capacity() * size_of::<PendingWrite>()
    }

    /// Frees the memory that an idle connection does not need.
    pub(crate) fn release(&mut self) {
        debug_assert!(self.pending.is_empty(), "an idle connection has no unsent replies");
        self.pending = Vec::new();
    }

    /// Returns true if the connection has written since the last call.
    pub(crate) fn take_has_written(&mut self) -> bool {
        take(&mut self.has_written)
    }

    /// The last write of the connection, with its table.
    pub(crate) fn latest(&self) -> Option<(&RawTable, Receipt)> {
        let latest = &self.latest[self.last?];
        Some((&latest.table, latest.receipt))
    }

    /// The latest write to each table that the connection has written to.
    pub(crate) fn latest_of_each(&self) -> impl Iterator<Item = (&RawTable, Receipt)> {
        self.latest.iter().map(|latest| (&latest.table, latest.receipt))
    }

    /// Waits until all pending writes are acknowledged, for at most `ack_timeout`. In `reply`,
    /// replaces the reply of each write that timed out with an error. Returns the indices of those
    /// writes.
    ///
    /// `offset` is the start of some reply in the buffer. It is updated if that reply moves.
    pub(crate) async fn settle(
        &mut self,
        settings: &RespSettings,
        reply: &mut ReplyBuffer,
        offset: Option<&mut usize>,
    ) -> Vec<usize> {
        debug_assert!(
            self.pending.iter().all(|write| self.latest[write.slot].is_awaited),
            "no reply leaves before its write was waited for"
        );
        let began = Instant::now();
        let deadline = began + settings.ack_timeout;
        let mut has_all = true;
        for latest in self.latest.iter_mut().filter(|latest| latest.is_awaited) {
            latest.is_awaited = false;
            // Past the deadline `left` is zero. The call then only tests the remaining tables.
            let left = deadline.saturating_duration_since(Instant::now());
            has_all &= latest.table.acknowledged(latest.receipt, settings.ack, left).await.is_ok();
        }
        settings.activity.acknowledged.add(began.elapsed());
        let refused = match has_all {
            true => Vec::new(),
            false => self.refuse_unacknowledged(settings, reply, offset).await,
        };
        self.pending.clear();
        self.ended = 0;
        refused
    }

    async fn refuse_unacknowledged(
        &self,
        settings: &RespSettings,
        reply: &mut ReplyBuffer,
        mut offset: Option<&mut usize>,
    ) -> Vec<usize> {
        let old_offset = offset.as_deref().copied().unwrap_or(0);
        // An error rarely has the length of the reply that it replaces, so the buffer is rebuilt.
        let mut rebuilt = ReplyBuffer::new(reply.protocol);
        let mut copied = 0;
        let mut refused = Vec::new();
        for (index, write) in self.pending.iter().enumerate() {
            // The timeout has already expired, so only query the current acknowledgements.
            let table = &self.latest[write.slot].table;
            let acknowledged =
                table.acknowledged(write.receipt, settings.ack, Duration::ZERO).await;
            let Err(lacking) = acknowledged else { continue };
            refused.push(index);
            // Skip a reply that was already replaced for another table, or that CLIENT REPLY
            // suppressed.
            if write.reply.start >= copied && !write.reply.is_empty() {
                rebuilt.raw(&reply.bytes()[copied..write.reply.start]);
                rebuilt.error(&failure::unacknowledged(&lacking, settings.ack_timeout).to_string());
                copied = write.reply.end;
                if let Some(offset) = offset.as_deref_mut().filter(|_| copied <= old_offset) {
                    *offset = rebuilt.len() + old_offset - copied;
                }
            }
        }
        rebuilt.raw(&reply.bytes()[copied..]);
        *reply = rebuilt;
        refused
    }
}

/// The latest write to one table. Acknowledgements are cumulative, so it stands for all earlier
/// ones.
struct LatestWrite {
    table: RawTable,
    receipt: Receipt,
    /// True for writes that were already awaited, such as forwarded ones. They have an entry of
    /// their own, because another node may have made them, and receipts of different nodes are not
    /// comparable.
    is_settled: bool,
    /// True if the write has to be acknowledged before the next replies are sent.
    is_awaited: bool,
}

/// A write, with the position of its command's reply in the reply buffer.
struct PendingWrite {
    reply: Range<usize>,
    /// Index of the write's table in [`WriteTracker::latest`].
    slot: usize,
    receipt: Receipt,
}

/// The messages that the scripts of a connection have published. They wait here until the script's
/// write is acknowledged, so that a subscriber that reacts to one finds the write on its own node.
#[derive(Default)]
pub(crate) struct ScriptOutbox {
    /// Each message with the index of its script's write among the pending writes, if the script
    /// wrote.
    messages: VecDeque<(PendingMessage, Option<usize>)>,
    bytes: usize,
}

impl ScriptOutbox {
    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn extend(
        &mut self,
        messages: impl Iterator<Item = PendingMessage>,
        write: Option<usize>,
    ) {
        self.messages
            .extend(messages.inspect(|message| self.bytes += size(message)).map(|it| (it, write)));
    }

    /// Discards the messages of the scripts whose writes have these indices, which must be sorted.
    pub(crate) fn discard_of_writes(&mut self, unacknowledged: &[usize]) {
        let is_kept = |write: usize| unacknowledged.binary_search(&write).is_err();
        self.messages.retain(|(_, write)| write.is_none_or(is_kept));
        self.bytes = self.messages.iter().map(|(message, _)| size(message)).sum();
    }

    /// Removes the oldest message.
    pub(crate) fn take(&mut self) -> Option<PendingMessage> {
        let Some((message, _)) = self.messages.pop_front() else {
            debug_assert_eq!(self.bytes, 0, "an empty outbox takes no memory");
            *self = ScriptOutbox::default();
            return None;
        };
        self.bytes -= size(&message);
        Some(message)
    }
}

fn size(message: &PendingMessage) -> usize {
    2 * size_of::<PendingMessage>() + message.channel.len() + message.payload.len()
}
