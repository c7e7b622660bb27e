//! The setting that says which nodes share one master.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use tombolo_core::UnknownWord;

/// The group of nodes within which a majority is counted, and within which one master is chosen for
/// clients that want a single address.
///
/// The scope affects `Node::lacks_majority`, the HTTP routes `/ready?majority` and `/ready?master`,
/// and the replies to Sentinel commands. Use the same scope on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailoverScope {
    /// The cluster has one master. At most one side of a network partition keeps its clients.
    #[default]
    Cluster,
    /// Each site has its own master, and keeps its clients while it cannot reach the other sites.
    /// Two sites can then grant the same lock, unless the lock is in a strict table.
    Site,
}

impl fmt::Display for FailoverScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FailoverScope::Cluster => "cluster",
            FailoverScope::Site => "site",
        })
    }
}

impl FromStr for FailoverScope {
    type Err = UnknownWord;

    fn from_str(word: &str) -> Result<FailoverScope, UnknownWord> {
        match word {
            "cluster" => Ok(FailoverScope::Cluster),
            "site" => Ok(FailoverScope::Site),
            _ => Err(UnknownWord {
                word: word.to_owned(),
                what: "failover scope",
                known: "cluster or site".to_owned(),
            }),
        }
    }
}
