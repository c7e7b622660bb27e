//! The types that `openraft` is instantiated with.

use crate::runtime::PlatformRuntime;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The id of a node in the group. It belongs to the node's log: a node that loses its log gets a
/// new seat, so that it cannot vote as if it remembered.
pub(crate) type MemberId = u64;

/// The content of an entry, which only the host understands.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Command(pub(crate) Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    pub(crate) TypeConfig: D = Command, R = (), NodeId = MemberId, Node = String, AsyncRuntime = PlatformRuntime
);

pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;
