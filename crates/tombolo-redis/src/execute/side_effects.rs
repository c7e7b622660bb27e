//! The effects of commands on the client's node, besides their replies.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// The part of an execution that the client's node has to count, log or send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SideEffects {
    /// Number of keys that reading commands have found.
    pub hits: u64,
    /// Number of keys that reading commands have not found.
    pub misses: u64,
    /// Commands of scripts and of EXEC that the user has no right to, for ACL LOG.
    pub denials: Vec<AclDenial>,
    /// Commands of scripts, for MONITOR.
    pub monitored: Vec<MonitoredCommand>,
    /// The commands that scripts have called, by name, each with a number of calls. Nodes of
    /// different versions number their commands differently.
    pub command_counts: Vec<(Cow<'static, str>, u64)>,
    /// Keys that scripts have read, if the header asks for them.
    pub read_keys: Vec<Vec<u8>>,
    /// Messages of scripts, and of `keymiss`. They are sent last, so that subscribers find the
    /// writes before them.
    pub messages: Vec<PendingMessage>,
    /// The rank with which the first command waits, if it has a ticket and has found nothing.
    pub rank: Option<u64>,
}

impl SideEffects {
    /// Returns true if there is more than the numbers of hits and misses.
    #[inline]
    pub fn has_more(&self) -> bool {
        !self.command_counts.is_empty() || !self.denials.is_empty() || !self.messages.is_empty()
    }

    pub(super) fn mark(&self) -> SideEffectsMark {
        let SideEffects { denials, monitored, command_counts, read_keys, messages, .. } = self;
        let lengths =
            [denials.len(), monitored.len(), command_counts.len(), read_keys.len(), messages.len()];
        SideEffectsMark { hits: self.hits, misses: self.misses, lengths }
    }

    /// Forgets what was noted since `mark`.
    #[inline]
    pub(super) fn rewind(&mut self, mark: SideEffectsMark) {
        let [denials, monitored, command_counts, read_keys, messages] = mark.lengths;
        self.hits = mark.hits;
        self.misses = mark.misses;
        self.denials.truncate(denials);
        self.monitored.truncate(monitored);
        self.command_counts.truncate(command_counts);
        self.read_keys.truncate(read_keys);
        self.messages.truncate(messages);
    }

    /// Counts a call by the script that began at `mark`.
    pub(super) fn count_call(&mut self, name: &'static str, mark: SideEffectsMark) {
        match self.command_counts[mark.lengths[2]..].iter_mut().find(|(known, _)| known == name) {
            Some((_, calls)) => *calls += 1,
            None => self.command_counts.push((name.into(), 1)),
        }
    }
}

/// The state of [`SideEffects`] before a command that may be undone.
#[derive(Clone, Copy, Default)]
pub(super) struct SideEffectsMark {
    hits: u64,
    misses: u64,
    lengths: [usize; 5],
}

/// A command of a script or of EXEC that the user has no right to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclDenial {
    /// The name of the reason in ACL LOG.
    pub reason: String,
    /// The command, key or channel that was refused.
    pub object: Vec<u8>,
    /// True if a script has called the command.
    pub is_of_script: bool,
}

/// A command that a script has called.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonitoredCommand {
    /// The database that the script had selected.
    pub database: Option<u8>,
    /// The words of the command.
    pub args: Vec<Vec<u8>>,
}

/// A message that a script has published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMessage {
    /// True if the channel is a shard channel.
    pub is_shard: bool,
    /// The name of the channel.
    pub channel: Vec<u8>,
    /// The content of the message.
    pub payload: Vec<u8>,
}
