//! The one answer to whether a node serves, which at most one side of a split gives: in the
//! cluster, or in each site.

use crate::node::Node;

impl Node {
    /// Returns `None` if this node has a majority, and otherwise the reason, as readable text. The
    /// node serves the tables that merge either way.
    ///
    /// In a cluster with a [zonal](crate::Consistency::Zonal) table, only the members of this
    /// node's site count. So a site that is cut off serves, although its strict tables refuse.
    ///
    /// In any other cluster with strict tables, a node has a majority while it serves them. That
    /// outlasts the election of a leader.
    ///
    /// Otherwise it must be linked with more than half of the [members](Node::members), itself
    /// included. Exactly half is a majority if it has the member with the lowest name. Members that
    /// are known to have ended do not count. Silent ones count until they are forgotten.
    ///
    /// Once a call has found no majority, only peers count with which all tables are synced. So a
    /// node that returns from a split first gets the writes that it has missed.
    pub fn lacks_majority(&self) -> Option<String> {
        let engine = self.engine();
        let site = self.site_members();
        let has_voters = site.is_none() && self.handle.strict.has_tables();
        if let Some(why) = self.handle.strict.outage().filter(|_| has_voters) {
            engine.membership().note_cut_off();
            return Some(format!("the strict tables are not served: {why}"));
        }
        let mut members = vec![self.name().to_owned()];
        {
            let node = engine.driver().lock_for(None);
            let others = node.members().others().map(|known| &known.member.id);
            let liveness = node.liveness();
            // The voters decide which side serves, also if the other has more members.
            let counted = others.filter(|id| {
                if has_voters { liveness.is_linked(id) } else { !liveness.has_surely_ended(id) }
            });
            members.extend(counted.map(|id| id.name.clone()));
        }
        members.retain(|name| site.as_ref().is_none_or(|site| site.contains(name)));
        members.sort();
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

    /// Returns the names of the members in this node's site, itself included, as far as it has met
    /// them. `None` unless the cluster has a zonal table and several sites.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn site_members(&self) -> Option<Vec<String>> {
        let engine = self.engine();
        let sites = engine.membership().sites();
        let own = sites.get(self.name())?;
        let near = sites.iter().filter(|(_, site)| *site == own).map(|(name, _)| name.clone());
        let near: Vec<String> = near.collect();
        // A node that has joined during a cut does not know the site of the absent members.
        let node = engine.driver().lock_for(None);
        let is_far = |name| sites.get(name).map_or(!own.is_empty(), |site| site != own);
        let has_others = node.members().others().any(|known| is_far(&known.member.id.name));
        (has_others && node.has_zonal_tables()).then_some(near)
    }
}
