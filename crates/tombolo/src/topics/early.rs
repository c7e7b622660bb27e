//! Lets subscriptions, and the pings that confirm them, overtake a backlog of messages.
//!
//! Suppose that node B has published 30 MB for a subscriber on node A, over a link of 20 Mbit/s.
//! A client subscribes on A, so A sends B the subscription and a ping. B's answer is an item of the
//! same stream as the 30 MB, and would keep the client waiting for 12 s.
//!
//! So a node sends an *early copy* of these control items on the control connection, which has no
//! backlog. The items also stay in the stream, which repeats what is lost. The receiver applies
//! whichever copy comes first. Each early copy names the control item before it, and is ignored
//! unless that item has been applied.
//!
//! Invariant: the control items of a stream are applied once and in their order, and never after a
//! later message. So the answer to a ping proves that all earlier subscriptions are known.

use super::envelope::Head;
use crate::mesh::link::Link;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::Notify;

/// Bytes of early copies that are queued on a control connection at once. The limit keeps a flood
/// of subscriptions from delaying the heartbeats.
const MAX_BURST: usize = 64 << 10;

/// Bytes of early copies that may wait to be applied. Further items arrive only in their stream.
const MAX_QUEUED: usize = 4 << 20;

/// Returns the bytes of early copies that `link` can take now.
pub(super) fn free_bytes(link: &Link) -> usize {
    MAX_BURST.saturating_sub(link.control.waiting() as usize)
}

/// Queues an early copy on `link`. The caller flushes the control connection.
pub(super) fn send(link: &Link, head: &Head<'_>, bytes: &[u8]) {
    link.control.push_message(|out| head.encode(out, bytes));
}

/// The receiver's position among the control items of one stream.
pub(super) struct ControlOrder {
    /// All control items below this number have been applied. Locked while an item is applied.
    applied: Mutex<u64>,
}

impl ControlOrder {
    pub(super) fn beginning_at(number: u64) -> ControlOrder {
        ControlOrder { applied: Mutex::new(number) }
    }

    /// Calls `apply` if the item `number` is new, and the items below `after` have been applied.
    /// The sender has no control item from `after` up to `number`.
    pub(super) fn apply(&self, after: u64, number: u64, apply: impl FnOnce()) {
        let mut applied = self.applied.lock();
        if (after..=number).contains(&*applied) {
            apply();
            *applied = number.saturating_add(1);
        }
    }
}

/// An early copy that has arrived from the process `from`.
pub(super) struct EarlyCopy {
    pub(super) from: u64,
    pub(super) after: u64,
    pub(super) number: u64,
    pub(super) bytes: Vec<u8>,
}

impl EarlyCopy {
    fn size(&self) -> usize {
        size_of::<EarlyCopy>() + self.bytes.len()
    }
}

/// The early copies that wait to be applied. The reader of a control connection does not apply them
/// itself, because a subscription may have to wait for a publisher that matches costly patterns.
#[derive(Default)]
pub(super) struct EarlyQueue {
    /// The copies, and the sum of their sizes.
    waiting: Mutex<(VecDeque<EarlyCopy>, usize)>,
    arrived: Notify,
}

impl EarlyQueue {
    pub(super) fn offer(&self, copy: EarlyCopy) {
        let (copies, bytes) = &mut *self.waiting.lock();
        if *bytes + copy.size() <= MAX_QUEUED {
            *bytes += copy.size();
            copies.push_back(copy);
            self.arrived.notify_one();
        }
    }

    /// Waits for copies, and takes all of them. Only one task may call this.
    pub(super) async fn take(&self) -> VecDeque<EarlyCopy> {
        self.arrived.notified().await;
        std::mem::take(&mut *self.waiting.lock()).0
    }
}

#[cfg(test)]
mod tests {
    use super::ControlOrder;

    #[test]
    fn control_items_are_applied_once_and_in_order_whichever_copy_comes_first() {
        let order = ControlOrder::beginning_at(0);
        let mut applied = Vec::new();
        // The control items are 3, 7 and 9. The early copy of 7 is lost, so that of 9 is ignored.
        let early = [(0, 3), (8, 9)];
        let in_stream = [(0, 3), (0, 7), (0, 9)];
        let repeated_early = [(0, 3), (4, 7), (8, 9)];
        for (after, number) in early.into_iter().chain(in_stream).chain(repeated_early) {
            order.apply(after, number, || applied.push(number));
        }
        assert_eq!(applied, [3, 7, 9]);
    }
}
