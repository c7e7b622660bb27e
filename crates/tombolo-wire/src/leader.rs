//! The encoding of the messages between a table's leader and its followers.
//!
//! The core calls these *atomic messages*, because the leader executes the table's atomic
//! operations (rule "Requests to the leader"). They cover three things:
//!
//! - **Choosing a leader:** each node announces its *route*, the chain of links by which it reaches
//!   its leader. It also sends *probes* along that route, which ask whether the leader executes
//!   requests.
//! - **Requests and replies.** For example, node B forwards `INCR c` to the leader A as a request,
//!   and A replies with the result. If B has no link to A, the messages are wrapped in `Relayed`,
//!   with the path of nodes that pass them on.
//! - **Executed requests.** The op that A replicates for the `INCR` also names B's request and its
//!   reply. The chunks of a sync carry the same information. If A fails and B retries, the new
//!   leader knows that the request was already executed.

use crate::fields::{
    MIN_DOT_BYTES, read_dot, read_name, read_option, read_start, write_dot, write_names,
    write_node_id, write_option,
};
use crate::read::{DecodeProblem, DecodeResult, FieldReader};
use crate::write::{self, Tags};
use std::sync::Arc;
use tombolo_core::{
    AtomicMessage, ExecutedReply, ExecutedRequest, Following, Incarnation, LeaderPriority,
    MAX_REMEMBERED_PAYLOAD, NodeId, Refused, Reply, Request, RequestId, RequestRef, Route,
};

// Tags of the variants of `AtomicMessage`.
const READY: u8 = 1;
const FOLLOWING: u8 = 2;
const PROBE: u8 = 3;
const PROBE_REPLY: u8 = 4;
const RELAYED: u8 = 5;
const REQUEST: u8 = 6;
const REPLY: u8 = 7;
const DEFER: u8 = 8;
const CAUGHT_UP: u8 = 9;

// Tags of the variants of `Reply`.
const EXECUTED: u8 = 1;
const RETRY: u8 = 2;
const UNCERTAIN: u8 = 3;
const REFUSED: u8 = 4;

/// Shortest encoding of the note that a request was executed, as a sync carries it: the dot of the
/// write, the fields that such a note also has in an op, and the flag `old`.
const MIN_EXECUTED_REQUEST_BYTES: usize = MIN_DOT_BYTES + ExecutedRequestCodec::MIN_BYTES + 1;

const LEADER_PRIORITIES: Tags<LeaderPriority> =
    &[(1, LeaderPriority::Preferred), (2, LeaderPriority::Ordinary), (3, LeaderPriority::Leaving)];

pub(crate) fn write_atomic(out: &mut Vec<u8>, body: &AtomicMessage) {
    match body {
        AtomicMessage::Ready => out.push(READY),
        AtomicMessage::Defer { defers } => {
            out.push(DEFER);
            write::flag(out, *defers);
        }
        AtomicMessage::CaughtUp { wants_reply } => {
            out.push(CAUGHT_UP);
            write::flag(out, *wants_reply);
        }
        AtomicMessage::Following(following) => {
            out.push(FOLLOWING);
            write_following(out, following);
        }
        AtomicMessage::Probe { serial } => {
            out.push(PROBE);
            write::varint(out, *serial);
        }
        AtomicMessage::ProbeReply { serial, serves } => {
            out.push(PROBE_REPLY);
            write::varint(out, *serial);
            write::flag(out, *serves);
        }
        AtomicMessage::Relayed { path, serial, body } => {
            out.push(RELAYED);
            write_path(out, path);
            write::varint(out, *serial);
            write_atomic(out, body);
        }
        AtomicMessage::Request(request) => {
            out.push(REQUEST);
            write_request(out, request);
        }
        AtomicMessage::Reply { id, attempt, reply } => {
            out.push(REPLY);
            write_id(out, *id);
            write::varint(out, (*attempt).into());
            write_reply(out, reply);
        }
    }
}

pub(crate) fn read_atomic(reader: &mut FieldReader<'_>) -> DecodeResult<AtomicMessage> {
    reader.name_frame("atomic");
    match reader.u8("subtype")? {
        READY => Ok(AtomicMessage::Ready),
        DEFER => Ok(AtomicMessage::Defer { defers: reader.flag("defers")? }),
        CAUGHT_UP => Ok(AtomicMessage::CaughtUp { wants_reply: reader.flag("wants reply")? }),
        FOLLOWING => read_following(reader).map(AtomicMessage::Following),
        RELAYED => {
            let path = read_path(reader)?;
            let serial = reader.varint("route")?;
            let tag = reader.u8("subtype")?;
            Ok(AtomicMessage::Relayed { path, serial, body: read_relayable(reader, tag)?.into() })
        }
        tag => read_relayable(reader, tag),
    }
}

/// Reads one of the messages that other nodes may pass on between a follower and a leader that have
/// no link. The wrapper `Relayed` is not among them, so a peer cannot nest messages without limit.
fn read_relayable(reader: &mut FieldReader<'_>, tag: u8) -> DecodeResult<AtomicMessage> {
    match tag {
        PROBE => Ok(AtomicMessage::Probe { serial: reader.varint("route")? }),
        PROBE_REPLY => {
            let serial = reader.varint("route")?;
            Ok(AtomicMessage::ProbeReply { serial, serves: reader.flag("serves")? })
        }
        // Name the frame more precisely, so that an error mentions the request and not the entire
        // group of messages.
        REQUEST => read_request(reader.name_frame("request")).map(AtomicMessage::Request),
        REPLY => {
            reader.name_frame("reply");
            let id = read_id(reader)?;
            let attempt = reader.narrow_varint("attempt")?;
            Ok(AtomicMessage::Reply { id, attempt, reply: read_reply(reader)? })
        }
        other => Err(reader.unknown("subtype", other)),
    }
}

fn write_id(out: &mut Vec<u8>, id: RequestId) {
    write::u64(out, id.origin.0);
    write::varint(out, id.number);
}

fn read_id(reader: &mut FieldReader<'_>) -> DecodeResult<RequestId> {
    let origin = Incarnation(reader.u64("requester")?);
    Ok(RequestId { origin, number: reader.varint("number")? })
}

fn write_request(out: &mut Vec<u8>, request: &Request) {
    write_id(out, request.id);
    write::varint(out, request.floor);
    write::varint(out, request.attempt.into());
    write::flag(out, request.is_lookup_only);
    write::varint(out, request.after);
    write::bytes(out, &request.call);
    write_option(out, request.copies, write::u32);
    write::u32(out, request.ack_timeout);
}

fn read_request(reader: &mut FieldReader<'_>) -> DecodeResult<Request> {
    let id = read_id(reader)?;
    let floor = reader.varint("floor")?;
    let attempt = reader.narrow_varint("attempt")?;
    let is_lookup_only = reader.flag("lookup only")?;
    let after = reader.varint("after")?;
    let call = reader.bytes("call")?.into();
    let copies = read_option(reader, "copies", |reader| reader.u32("copies"))?;
    let ack_timeout = reader.u32("ack timeout")?;
    Ok(Request { id, floor, attempt, is_lookup_only, after, call, copies, ack_timeout })
}

fn write_reply(out: &mut Vec<u8>, reply: &Reply) {
    match reply {
        Reply::Executed(ExecutedReply { dot, read, payload, is_payload_lost, by, missing }) => {
            out.push(EXECUTED);
            write_option(out, *dot, write_dot);
            write_option(out, *read, write_dot);
            write_option(out, payload.as_deref(), write::bytes);
            write::flag(out, *is_payload_lost);
            write_names(out, by);
            write_names(out, missing);
        }
        Reply::Refused(refused) => out.extend([REFUSED, refused.number() as u8]),
        Reply::Retry => out.push(RETRY),
        Reply::Uncertain => out.push(UNCERTAIN),
    }
}

fn read_reply(reader: &mut FieldReader<'_>) -> DecodeResult<Reply> {
    match reader.u8("result")? {
        EXECUTED => Ok(Reply::Executed(ExecutedReply {
            dot: read_option(reader, "dot", |reader| read_dot(reader, "dot"))?,
            read: read_option(reader, "read", |reader| read_dot(reader, "read"))?,
            payload: read_option(reader, "reply payload", |reader| {
                reader.bytes("reply payload").map(Arc::from)
            })?,
            is_payload_lost: reader.flag("payload is lost")?,
            by: read_names(reader)?.into(),
            missing: read_names(reader)?,
        })),
        REFUSED => {
            let number = reader.u8("refusal")?;
            let refused = Refused::ALL.get(usize::from(number)).cloned();
            refused.map(Reply::Refused).ok_or_else(|| reader.unknown("refusal", number))
        }
        RETRY => Ok(Reply::Retry),
        UNCERTAIN => Ok(Reply::Uncertain),
        other => Err(reader.unknown("result", other)),
    }
}

fn read_names(reader: &mut FieldReader<'_>) -> DecodeResult<Vec<String>> {
    reader.list("names", 1, |reader| read_name(reader, "name"))
}

pub(crate) fn write_executed_requests(out: &mut Vec<u8>, requests: &[ExecutedRequest]) {
    write::list(out, requests, |out, request| {
        write_dot(out, request.dot);
        let ExecutedRequest { id, floor, is_payload_lost, .. } = *request;
        write_executed_request(
            out,
            &RequestRef { id, floor, payload: request.payload.as_deref(), is_payload_lost },
        );
        write::flag(out, request.old);
    });
}

pub(crate) fn read_executed_requests(
    reader: &mut FieldReader<'_>,
) -> DecodeResult<Vec<ExecutedRequest>> {
    reader.list("requests", MIN_EXECUTED_REQUEST_BYTES, |reader| {
        let dot = read_dot(reader, "dot")?;
        let RequestRef { id, floor, payload, is_payload_lost } = read_executed_request(reader)?;
        let payload = payload.map(Arc::from);
        let old = reader.flag("old")?;
        Ok(ExecutedRequest { id, floor, dot, payload, is_payload_lost, old })
    })
}

fn write_following(out: &mut Vec<u8>, following: &Following) {
    write_option(out, following.route.as_ref(), write_route);
    write::varint(out, following.serial);
    write::flag(out, following.lease);
}

fn read_following(reader: &mut FieldReader<'_>) -> DecodeResult<Following> {
    let route = read_option(reader, "route", read_route)?;
    let serial = reader.varint("route")?;
    Ok(Following { route, serial, lease: reader.flag("lease")? })
}

fn write_route(out: &mut Vec<u8>, route: &Route) {
    write_node_id(out, &route.leader);
    write::tag(out, LEADER_PRIORITIES, &route.priority);
    write::varint(out, route.term);
    write_path(out, &route.path);
    write::u32(out, route.cost);
}

fn read_route(reader: &mut FieldReader<'_>) -> DecodeResult<Route> {
    let name = read_name(reader, "leader's name")?;
    let leader = NodeId { name, started: read_start(reader, "leader's start")? };
    let priority = reader.tag("leader priority", LEADER_PRIORITIES)?;
    let term = reader.varint("term")?;
    let path = read_path(reader)?;
    Ok(Route { leader, priority, term, path, cost: reader.u32("cost")? })
}

fn write_path(out: &mut Vec<u8>, path: &[Incarnation]) {
    write::list(out, path, |out, node| write::u64(out, node.0));
}

fn read_path(reader: &mut FieldReader<'_>) -> DecodeResult<Vec<Incarnation>> {
    reader.list("path", size_of::<u64>(), |reader| reader.u64("path").map(Incarnation))
}

/// The constants for encoding an *executed request*: the id of a forwarded request, with the result
/// that the leader has replied (the *reply payload*). Ops and the chunks of a sync carry this, so
/// that any later leader can answer a retry without executing the request again.
pub(crate) struct ExecutedRequestCodec;

impl ExecutedRequestCodec {
    /// Length of the fixed-size fields: the request id, the floor (the lowest request number that
    /// the requester may still wait for), and the length of the payload.
    const MIN_BYTES: usize = 26;
    /// A reserved value of the length field, which says that the request has no result.
    const NO_PAYLOAD: u16 = u16::MAX;
    /// A reserved value of the length field, which says that the request had a result, but that the
    /// result was too large to be remembered.
    const LOST: u16 = u16::MAX - 1;
}

/// Appends the id and the result of the forwarded request that a write has executed. Every node
/// remembers them, so that a retry is not executed twice (rule "At most once").
pub(crate) fn write_executed_request(out: &mut Vec<u8>, request: &RequestRef<'_>) {
    let length = match request.payload {
        // The two largest values of a `u16` are free for these special meanings, because a
        // remembered payload is far shorter than 64 KiB.
        _ if request.is_payload_lost => ExecutedRequestCodec::LOST,
        None => ExecutedRequestCodec::NO_PAYLOAD,
        Some(payload) => payload.len() as u16,
    };
    out.extend_from_slice(&request.id.origin.0.to_le_bytes());
    out.extend_from_slice(&request.id.number.to_le_bytes());
    out.extend_from_slice(&request.floor.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(request.payload.unwrap_or_default());
}

/// Reads the id and the result of the forwarded request that a write has executed.
pub(crate) fn read_executed_request<'a>(
    reader: &mut FieldReader<'a>,
) -> DecodeResult<RequestRef<'a>> {
    let origin = Incarnation(reader.u64("requester")?);
    let id = RequestId { origin, number: reader.u64("number")? };
    let floor = reader.u64("floor")?;
    let length = reader.u16("reply payload")?;
    let (payload, is_payload_lost) = match length {
        ExecutedRequestCodec::NO_PAYLOAD => (None, false),
        ExecutedRequestCodec::LOST => (None, true),
        length if usize::from(length) > MAX_REMEMBERED_PAYLOAD => {
            let length = length.into();
            let limit = MAX_REMEMBERED_PAYLOAD;
            return Err(reader.error("reply payload", DecodeProblem::Length { length, limit }));
        }
        length => (Some(reader.take("reply payload", length.into())?), false),
    };
    Ok(RequestRef { id, floor, payload, is_payload_lost })
}
