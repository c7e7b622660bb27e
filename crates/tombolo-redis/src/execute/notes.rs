//! The effects of commands on the client's node, besides their replies.

use serde::{Deserialize, Serialize};

/// The part of an execution that the client's node has to count, log or send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes {
    /// Number of keys that reading commands have found.
    pub hits: u64,
    /// Number of keys that reading commands have not found.
    pub misses: u64,
    /// Commands of scripts that the user has no right to, for ACL LOG.
    pub refused: Vec<Refusal>,
    /// Commands of scripts, for MONITOR.
    pub called: Vec<Called>,
    /// The name of each command that scripts have called, and the number of its calls. Nodes of
    /// different versions number their commands differently.
    pub ran: Vec<(String, u64)>,
    /// Messages of scripts. They are sent last, so that subscribers find the scripts' writes.
    pub messages: Vec<Message>,
}

impl Notes {
    /// Forgets everything, because the commands are executed again.
    #[inline]
    pub fn clear(&mut self) {
        self.hits = 0;
        self.misses = 0;
        self.refused.clear();
        self.called.clear();
        self.ran.clear();
        self.messages.clear();
    }

    pub(super) fn count_call(&mut self, name: &str) {
        match self.ran.iter_mut().find(|(known, _)| known == name) {
            Some((_, calls)) => *calls += 1,
            None => self.ran.push((name.to_owned(), 1)),
        }
    }
}

/// A command of a script that the user has no right to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The name of the reason in ACL LOG.
    pub reason: String,
    /// The command, key or channel that was refused.
    pub object: Vec<u8>,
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
