//! The majority of the members, which at most one side of a split has.

use crate::engine::freshness;
use crate::node::Node;
use std::sync::atomic::Ordering::Relaxed;

impl Node {
    /// Returns `None` if this node is linked with a majority of the [members](Node::members), and
    /// otherwise the reason, as readable text. The node serves its tables either way.
    ///
    /// A majority is more than half of the members, this node included. Exactly half is a majority
    /// if it has the member with the lowest name. A killed member counts until it is forgotten.
    ///
    /// Once a call has found no majority, only peers count with which all tables are synced. So a
    /// node that returns from a split first gets the writes that it has missed.
    pub fn lacks_majority(&self) -> Option<String> {
        let engine = self.engine();
        let members = self.members();
        let was_cut_off = engine.was_cut_off.load(Relaxed);
        let mut present: Vec<String> = if was_cut_off {
            let peers = freshness::watched(engine, freshness::synced(engine).iter()).members;
            let synced = peers.into_iter().filter(|peer| peer.reachable && peer.age.is_some());
            synced.map(|peer| peer.node).collect()
        } else {
            engine.mesh.links().iter().map(|link| link.peer.name.clone()).collect()
        };
        present.push(self.name().to_owned());
        let absent: Vec<&str> =
            members.iter().filter(|name| !present.contains(name)).map(String::as_str).collect();
        let is_minority = 2 * absent.len() > members.len()
            || 2 * absent.len() == members.len() && absent[0] == members[0];
        engine.was_cut_off.store(is_minority, Relaxed);
        is_minority.then(|| {
            format!(
                "no majority of the {} members: not linked or not synced with {}. If a member is \
                 gone for good, run `tombolo forget NAME`",
                members.len(),
                absent.join(", ")
            )
        })
    }
}
