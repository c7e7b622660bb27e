//! Pending write replies: replies to writes that have to wait for acknowledgements. If these do not
//! come in time, the reply is replaced by an error.

use std::time::Duration;

use tombolo::{AckTimeout, Receipt};

use super::{reply::Reply, session::Session};

/// Initial capacity of the list: enough for a short pipeline of writes.
const FIRST_ROOM: usize = 16;

/// Position of a write's reply in the reply buffer.
struct PendingReply {
    start: usize,
    end: usize,
    /// Index of the table that was written, in the session's list.
    slot: usize,
    /// Receipt of the command's last write to that table.
    receipt: Receipt,
}

/// The pending write replies of a batch, in the order of the commands.
#[derive(Default)]
pub(crate) struct PendingReplies(Vec<PendingReply>);

impl PendingReplies {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Records the reply from `start` on as pending, for every table that the command wrote to.
    pub(crate) fn note(&mut self, session: &mut Session, start: usize, reply: &Reply) {
        // A DEL of many keys writes to several fragments, and each has a receipt of its own.
        while let Some((slot, receipt)) = session.take_written() {
            if self.0.capacity() == 0 {
                self.0.reserve(FIRST_ROOM);
            }
            self.0.push(PendingReply { start, end: reply.len(), slot, receipt });
        }
    }

    /// Forgets the replies, which have been sent.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn release(&mut self) {
        self.0 = Vec::new();
    }

    /// Replaces the reply of every write that is still not acknowledged by an error. Only needed
    /// after a timeout.
    pub(crate) async fn refuse_unacknowledged(&self, session: &Session, reply: &mut Reply) {
        let settings = &session.shared.settings;
        // An error rarely has the length of the reply that it replaces, so the buffer is rebuilt.
        let mut rebuilt = Reply::new(reply.protocol);
        let mut copied = 0;
        for write in &self.0 {
            // Skip a reply that was already replaced for another fragment, or that CLIENT REPLY
            // suppressed.
            if write.start < copied || write.start == write.end {
                continue;
            }
            let table = session.written_table(write.slot);
            // The timeout has already expired, so only query the current acknowledgements.
            let asked = table.acknowledged(write.receipt, settings.ack, Duration::ZERO).await;
            if let Err(lacking) = asked {
                rebuilt.raw(&reply.bytes()[copied..write.start]);
                rebuilt.error(&refusal(&lacking, settings.ack_timeout));
                copied = write.end;
            }
        }
        rebuilt.raw(&reply.bytes()[copied..]);
        *reply = rebuilt;
    }
}

/// The error reply to a write that too few nodes acknowledged within `waited`.
pub(crate) fn refusal(lacking: &AckTimeout, waited: Duration) -> String {
    let shortfall = lacking.shortfall().map(|text| text + "; ").unwrap_or_default();
    format!(
        "NOACK applied here, but acknowledged only by [{}] within {} ms, missing [{}]; \
         {shortfall}replication continues",
        lacking.by.join(", "),
        waited.as_millis(),
        lacking.missing.join(", "),
    )
}
