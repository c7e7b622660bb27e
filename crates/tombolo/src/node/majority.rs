//! The majority of the members, which at most one side of a split has.

use crate::node::Node;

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
        let absent = engine.membership().absent_majority(
            engine.tables(),
            engine.driver(),
            engine.links(),
            self.name(),
            &members,
        );
        absent.map(|absent| {
            format!(
                "no majority of the {} members: not linked or not synced with {}. If a member is \
                 gone for good, run `tombolo forget NAME`",
                members.len(),
                absent.join(", ")
            )
        })
    }
}
