//! Status of the discovery of other nodes.

use super::json;
use serde::{Deserialize, Serialize};

/// State of the discovery of other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiscoveryStatus {
    /// True if every back-end answered its last request without an error.
    pub works: bool,
    /// Addresses found.
    pub addresses: Vec<String>,
    /// Errors of the last requests, if any.
    pub error: Option<String>,
    /// Result of contacting each address.
    pub nodes: Vec<DiscoveredStatus>,
    /// State of each back-end.
    pub backends: Vec<BackendStatus>,
}

/// An address that discovery found, and what is there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiscoveredStatus {
    /// The address, `HOST:PORT`.
    pub address: String,
    /// If the host is a name: one of the addresses that it stands for. Each has its own entry.
    pub resolved: Option<String>,
    /// Result of dialling the address.
    #[serde(flatten)]
    pub reach: Reach,
}

impl DiscoveredStatus {
    /// Returns true if no node of Tombolo is there: another program answers, or nobody does.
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
    /// A linked node of this name. This node itself counts as linked.
    Linked(String),
    /// A node of this name that is not linked now.
    Node(String),
    /// A node that refuses the link or is refused, with the reason.
    Refused(String),
    /// A program that does not speak Tombolo's protocol, with what it sent instead.
    NotTombolo(String),
    /// Nobody answers; the text is the error of the operating system.
    Nobody(String),
}

/// State of a discovery back-end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackendStatus {
    /// Name of the back-end: [`Discovery::name`](tombolo_discovery::Discovery::name).
    pub name: String,
    /// Phase of its work, which sets the interval of requests.
    pub phase: DiscoveryPhase,
    /// Time of its last answer, in milliseconds since the Unix epoch.
    pub answered: Option<u64>,
    /// Start time of the running request, if there is one. While a request blocks, no other is
    /// made.
    pub asked: Option<u64>,
    /// Error of its last request: it failed, panicked or does not answer.
    pub error: Option<String>,
    /// Time since which its requests fail, if the last one did.
    pub failing_since: Option<u64>,
    /// Addresses in its last answer.
    pub addresses: Vec<String>,
}

impl BackendStatus {
    /// Notes the error of a request. The first one of several stays the beginning.
    pub(crate) fn fail(&mut self, error: String, now: u64) {
        self.error = Some(error);
        self.failing_since.get_or_insert(now);
    }

    /// Notes a request without an error.
    pub(crate) fn recover(&mut self) {
        self.error = None;
        self.failing_since = None;
    }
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
    /// The back-end failed the last time. It is asked again after a second; after panics, after 1,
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
