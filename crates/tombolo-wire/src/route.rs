//! Encoding of the routes to a leader.

use crate::parts::{read_name, read_option, read_start, write_node_id, write_option};
use crate::read::{DecodeResult, FieldReader};
use crate::write::{self, Tags};
use tombolo_core::{Following, Incarnation, NodeId, Route, Standing};

const LEADER_PRIORITIES: Tags<Standing> =
    &[(1, Standing::Preferred), (2, Standing::Ordinary), (3, Standing::Leaving)];

pub(crate) fn write_following(out: &mut Vec<u8>, following: &Following) {
    write_option(out, following.route.as_ref(), write_route);
    write::varint(out, following.serial);
    write::flag(out, following.lease);
}

pub(crate) fn read_following(reader: &mut FieldReader<'_>) -> DecodeResult<Following> {
    let route = read_option(reader, "route", read_route)?;
    let serial = reader.varint("route")?;
    Ok(Following { route, serial, lease: reader.flag("lease")? })
}

fn write_route(out: &mut Vec<u8>, route: &Route) {
    write_node_id(out, &route.leader);
    write::tag(out, LEADER_PRIORITIES, &route.standing);
    write::varint(out, route.term);
    write_path(out, &route.path);
    write::u32(out, route.cost);
}

fn read_route(reader: &mut FieldReader<'_>) -> DecodeResult<Route> {
    let name = read_name(reader, "leader's name")?;
    let leader = NodeId { name, started: read_start(reader, "leader's start")? };
    let standing = reader.tag("standing", LEADER_PRIORITIES)?;
    let term = reader.varint("term")?;
    let path = read_path(reader)?;
    Ok(Route { leader, standing, term, path, cost: reader.u32("cost")? })
}

pub(crate) fn write_path(out: &mut Vec<u8>, path: &[Incarnation]) {
    write::list(out, path, |out, node| write::u64(out, node.0));
}

pub(crate) fn read_path(reader: &mut FieldReader<'_>) -> DecodeResult<Vec<Incarnation>> {
    reader.list("path", size_of::<u64>(), |reader| reader.u64("path").map(Incarnation))
}
