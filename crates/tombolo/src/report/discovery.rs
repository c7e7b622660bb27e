//! Status of discovery: the addresses that were found, and the result of dialling each.

use crate::engine::Engine;
use tombolo_status::{DiscoveredStatus, DiscoveryStatus, NodeStatus, Reach};

pub(crate) fn discovery_status(engine: &Engine, members: &[NodeStatus]) -> DiscoveryStatus {
    let found = engine.discovery().discovered();
    let backends = engine.discovery().backends();
    let is_linked = |name: &str| name == engine.me().name || engine.mesh().named(name).is_some();
    let reach = |address: &String| {
        let there = members.iter().find(|member| member.address == *address);
        let reach = match (there, engine.discovery().reach(address)) {
            // The member may have dialled this node, which then never dials the address itself.
            (Some(member), _) if is_linked(&member.name) => Reach::Node(member.name.clone()),
            // This node has not dialled the address, but peers know the member that advertises it.
            (Some(member), Reach::Unknown) => Reach::Node(member.name.clone()),
            (_, reach) => reach,
        };
        match reach {
            Reach::Node(name) if is_linked(&name) => Reach::Linked(name),
            reach => reach,
        }
    };
    let nodes = found.addresses.iter().flat_map(|address| {
        let resolved = engine.discovery().addresses_of(address);
        // An IP address, and a name that was not found, have one row without a resolved address.
        let itself = resolved.is_empty().then_some(None);
        let rows = resolved.into_iter().map(Some).chain(itself);
        rows.map(|resolved| {
            let reach = reach(resolved.as_ref().unwrap_or(address));
            DiscoveredStatus { address: address.clone(), resolved, reach }
        })
    });
    DiscoveryStatus {
        works: found.error.is_none(),
        nodes: nodes.collect(),
        addresses: found.addresses,
        expected: engine.membership().expected().named,
        error: found.error,
        backends,
    }
}
