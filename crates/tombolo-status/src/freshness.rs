//! Staleness of a node's copy of the data that other nodes write.

use crate::json;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::time::Duration;
use tombolo_core::some_of;

/// Upper bounds on how stale the local copy of a table, or of all tables, may be.
///
/// This node pings every peer over the connection that carries the data, and the peer queues its
/// reply behind its writes. So when the reply arrives, this node has everything that the peer wrote
/// before the ping. The age of that ping is therefore a bound on the age of the data.
///
/// Nodes ping more often while the application queries the freshness. In a healthy cluster, the
/// bound is then at most about 250 ms. After 10 s without a query, the next query can return up to
/// 1.3 s. In an idle cluster of more than nine nodes, the first query can return many seconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
pub struct Freshness {
    /// The bound for each other node, except nodes that have shut down cleanly.
    pub nodes: Vec<NodeFreshness>,
}

/// An upper bound on how stale this node's copy of another node's writes may be.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeFreshness {
    /// Name of the node.
    pub node: String,
    /// True if the node is connected, so that its writes arrive.
    pub reachable: bool,
    /// For how long this node may have missed writes of that node. `None` if this is unknown: a
    /// sync with the node is in progress, the table is paused, its merge is blocked, or this
    /// process has never been connected to the node.
    #[serde(rename = "age_ms", with = "json::maybe_millis")]
    pub age: Option<Duration>,
}

impl Freshness {
    /// Returns the largest bound among all nodes, connected or not, or `None` if it is unknown.
    pub fn age(&self) -> Option<Duration> {
        self.max_age(|_| true)
    }

    /// Returns the largest bound among the connected nodes, or `None` if it is unknown. This
    /// ignores writes on the other side of a network partition.
    pub fn reachable(&self) -> Option<Duration> {
        self.max_age(|peer| peer.reachable)
    }

    fn max_age(&self, is_included: impl Fn(&NodeFreshness) -> bool) -> Option<Duration> {
        let ages = self.nodes.iter().filter(|peer| is_included(peer)).map(|peer| peer.age);
        // If the age for any node is unknown, so is the maximum.
        ages.collect::<Option<Vec<_>>>().map(|ages| ages.into_iter().max().unwrap_or_default())
    }
}

impl Serialize for Freshness {
    /// Serializes the bound of each node, plus a summary text and the bound for the reachable
    /// nodes.
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let reachable = self.reachable().map(json::saturating_millis);
        let mut fields = to.serialize_struct("Freshness", 3)?;
        fields.serialize_field("summary", &self.to_string())?;
        fields.serialize_field("reachable_ms", &reachable)?;
        fields.serialize_field("nodes", &self.nodes)?;
        fields.end()
    }
}

impl fmt::Display for Freshness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reachable = self.nodes.iter().filter(|peer| peer.reachable);
        let mut parts = Vec::new();
        if reachable.clone().next().is_none() {
            parts.push("this node reaches no other node".to_owned());
        }
        if let Some(age) = reachable.clone().filter_map(|peer| peer.age).max() {
            parts.push(format!("the data from all reachable nodes is at most {} old", span(age)));
        }
        let unsynced = reachable.filter(|peer| peer.age.is_none());
        parts.extend(unsynced.map(|peer| format!("still syncing with {}", peer.node)));
        let unreachable = self.nodes.iter().filter(|peer| !peer.reachable);
        let describe = |peer: &NodeFreshness| match peer.age {
            Some(age) => format!("the data from {} is {} old", peer.node, span(age)),
            None => format!("no data from {} yet", peer.node),
        };
        let unreachable_texts: Vec<String> = unreachable.map(describe).collect();
        if !unreachable_texts.is_empty() {
            parts.push(some_of(&unreachable_texts));
        }
        f.write_str(&parts.join("; "))
    }
}

fn span(age: Duration) -> String {
    if age >= Duration::from_secs(1) {
        format!("{} s", age.as_secs())
    } else {
        format!("{} ms", age.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(node: &str, reachable: bool, age: Option<u64>) -> NodeFreshness {
        let age = age.map(Duration::from_millis);
        NodeFreshness { node: node.to_owned(), reachable, age }
    }

    #[test]
    fn freshness_reports_reachable_and_unreachable_nodes() {
        let nodes = vec![
            peer("n2", true, Some(40)),
            peer("n3", true, Some(12)),
            peer("n7", false, Some(12_300)),
        ];
        let freshness = Freshness { nodes };
        let text = "the data from all reachable nodes is at most 40 ms old; the data from n7 is 12 \
                    s old";
        assert_eq!(freshness.to_string(), text);
        assert_eq!(freshness.reachable(), Some(Duration::from_millis(40)));
        assert_eq!(freshness.age(), Some(Duration::from_millis(12_300)));
    }

    #[test]
    fn one_unknown_age_makes_the_maximum_unknown() {
        let nodes = vec![peer("n2", true, Some(40)), peer("n3", true, None)];
        let freshness = Freshness { nodes };
        assert_eq!(
            freshness.to_string(),
            "the data from all reachable nodes is at most 40 ms old; still syncing with n3"
        );
        assert_eq!(freshness.reachable(), None);
        assert_eq!(freshness.age(), None);
        assert_eq!(Freshness::default().age(), Some(Duration::ZERO), "alone it is never stale");
    }
}
