//! The status of discovery: the addresses that each backend has found, and the result of connecting
//! to each address.

use crate::json;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;

/// State of the discovery of other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiscoveryStatus {
    /// True if the last request to every backend succeeded.
    pub works: bool,
    /// Addresses that the backends have found.
    pub addresses: Vec<String>,
    /// The number of nodes that the settings lead this node to expect: the value of `expect`, or
    /// else the number of `join` addresses.
    pub expected: usize,
    /// Errors of the last requests, if any.
    pub error: Option<String>,
    /// Result of contacting each address.
    pub nodes: Vec<DiscoveredStatus>,
    /// State of each backend.
    pub backends: Vec<BackendStatus>,
}

/// An address that discovery found, with the result of connecting to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiscoveredStatus {
    /// The address, `HOST:PORT`.
    pub address: String,
    /// If the host is a DNS name, one of the addresses that it resolves to. Each has its own entry.
    pub resolved: Option<String>,
    /// The result of connecting to a discovered address.
    #[serde(flatten)]
    pub reach: Reachability,
}

default!(DiscoveredStatus {
    reach: Reachability::Unknown;
    address, resolved
});

impl DiscoveredStatus {
    /// Returns true if no Tombolo node is at the address: another program answers, or nothing does.
    pub fn is_without_tombolo(&self) -> bool {
        matches!(self.reach, Reachability::NotTombolo(_) | Reachability::Nobody(_))
    }
}

/// The result of connecting to a discovered address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "reach", content = "detail", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reachability {
    /// No connection has been attempted yet.
    #[serde(with = "json::empty")]
    Unknown,
    /// The named node is at this address, and is connected. This node itself counts as connected.
    Linked(String),
    /// The named node is at this address, but is not connected now.
    Node(String),
    /// A node is at this address, but one of the two nodes rejects the connection. Contains the
    /// reason.
    Refused(String),
    /// The program at the address does not speak Tombolo's protocol. Contains what it sent.
    NotTombolo(String),
    /// Nothing answers at the address. Contains the error of the operating system.
    Nobody(String),
}

/// State of a discovery backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackendStatus {
    /// Name of the backend: `Discovery::name`.
    pub name: String,
    /// Phase of the backend, which determines the interval between requests.
    pub phase: DiscoveryPhase,
    /// The time of the backend's last reply.
    #[serde(default, with = "json::maybe_time")]
    pub answered: Option<SystemTime>,
    /// Start time of the running request, if there is one. While a request blocks, no other is
    /// made.
    #[serde(default, with = "json::maybe_time")]
    pub asked: Option<SystemTime>,
    /// Error of the backend's last request, if that failed, panicked or hangs.
    pub error: Option<String>,
    /// Time of the first failure in the current series; `None` if the last request succeeded.
    #[serde(default, with = "json::maybe_time")]
    pub failing_since: Option<SystemTime>,
    /// The addresses in the backend's last reply.
    pub addresses: Vec<String>,
}

default!(BackendStatus {
    phase: DiscoveryPhase::StartUp;
    name, answered, asked, error, failing_since, addresses
});

/// Phase of a discovery backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiscoveryPhase {
    /// The backend has not found another node's address yet, and is polled every second.
    StartUp,
    /// The backend has found an address. It is polled every five seconds, and whenever a node goes
    /// up or down.
    Regular,
    /// The last request failed. It is retried after one second. After a panic, the delay doubles
    /// from 1 s up to 32 s.
    Retrying,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_of_dialling_is_two_fields_in_json() {
        let found = |reach| DiscoveredStatus { address: "a:1".to_owned(), resolved: None, reach };
        for (reach, word, detail) in [
            (Reachability::Unknown, "unknown", ""),
            (Reachability::Node("n2".to_owned()), "node", "n2"),
            (Reachability::NotTombolo("HTTP".to_owned()), "not_tombolo", "HTTP"),
        ] {
            let found = found(reach);
            let json = serde_json::to_value(&found).unwrap();
            let expected = serde_json::json!({
                "address": "a:1", "resolved": null, "reach": word, "detail": detail
            });
            assert_eq!(json, expected);
            assert_eq!(serde_json::from_value::<DiscoveredStatus>(json).unwrap(), found);
        }
    }
}
