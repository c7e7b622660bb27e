//! The writes of a connection, and the replies that wait for their acknowledgements. If these do
//! not come in time, a reply is replaced by an error.

use std::mem::take;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{RawTable, Receipt};
use tombolo_redis::protocol::Reply;

use crate::resp::failure;
use crate::resp::settings::Settings;

/// Initial capacity of the list of pending replies: enough for a short pipeline of writes.
const FIRST_ROOM: usize = 16;

/// The writes of one connection.
#[derive(Default)]
pub(crate) struct Writes {
    latest: Vec<Latest>,
    /// Index in `latest` of the connection's last write.
    last: Option<usize>,
    /// Index in `latest` of this node's writes to the selected table.
    selected: Option<usize>,
    /// Writes of this batch that are not known to be acknowledged, in the order of their commands.
    pending: Vec<Pending>,
    /// Number of entries in `pending` whose commands have ended.
    ended: usize,
    /// The last write of the current command.
    current: Option<Receipt>,
    /// True if there was a write since the last replies were sent.
    is_untold: bool,
}

/// The latest write to one table. Acknowledgements are cumulative, so it stands for the earlier
/// ones.
struct Latest {
    table: RawTable,
    receipt: Receipt,
    /// True for writes that were waited for already. They have a separate entry, because a leader
    /// may have made them, and receipts of different processes are not comparable.
    is_settled: bool,
    /// True if the write has to be acknowledged before the next replies are sent.
    is_awaited: bool,
}

/// A write, with the position of its command's reply in the reply buffer.
struct Pending {
    reply: Range<usize>,
    /// Index of the table in `Writes::latest`.
    slot: usize,
    receipt: Receipt,
}

impl Writes {
    /// Records a write of this node. The reply is held back until the write is acknowledged.
    pub(crate) fn wrote(&mut self, table: &RawTable, receipt: Receipt) {
        let slot = self.slot(table, receipt, false);
        self.hold(slot, receipt);
    }

    /// Does the same as [`Writes::wrote`] for the selected table, without a search.
    #[inline]
    pub(crate) fn wrote_to_selected(&mut self, table: &RawTable, receipt: Receipt) {
        let slot = self.selected.unwrap_or_else(|| self.slot(table, receipt, false));
        debug_assert_eq!(self.latest[slot].table.name(), table.name(), "SELECT ends the slot");
        self.selected = Some(slot);
        self.hold(slot, receipt);
    }

    pub(super) fn selects_another(&mut self) {
        self.selected = None;
    }

    /// Records a write, if there was one, whose acknowledgements were waited for already.
    pub(crate) fn settled(&mut self, table: &RawTable, receipt: Option<Receipt>) {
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
        self.is_untold = true;
    }

    #[inline]
    fn hold(&mut self, slot: usize, receipt: Receipt) {
        self.note(slot, receipt);
        self.latest[slot].is_awaited = true;
        if self.pending.capacity() == 0 {
            self.pending.reserve(FIRST_ROOM);
        }
        self.pending.push(Pending { reply: 0..0, slot, receipt });
    }

    /// Returns the index in `latest` for a write, and adds an entry if there is none.
    fn slot(&mut self, table: &RawTable, receipt: Receipt, is_settled: bool) -> usize {
        let known = self
            .latest
            .iter()
            .position(|known| known.table.name() == table.name() && known.is_settled == is_settled);
        let Some(slot) = known else {
            self.latest.push(Latest {
                table: table.clone(),
                receipt,
                is_settled,
                is_awaited: false,
            });
            return self.latest.len() - 1;
        };
        // The handle of a dropped table gets no acknowledgements.
        if self.latest[slot].table.is_withdrawn() {
            self.latest[slot].table = table.clone();
        }
        slot
    }

    /// Ends a command, whose reply has this position in the reply buffer.
    #[inline]
    pub(crate) fn replied(&mut self, reply: Range<usize>) {
        for write in &mut self.pending[self.ended..] {
            write.reply = reply.clone();
        }
        self.ended = self.pending.len();
        self.current = None;
    }

    /// Notes that `length` bytes were inserted into the reply buffer at `position`.
    pub(super) fn shift_replies(&mut self, position: usize, length: usize) {
        let ended = self.pending[..self.ended].iter_mut().rev();
        for write in ended.take_while(|write| write.reply.start >= position) {
            write.reply = write.reply.start + length..write.reply.end + length;
        }
    }

    /// The last write of the current command.
    pub(crate) fn current(&self) -> Option<Receipt> {
        self.current
    }

    /// The place of the current command's last write among the pending ones.
    pub(crate) fn place_of_current(&self) -> Option<usize> {
        (self.ended..self.pending.len()).next_back()
    }

    /// Number of writes whose replies wait for acknowledgements.
    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Bytes of memory that the pending replies take.
    #[inline]
    pub(crate) fn held(&self) -> usize {
        self.pending.capacity() * size_of::<Pending>()
    }

    /// Frees the memory that an idle connection does not need.
    pub(crate) fn release(&mut self) {
        self.pending = Vec::new();
    }

    /// Returns true if the connection has written since the last call.
    pub(crate) fn take_untold(&mut self) -> bool {
        take(&mut self.is_untold)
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

    /// Waits once for all pending writes. In `reply`, an error replaces the reply to each write
    /// that is not acknowledged in time. Returns the places of these writes.
    ///
    /// `offset` is the beginning of a reply in the buffer, and moves with that reply.
    pub(crate) async fn settle(
        &mut self,
        settings: &Settings,
        reply: &mut Reply,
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
        settings: &Settings,
        reply: &mut Reply,
        mut offset: Option<&mut usize>,
    ) -> Vec<usize> {
        let old_offset = offset.as_deref().copied().unwrap_or(0);
        // An error rarely has the length of the reply that it replaces, so the buffer is rebuilt.
        let mut rebuilt = Reply::new(reply.protocol);
        let mut copied = 0;
        let mut refused = Vec::new();
        for (place, write) in self.pending.iter().enumerate() {
            // The timeout has already expired, so only query the current acknowledgements.
            let table = &self.latest[write.slot].table;
            let asked = table.acknowledged(write.receipt, settings.ack, Duration::ZERO).await;
            let Err(lacking) = asked else { continue };
            refused.push(place);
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
