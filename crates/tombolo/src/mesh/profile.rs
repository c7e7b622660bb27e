//! The settings that a node tells its peers in the handshake.

use serde::{Deserialize, Serialize};
use tombolo_status::FailoverScope;

/// The content of the field `more` of a hello or a welcome.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Profile {
    /// See [`NodeBuilder::zone`](crate::NodeBuilder::zone).
    pub(crate) zone: Option<String>,
    /// See [`NodeBuilder::strict_numbers`](crate::NodeBuilder::strict_numbers).
    pub(crate) strict_numbers: Vec<u8>,
    /// True if the node has a data directory, and was built with strict tables.
    pub(crate) can_keep_log: bool,
    /// Hashes of the names of the resolvers that the node has for all tables.
    pub(crate) functions: Vec<u32>,
    /// True if the node has a data directory.
    pub(crate) has_data_dir: bool,
    /// True if the node has a discovery back-end, and may begin a cluster without
    /// [`expect`](crate::NodeBuilder::expect).
    pub(crate) lacks_expect: bool,
    /// See [`NodeBuilder::failover_scope`](crate::NodeBuilder::failover_scope).
    pub(crate) failover_scope: FailoverScope,
}

impl Profile {
    /// Returns true if the node counts its majority among the voters of the strict tables. Its
    /// settings make database 0 strict, so it is of no use on a side that lacks those voters.
    pub(crate) fn fails_over_with_voters(&self) -> bool {
        self.failover_scope == FailoverScope::Cluster && self.strict_numbers.contains(&0)
    }

    /// Returns the first part of the zone. All nodes without a zone have the empty one.
    pub(crate) fn site(&self) -> &str {
        self.zone.as_deref().and_then(|zone| zone.split('/').next()).unwrap_or_default()
    }

    /// Returns the number for the name of a function.
    pub(crate) fn number_of(function: &str) -> u32 {
        tombolo_core::TableId::of(function).0 as u32
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("a vector takes any size")
    }

    /// Skips the fields that a later release has added.
    pub(crate) fn decode(bytes: &[u8]) -> Profile {
        postcard::from_bytes(bytes).unwrap_or_default()
    }
}
