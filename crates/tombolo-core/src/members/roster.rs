//! The roster that follows from the members.

use super::MembershipList;
use crate::roster::Roster;

impl MembershipList {
    /// Returns the roster of the cluster. Takes time in proportion to the former members.
    pub fn roster(&self) -> Roster {
        let mut may_run = self.awaited();
        let nodes = may_run.len() + 1;
        may_run.extend(self.former.forgotten());
        let has_forgotten = may_run.len() >= nodes;
        let known = 1 + self.others.len() + self.former.len();
        let count = |count: usize| u16::try_from(count).unwrap_or(u16::MAX);
        let accounted = count(if has_forgotten { nodes } else { known });
        Roster { may_run, nodes: count(nodes), accounted }
    }
}
