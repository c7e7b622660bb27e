//! Staleness of a node's copy of the data that other nodes write.

use crate::json;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::time::Duration;
use tombolo_core::some_of;

/// Upper bounds on the age of the local copy of a table, or of all tables.
///
/// This node pings every peer on the data connection, and the peer queues the answer behind its
/// ops. So when the answer arrives, everything that the peer wrote before the ping has arrived too.
/// The age of the ping therefore bounds the age of the data. In a healthy cluster the bound is at
/// most about 250 ms while the program queries it, and 1.3 s after 10 s without a query. In an idle
/// cluster of more than nine nodes, the very first query can find it at many seconds. As text it
/// reads like `every reachable member heard within 140 ms; n7 silent for 12 s`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
pub struct Freshness {
    /// Bound for every other member that has not said goodbye.
    pub nodes: Vec<NodeFreshness>,
}

/// Upper bound on the age of the data that this node has from one member.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeFreshness {
    /// Name of the member.
    pub node: String,
    /// True if the member is linked, so that its writes arrive.
    pub reachable: bool,
    /// Time for which this node may have missed writes of the member. `None` if that is unknown: a
    /// sync with it is in progress, the table is paused or held apart, or this process was never
    /// linked with it.
    #[serde(rename = "age_ms", with = "json::maybe_millis")]
    pub age: Option<Duration>,
}

impl Freshness {
    /// Greatest age of the copy with regard to all members, linked or not; `None` if unknown.
    pub fn age(&self) -> Option<Duration> {
        self.oldest(|_| true)
    }

    /// Greatest age of the copy with regard to linked members; `None` if unknown. In a network
    /// split the others may be writing, too.
    pub fn reachable(&self) -> Option<Duration> {
        self.oldest(|member| member.reachable)
    }

    fn oldest(&self, counts: impl Fn(&NodeFreshness) -> bool) -> Option<Duration> {
        let ages = self.nodes.iter().filter(|member| counts(member)).map(|member| member.age);
        // If any member's age is unknown, so is the maximum.
        ages.collect::<Option<Vec<_>>>().map(|ages| ages.into_iter().max().unwrap_or_default())
    }
}

impl Serialize for Freshness {
    /// Serializes the members' bounds, plus a summary text and the bound for linked members.
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let reachable = self.reachable().map(json::whole_millis);
        let mut fields = to.serialize_struct("Freshness", 3)?;
        fields.serialize_field("summary", &self.to_string())?;
        fields.serialize_field("reachable_ms", &reachable)?;
        fields.serialize_field("nodes", &self.nodes)?;
        fields.end()
    }
}

impl fmt::Display for Freshness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reachable = self.nodes.iter().filter(|member| member.reachable);
        let mut parts = Vec::new();
        if reachable.clone().next().is_none() {
            parts.push("no other member is reachable".to_owned());
        }
        if let Some(age) = reachable.clone().filter_map(|member| member.age).max() {
            parts.push(format!("every reachable member heard within {}", span(age)));
        }
        let unsynced = reachable.filter(|member| member.age.is_none());
        parts.extend(unsynced.map(|member| format!("{} is not yet synced with", member.node)));
        let unreachable = self.nodes.iter().filter(|member| !member.reachable);
        let describe = |member: &NodeFreshness| match member.age {
            Some(age) => format!("{} silent for {}", member.node, span(age)),
            None => format!("{} was never linked", member.node),
        };
        let silent: Vec<String> = unreachable.map(describe).collect();
        if !silent.is_empty() {
            parts.push(some_of(&silent));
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

    fn member(node: &str, reachable: bool, age: Option<u64>) -> NodeFreshness {
        let age = age.map(Duration::from_millis);
        NodeFreshness { node: node.to_owned(), reachable, age }
    }

    #[test]
    fn freshness_reports_reachable_and_silent_members() {
        let nodes = vec![
            member("n2", true, Some(40)),
            member("n3", true, Some(12)),
            member("n7", false, Some(12_300)),
        ];
        let freshness = Freshness { nodes };
        let text = "every reachable member heard within 40 ms; n7 silent for 12 s";
        assert_eq!(freshness.to_string(), text);
        assert_eq!(freshness.reachable(), Some(Duration::from_millis(40)));
        assert_eq!(freshness.age(), Some(Duration::from_millis(12_300)));
    }

    #[test]
    fn one_unknown_age_makes_the_whole_unknown() {
        let nodes = vec![member("n2", true, Some(40)), member("n3", true, None)];
        let freshness = Freshness { nodes };
        assert_eq!(
            freshness.to_string(),
            "every reachable member heard within 40 ms; n3 is not yet synced with"
        );
        assert_eq!(freshness.reachable(), None);
        assert_eq!(freshness.age(), None);
        assert_eq!(Freshness::default().age(), Some(Duration::ZERO), "alone it is never stale");
    }
}
