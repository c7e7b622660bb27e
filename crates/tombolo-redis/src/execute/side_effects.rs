//! What the client's node must do for a command, besides sending its reply.
//!
//! The executor may run on the leader, and its transaction may still be undone. So it must not send
//! messages or update statistics itself. For example, a script calls `PUBLISH` and then fails: no
//! subscriber may get that message. The executor collects such effects in [`SideEffects`], which
//! return to the client's node with the replies. That node performs them after the commit.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// The statistics, log entries and messages that result from executing some commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SideEffects {
    /// Number of keys that reading commands have found.
    pub hits: u64,
    /// Number of keys that reading commands have not found.
    pub misses: u64,
    /// The commands inside scripts and `EXEC` that ACL has denied, for `ACL LOG`.
    pub denials: Vec<AclDenial>,
    /// The commands that scripts have called, for `MONITOR`.
    pub monitored: Vec<MonitoredCommand>,
    /// How often scripts have called each command, for the statistics. Commands are identified by
    /// name, because their numbers may differ between releases. A name may occur once for each
    /// script.
    pub command_counts: Vec<(Cow<'static, str>, u64)>,
    /// The keys that scripts have read, if
    /// [`CallHeader::tracks_reads`](crate::CallHeader::tracks_reads) is set.
    pub read_keys: Vec<Vec<u8>>,
    /// The messages that scripts have published, and `keymiss` notifications. They are sent after
    /// the commit, so that a subscriber finds the script's writes.
    pub messages: Vec<PendingMessage>,
    /// If the first command is a blocking one that found no element: its position in the order of
    /// arrival among the blocked clients. The client's node keeps this rank in the command's ticket
    /// for later attempts.
    pub rank: Option<u64>,
}

impl SideEffects {
    /// Returns true if there are command counts, denials or messages.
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

    /// Discards the effects that were added since `mark`, because their command was undone.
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

    /// Counts one call of the command `name` by the script that began at `mark`.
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
    /// The lengths of `denials`, `monitored`, `command_counts`, `read_keys` and `messages`.
    lengths: [usize; 5],
}

/// A command inside a script or `EXEC` that the user lacks the permission for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclDenial {
    /// The reason as `ACL LOG` names it, such as `command` or `key`.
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
    /// The arguments of the command, beginning with its name.
    pub args: Vec<Vec<u8>>,
}

/// A pub/sub message that waits for the commit of its transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMessage {
    /// True if the channel is a shard channel.
    pub is_shard: bool,
    /// The name of the channel.
    pub channel: Vec<u8>,
    /// The content of the message.
    pub payload: Vec<u8>,
}
