//! Messages in one line of text, for traces of the protocol.

use super::{AtomicMessage, JoinState, Message, SyncBody, SyncEnd, SyncPurpose};
use crate::id::TableId;
use alloc::string::String;
use core::fmt;

impl Message {
    /// The table that the message is about; none if it is about the nodes.
    pub fn table(&self) -> Option<TableId> {
        match self {
            Message::Declare { name, .. } => Some(TableId::of(name)),
            Message::Attach { table, .. }
            | Message::Ack { table, .. }
            | Message::Sync { table, .. }
            | Message::Report { table, .. }
            | Message::MergeBlocked { table, .. }
            | Message::Atomic { table, .. } => Some(*table),
            Message::Dropped(_)
            | Message::Join(_)
            | Message::Released
            | Message::Membership(_)
            | Message::ClockRequest { .. }
            | Message::ClockReply { .. } => None,
        }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::Declare { name, config, .. } => {
                write!(f, "declare {name}: {config}")
            }
            Message::Dropped(tables) => write!(f, "dropped {} tables", tables.len()),
            Message::Attach { seq, .. } => write!(f, "attach: my ops follow after {seq}"),
            Message::Ack { seq, .. } => write!(f, "acknowledge your ops up to {seq}"),
            Message::Sync { session, body, .. } => write!(f, "sync {session}: {body}"),
            Message::Report { seen, .. } => {
                write!(f, "report: `seen` moved for {} origins", seen.iter().count())
            }
            Message::MergeBlocked { nodes, lowest, .. } => {
                write!(f, "held apart by the island of {lowest}, {nodes} nodes")
            }
            Message::Atomic { body, .. } => write!(f, "atomic operations: {body}"),
            Message::Join(state) => f.write_str(match state {
                JoinState::Searching => "I look for a cluster",
                JoinState::Joining => "I am joining",
                JoinState::Joined => "I have joined",
            }),
            Message::Membership(nodes) => {
                let names: alloc::vec::Vec<String> =
                    nodes.iter().map(|node| alloc::format!("{}", node.id)).collect();
                write!(f, "members: {}", names.join(", "))
            }
            Message::Released => f.write_str("my requests do not need you any more"),
            Message::ClockRequest { .. } => f.write_str("which time does your wall clock show?"),
            Message::ClockReply { wall, .. } => write!(f, "my wall clock shows {} ms", wall.0),
        }
    }
}

impl fmt::Display for SyncBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SyncBody::Request(ask) => {
                let origins = ask.seen.iter().count();
                let purpose = match ask.purpose {
                    SyncPurpose::Merge => "join",
                    SyncPurpose::InitialSync { .. } => "fill a part of an empty table",
                    SyncPurpose::Preview => "preview",
                };
                write!(f, "request ({purpose}), `seen` names {origins} origins")
            }
            SyncBody::NeedOrigins { parts } => {
                write!(f, "name more origins, {} parts", parts.len())
            }
            SyncBody::Begin(begin) => write!(f, "begin, you lack {} records", begin.lacking),
            SyncBody::Chunk(chunk) => {
                let entries = chunk.entries();
                write!(f, "chunk of {} keys", chunk.keys.len())?;
                if !chunk.pages.is_empty() {
                    write!(f, " and {} pages", chunk.pages.len())?;
                }
                write!(f, " with {entries} records")
            }
            SyncBody::OutOfMemory { missing } => write!(f, "I lack {missing} bytes to merge"),
            SyncBody::Cancel => f.write_str("stop the response"),
            SyncBody::Offer => f.write_str("I have kept records that were reclaimed"),
            SyncBody::End(SyncEnd { live, pending_removals, .. }) => {
                let ahead: u64 = pending_removals.values().map(|dots| dots.len()).sum();
                write!(f, "done, live dots of {} origins, {ahead} removed ahead", live.len())
            }
        }
    }
}

impl fmt::Display for AtomicMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AtomicMessage::Ready => f.write_str("my copy is open"),
            AtomicMessage::Defer { defers: true } => f.write_str("I wait for our merge"),
            AtomicMessage::Defer { defers: false } => f.write_str("I no longer wait for our merge"),
            AtomicMessage::CaughtUp { .. } => f.write_str("my side has caught up"),
            AtomicMessage::Following(following) => match &following.route {
                Some(route) => {
                    let lease = if following.lease { "with" } else { "without" };
                    let links = route.path.len().saturating_sub(1);
                    write!(f, "I follow {} over {links} links, {lease} my lease", route.leader.name)
                }
                None => f.write_str("I follow nobody"),
            },
            AtomicMessage::Probe { .. } => f.write_str("do you execute requests?"),
            AtomicMessage::ProbeReply { serves: true, .. } => f.write_str("I execute requests"),
            AtomicMessage::ProbeReply { serves: false, .. } => f.write_str("I execute no requests"),
            AtomicMessage::Relayed { body, .. } => write!(f, "relayed: {body}"),
            AtomicMessage::Request(request) => write!(f, "request {}", request.id.number),
            AtomicMessage::Reply { id, attempt, .. } => {
                write!(f, "reply to request {}, attempt {attempt}", id.number)
            }
        }
    }
}
