//! The sites, and how far each lags behind this node.

use crate::clock::steady;
use crate::engine::Engine;
use std::collections::BTreeMap;
use std::time::Duration;
use tombolo_status::SiteStatus;

pub(super) fn site_statuses(engine: &Engine) -> Vec<SiteStatus> {
    let site_of = engine.membership().sites();
    let me = &engine.me().name;
    let Some(own) = site_of.get(me).filter(|own| !own.is_empty()) else { return Vec::new() };
    // For each site: its members, and the least lag among them.
    let mut sites = BTreeMap::from([(own, (vec![me.clone()], None::<u64>))]);
    let node = engine.driver().lock();
    for known in node.members().others().filter(|known| !known.member.left) {
        let id = &known.member.id;
        let Some(site) = site_of.get(&id.name) else { continue };
        let (members, least) = sites.entry(site).or_default();
        members.push(id.name.clone());
        let lag = (site != own).then(|| node.lag_of(id.incarnation(), steady()));
        *least = least.iter().copied().chain(lag).min();
    }
    drop(node);
    if sites.len() < 2 {
        return Vec::new();
    }
    let statuses = sites.into_iter().map(|(name, (mut members, least))| {
        members.sort();
        SiteStatus {
            name: name.clone(),
            nodes: members,
            lag: Duration::from_millis(least.unwrap_or(0)),
        }
    });
    statuses.collect()
}
