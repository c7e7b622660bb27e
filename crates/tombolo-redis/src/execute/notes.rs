//! The effects of commands on the client's node, besides their replies.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The part of an execution that the client's node has to count, log or send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes {
    /// Number of keys that reading commands have found.
    pub hits: u64,
    /// Number of keys that reading commands have not found.
    pub misses: u64,
    /// Commands of scripts and of EXEC that the user has no right to, for ACL LOG.
    pub refused: Vec<Refusal>,
    /// Commands of scripts, for MONITOR.
    pub called: Vec<Called>,
    /// The commands that scripts have called, by name, each with a number of calls. Nodes of
    /// different versions number their commands differently.
    pub ran: Vec<(Cow<'static, str>, u64)>,
    /// Keys that scripts have read, if the header asks for them.
    pub read: Vec<Vec<u8>>,
    /// Messages of scripts, and of `keymiss`. They are sent last, so that subscribers find the
    /// writes before them.
    pub messages: Vec<Message>,
    /// The rank with which the first command waits, if it has a ticket and has found nothing.
    pub rank: Option<u64>,
}

impl Notes {
    /// Returns true if there is more than the numbers of hits and misses.
    #[inline]
    pub fn has_more(&self) -> bool {
        !self.ran.is_empty() || !self.refused.is_empty() || !self.messages.is_empty()
    }

    pub(super) fn mark(&self) -> Mark {
        let Notes { refused, called, ran, read, messages, .. } = self;
        let lengths = [refused.len(), called.len(), ran.len(), read.len(), messages.len()];
        Mark { hits: self.hits, misses: self.misses, lengths }
    }

    /// Forgets what was noted since `mark`.
    #[inline]
    pub(super) fn rewind(&mut self, mark: Mark) {
        let [refused, called, ran, read, messages] = mark.lengths;
        self.hits = mark.hits;
        self.misses = mark.misses;
        self.refused.truncate(refused);
        self.called.truncate(called);
        self.ran.truncate(ran);
        self.read.truncate(read);
        self.messages.truncate(messages);
    }

    /// Counts a call by the script that began at `mark`.
    pub(super) fn count_call(&mut self, name: &'static str, mark: Mark) {
        match self.ran[mark.lengths[2]..].iter_mut().find(|(known, _)| known == name) {
            Some((_, calls)) => *calls += 1,
            None => self.ran.push((name.into(), 1)),
        }
    }
}

/// The state of [`Notes`] before a command that may be undone.
#[derive(Clone, Copy, Default)]
pub(super) struct Mark {
    hits: u64,
    misses: u64,
    lengths: [usize; 5],
}

/// A command of a script or of EXEC that the user has no right to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The name of the reason in ACL LOG.
    pub reason: String,
    /// The command, key or channel that was refused.
    pub object: Vec<u8>,
    /// True if a script has called the command.
    pub is_of_script: bool,
}

/// A command that a script has called.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Called {
    /// The database that the script had selected.
    pub database: Option<u8>,
    /// The words of the command.
    pub words: Vec<Vec<u8>>,
}

/// A message that a script has published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// True if the channel is a shard channel.
    pub is_shard: bool,
    /// The name of the channel.
    pub channel: Vec<u8>,
    /// The content of the message.
    pub payload: Vec<u8>,
}
