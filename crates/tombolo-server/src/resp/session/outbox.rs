//! The messages that the scripts of a connection have published.

use std::collections::VecDeque;

use tombolo_redis::Message;

/// Messages that wait until the writes of their scripts are acknowledged. So every subscriber finds
/// these writes, on whichever node it reads.
#[derive(Default)]
pub(crate) struct ScriptOutbox {
    /// Each with the place of its script among the connection's pending writes, if it has one.
    messages: VecDeque<(Message, Option<usize>)>,
    bytes: usize,
}

fn size(message: &Message) -> usize {
    2 * size_of::<Message>() + message.channel.len() + message.payload.len()
}

impl ScriptOutbox {
    /// Bytes of memory that the messages take.
    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn extend(&mut self, messages: impl Iterator<Item = Message>, write: Option<usize>) {
        self.messages
            .extend(messages.inspect(|message| self.bytes += size(message)).map(|it| (it, write)));
    }

    /// Drops the messages of the scripts whose writes have these places, which are sorted.
    pub(crate) fn drop_of(&mut self, unacknowledged: &[usize]) {
        let is_kept = |write: usize| unacknowledged.binary_search(&write).is_err();
        self.messages.retain(|(_, write)| write.is_none_or(is_kept));
        self.bytes = self.messages.iter().map(|(message, _)| size(message)).sum();
    }

    /// Removes the oldest message.
    pub(super) fn take(&mut self) -> Option<Message> {
        let Some((message, _)) = self.messages.pop_front() else {
            *self = ScriptOutbox::default();
            return None;
        };
        self.bytes -= size(&message);
        Some(message)
    }
}
