//! Status of the discovery of other nodes.

use crate::json;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;

/// State of the discovery of other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiscoveryStatus {
    /// True if every back-end answered its last request without an error.
    pub works: bool,
    /// Addresses that the back-ends have found.
    pub addresses: Vec<String>,
    /// Number of nodes that the settings name: `expect`, or else the addresses of `join`.
    pub expected: usize,
    /// Errors of the last requests, if any.
    pub error: Option<String>,
    /// Result of contacting each address.
    pub nodes: Vec<DiscoveredStatus>,
    /// State of each back-end.
    pub backends: Vec<BackendStatus>,
}

/// An address that discovery found, with the result of dialling it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiscoveredStatus {
    /// The address, `HOST:PORT`.
    pub address: String,
    /// If the host is a DNS name, one of the addresses that it resolves to. Each has its own entry.
    pub resolved: Option<String>,
    /// Result of dialling the address.
    #[serde(flatten)]
    pub reach: Reach,
}

impl DiscoveredStatus {
    /// Returns true if no Tombolo node is at the address: another program answers, or nothing does.
    pub fn is_without_tombolo(&self) -> bool {
        matches!(self.reach, Reach::NotTombolo(_) | Reach::Nobody(_))
    }
}

/// Result of dialling an address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "reach", content = "detail", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reach {
    /// The address was not dialled yet.
    #[serde(with = "json::empty")]
    Unknown,
    /// The address leads to the named node, which is linked. This node itself counts as linked.
    Linked(String),
    /// The address leads to the named node, which is not linked now.
    Node(String),
    /// A node is at the address, but one side refuses the link. Contains the reason.
    Refused(String),
    /// The program at the address does not speak Tombolo's protocol. Contains what it sent.
    NotTombolo(String),
    /// Nothing answers at the address. Contains the error of the operating system.
    Nobody(String),
}

/// State of a discovery back-end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackendStatus {
    /// Name of the back-end: `Discovery::name`.
    pub name: String,
    /// Phase of the back-end, which determines the interval between requests.
    pub phase: DiscoveryPhase,
    /// Time of the back-end's last answer.
    #[serde(default, with = "json::maybe_time")]
    pub answered: Option<SystemTime>,
    /// Start time of the running request, if there is one. While a request blocks, no other is
    /// made.
    #[serde(default, with = "json::maybe_time")]
    pub asked: Option<SystemTime>,
    /// Error of the back-end's last request, if that failed, panicked or hangs.
    pub error: Option<String>,
    /// Time of the first failure in the current series; `None` if the last request succeeded.
    #[serde(default, with = "json::maybe_time")]
    pub failing_since: Option<SystemTime>,
    /// Addresses in the back-end's last answer.
    pub addresses: Vec<String>,
}

/// Phase of a discovery back-end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiscoveryPhase {
    /// The back-end has found no other node's address yet, and is asked every second.
    StartUp,
    /// The back-end has found an address, and is asked every five seconds and whenever a node comes
    /// or goes.
    Regular,
    /// The last request failed. The back-end is asked again after a second; after panics, after 1,
    /// 2, 4 and at most 32 seconds.
    Retrying,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_of_dialling_is_two_fields_in_json() {
        let found = |reach| DiscoveredStatus { address: "a:1".to_owned(), resolved: None, reach };
        for (reach, word, detail) in [
            (Reach::Unknown, "unknown", ""),
            (Reach::Node("n2".to_owned()), "node", "n2"),
            (Reach::NotTombolo("HTTP".to_owned()), "not_tombolo", "HTTP"),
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
