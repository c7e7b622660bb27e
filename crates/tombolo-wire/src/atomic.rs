//! Encoding of atomic operations: leases, requests and replies.

use crate::error::Problem;
use crate::frame::MAX_RECORD;
use crate::op::{Answered, read_answered, write_answered};
use crate::parts::{LEAST_DOT, read_dot, read_name, read_option, write_dot, write_option};
use crate::read::{Read, Reader};
use crate::route::{read_following, read_path, write_following, write_path};
use crate::write;
use std::sync::Arc;
use tombolo_core::{
    AtomicMessage, Done, Edit, Expect, Expiry, FLOAT, Handover, INTEGER, Incarnation, KeyOperation,
    Millis, Operation, Refused, Remembered, Reply, Request, RequestId, RequestRef,
};

// Tags of the atomic messages.
const READY: u8 = 1;
const FOLLOWING: u8 = 2;
const PROBE: u8 = 3;
const ECHO: u8 = 4;
const RELAYED: u8 = 5;
const REQUEST: u8 = 6;
const REPLY: u8 = 7;
const CALL: u8 = 8;

// Tags of a request's handover.
const FIRST_LEADER: u8 = 0;
const REPEAT: u8 = 1;
const RECALL: u8 = 2;

// Tags of a request's conditions.
const ANYTHING: u8 = 1;
const ABSENT: u8 = 2;
const PRESENT: u8 = 3;
const VALUE: u8 = 4;

// Tags of a request's edits.
const PUT: u8 = 1;
const DELETE: u8 = 2;
const APPEND: u8 = 3;
const ADD: u8 = 4;
const ADD_FLOAT: u8 = 5;

// Tags for the expiry of a written value.
const DEFAULT: u8 = 1;
const KEEP: u8 = 2;
const AT: u8 = 3;

// Tags of the replies.
const DONE: u8 = 1;
const UNMET: u8 = 2;
const NOT_AN_INTEGER: u8 = 3;
const NOT_A_FLOAT: u8 = 4;
const OUT_OF_RANGE: u8 = 5;
const TOO_LARGE: u8 = 6;
const AGAIN: u8 = 8;
const UNCERTAIN: u8 = 9;
const NO_PROCEDURE: u8 = 10;
const PANICKED: u8 = 11;
const CONTENDED: u8 = 12;
const CHANGED: u8 = 31;
const MEMORY: u8 = 13;

/// Shortest encoding of a remembered request: a dot, the request fields of an op, and a flag.
const LEAST_REMEMBERED: usize = LEAST_DOT + Answered::LEAST + 1;

pub(crate) fn write_atomic(out: &mut Vec<u8>, body: &AtomicMessage) {
    match body {
        AtomicMessage::Ready => out.push(READY),
        AtomicMessage::Following(following) => {
            out.push(FOLLOWING);
            write_following(out, following);
        }
        AtomicMessage::Probe { serial } => {
            out.push(PROBE);
            write::varint(out, *serial);
        }
        AtomicMessage::Echo { serial, serves } => {
            out.push(ECHO);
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
            out.push(match request.operation {
                Operation::Key(_) => REQUEST,
                Operation::Call(_) => CALL,
            });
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

pub(crate) fn read_atomic(reader: &mut Reader<'_>) -> Read<AtomicMessage> {
    reader.rename("serial");
    match reader.u8("what")? {
        READY => Ok(AtomicMessage::Ready),
        FOLLOWING => read_following(reader).map(AtomicMessage::Following),
        RELAYED => {
            let path = read_path(reader)?;
            let serial = reader.varint("route")?;
            let what = reader.u8("what")?;
            Ok(AtomicMessage::Relayed { path, serial, body: read_relayable(reader, what)?.into() })
        }
        what => read_relayable(reader, what),
    }
}

/// Reads one of the messages that peers may pass on.
fn read_relayable(reader: &mut Reader<'_>, what: u8) -> Read<AtomicMessage> {
    match what {
        PROBE => Ok(AtomicMessage::Probe { serial: reader.varint("route")? }),
        ECHO => {
            let serial = reader.varint("route")?;
            Ok(AtomicMessage::Echo { serial, serves: reader.flag("serves")? })
        }
        // Rename the reader, so that errors name the request instead of the whole group of
        // messages.
        REQUEST => {
            reader.rename("request");
            read_request(reader, read_key_operation).map(AtomicMessage::Request)
        }
        CALL => {
            reader.rename("call");
            let argument =
                |reader: &mut Reader<'_>| Ok(Operation::Call(reader.bytes("argument")?.into()));
            read_request(reader, argument).map(AtomicMessage::Request)
        }
        REPLY => {
            reader.rename("reply");
            let id = read_id(reader)?;
            let attempt = read_attempt(reader)?;
            Ok(AtomicMessage::Reply { id, attempt, reply: read_reply(reader)? })
        }
        other => Err(reader.error("what", Problem::Unknown(other.into()))),
    }
}

fn write_id(out: &mut Vec<u8>, id: RequestId) {
    write::u64(out, id.origin.0);
    write::varint(out, id.number);
}

fn read_id(reader: &mut Reader<'_>) -> Read<RequestId> {
    let origin = Incarnation(reader.u64("asker")?);
    Ok(RequestId { origin, number: reader.varint("number")? })
}

fn read_attempt(reader: &mut Reader<'_>) -> Read<u32> {
    let attempt = reader.varint("attempt")?;
    u32::try_from(attempt).map_err(|_| reader.error("attempt", Problem::Unknown(attempt)))
}

fn write_request(out: &mut Vec<u8>, request: &Request) {
    write_id(out, request.id);
    write::varint(out, request.floor);
    write::varint(out, request.attempt.into());
    match request.handover {
        Handover::None => out.push(FIRST_LEADER),
        Handover::Repeat(ended) => {
            out.push(REPEAT);
            write::u64(out, ended.0);
        }
        Handover::Recall => out.push(RECALL),
    }
    write::varint(out, request.after);
    match &request.operation {
        Operation::Key(operation) => write_key_operation(out, operation),
        Operation::Call(argument) => write::bytes(out, argument),
    }
    write_option(out, request.copies, write::u32);
    write::u32(out, request.patience);
}

fn read_request(
    reader: &mut Reader<'_>,
    read_operation: impl FnOnce(&mut Reader<'_>) -> Read<Operation>,
) -> Read<Request> {
    let id = read_id(reader)?;
    let floor = reader.varint("floor")?;
    let attempt = read_attempt(reader)?;
    let handover = match reader.u8("handover")? {
        FIRST_LEADER => Handover::None,
        REPEAT => Handover::Repeat(Incarnation(reader.u64("earlier leader")?)),
        RECALL => Handover::Recall,
        other => return Err(reader.error("handover", Problem::Unknown(other.into()))),
    };
    let after = reader.varint("after")?;
    let operation = read_operation(reader)?;
    let copies = read_option(reader, "copies", |reader| reader.u32("copies"))?;
    let patience = reader.u32("patience")?;
    Ok(Request { id, floor, attempt, handover, after, operation, copies, patience })
}

fn write_key_operation(out: &mut Vec<u8>, operation: &KeyOperation) {
    write::bytes(out, &operation.key);
    match &operation.expect {
        Expect::Anything => out.push(ANYTHING),
        Expect::Absent => out.push(ABSENT),
        Expect::Present => out.push(PRESENT),
        Expect::Value(value) => {
            out.push(VALUE);
            write::bytes(out, value);
        }
    }
    match &operation.edit {
        Edit::Put { value, expiry } => {
            out.push(PUT);
            write::bytes(out, value);
            match expiry {
                Expiry::Default => out.push(DEFAULT),
                Expiry::Keep => out.push(KEEP),
                Expiry::At(at) => {
                    out.push(AT);
                    write::varint(out, at.0);
                }
            }
        }
        Edit::Delete => out.push(DELETE),
        Edit::Append(bytes) => {
            out.push(APPEND);
            write::bytes(out, bytes);
        }
        // Fixed width, because a negative number would take ten bytes as a varint.
        Edit::Add(by) => {
            out.push(ADD);
            write::u64(out, *by as u64);
        }
        Edit::AddFloat(by) => {
            out.push(ADD_FLOAT);
            write::u64(out, by.to_bits());
        }
    }
    write::flag(out, operation.tell_previous);
}

fn read_key_operation(reader: &mut Reader<'_>) -> Read<Operation> {
    let key: Box<[u8]> = reader.bytes("key")?.into();
    let expect = match reader.u8("condition")? {
        ANYTHING => Expect::Anything,
        ABSENT => Expect::Absent,
        PRESENT => Expect::Present,
        VALUE => Expect::Value(reader.bytes("expected value")?.into()),
        other => return Err(reader.error("condition", Problem::Unknown(other.into()))),
    };
    let edit = match reader.u8("edit")? {
        PUT => {
            let value: Box<[u8]> = reader.bytes("value")?.into();
            // The leader forwards the record as an op, so the size limit of ops applies.
            let length = key.len() + value.len();
            let limit = MAX_RECORD;
            if length > limit {
                return Err(reader.error("value", Problem::Length { length, limit }));
            }
            let expiry = match reader.u8("expiry")? {
                DEFAULT => Expiry::Default,
                KEEP => Expiry::Keep,
                AT => Expiry::At(Millis(reader.varint("expires")?)),
                other => return Err(reader.error("expiry", Problem::Unknown(other.into()))),
            };
            Edit::Put { value, expiry }
        }
        DELETE => Edit::Delete,
        APPEND => Edit::Append(reader.bytes("appended bytes")?.into()),
        ADD => Edit::Add(reader.u64("number")? as i64),
        ADD_FLOAT => {
            let bits = reader.u64("number")?;
            let number = f64::from_bits(bits);
            // Reject NaN, which would make every later sum NaN too.
            if number.is_nan() {
                return Err(reader.error("number", Problem::Unknown(bits)));
            }
            Edit::AddFloat(number)
        }
        other => return Err(reader.error("edit", Problem::Unknown(other.into()))),
    };
    let tell_previous = reader.flag("tell previous")?;
    Ok(Operation::Key(KeyOperation { key, expect, edit, tell_previous }))
}

fn write_told(out: &mut Vec<u8>, told: Option<&Arc<[u8]>>) {
    write_option(out, told, |out, told| write::bytes(out, told));
}

fn read_told(reader: &mut Reader<'_>) -> Read<Option<Arc<[u8]>>> {
    read_option(reader, "told", |reader| reader.bytes("told").map(Arc::from))
}

fn write_reply(out: &mut Vec<u8>, reply: &Reply) {
    match reply {
        Reply::Done(Done { dot, told, lost, by, missing }) => {
            out.push(DONE);
            write_option(out, *dot, write_dot);
            write_told(out, told.as_ref());
            write::flag(out, *lost);
            for names in [&by[..], &missing[..]] {
                write::count(out, names.len());
                names.iter().for_each(|name| write::string(out, name));
            }
        }
        Reply::Unmet(holds) => {
            out.push(UNMET);
            write_told(out, holds.as_ref());
        }
        Reply::Refused(refused) => write_refused(out, refused),
        Reply::Again => out.push(AGAIN),
        Reply::Uncertain => out.push(UNCERTAIN),
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn write_refused(out: &mut Vec<u8>, refused: &Refused) {
    match refused {
        Refused::NotANumber(kind) => {
            // Only the number type is sent: both sides have the error text.
            out.push(if *kind == FLOAT { NOT_A_FLOAT } else { NOT_AN_INTEGER });
        }
        Refused::OutOfRange => out.push(OUT_OF_RANGE),
        Refused::TooLarge => out.push(TOO_LARGE),
        Refused::Memory => out.push(MEMORY),
        Refused::NoProcedure => out.push(NO_PROCEDURE),
        Refused::Panicked => out.push(PANICKED),
        Refused::Contended => out.push(CONTENDED),
        Refused::Changed => out.push(CHANGED),
        _ => unreachable!("clippy refuses a reason without an arm"),
    }
}

fn read_reply(reader: &mut Reader<'_>) -> Read<Reply> {
    // Shorthand for a reply that refuses the request.
    let refused = |refused| Ok(Reply::Refused(refused));
    match reader.u8("answer")? {
        DONE => Ok(Reply::Done(Done {
            dot: read_option(reader, "dot", |reader| read_dot(reader, "dot"))?,
            told: read_told(reader)?,
            lost: reader.flag("lost")?,
            by: read_names(reader)?.into(),
            missing: read_names(reader)?,
        })),
        UNMET => read_told(reader).map(Reply::Unmet),
        NOT_AN_INTEGER => refused(Refused::NotANumber(INTEGER)),
        NOT_A_FLOAT => refused(Refused::NotANumber(FLOAT)),
        OUT_OF_RANGE => refused(Refused::OutOfRange),
        TOO_LARGE => refused(Refused::TooLarge),
        MEMORY => refused(Refused::Memory),
        NO_PROCEDURE => refused(Refused::NoProcedure),
        PANICKED => refused(Refused::Panicked),
        CONTENDED => refused(Refused::Contended),
        CHANGED => refused(Refused::Changed),
        AGAIN => Ok(Reply::Again),
        UNCERTAIN => Ok(Reply::Uncertain),
        other => Err(reader.error("answer", Problem::Unknown(other.into()))),
    }
}

fn read_names(reader: &mut Reader<'_>) -> Read<Vec<String>> {
    reader.list("names", 1, |reader| read_name(reader, "name"))
}

pub(crate) fn write_remembered(out: &mut Vec<u8>, requests: &[Remembered]) {
    write::count(out, requests.len());
    for known in requests {
        write_dot(out, known.dot);
        let id = known.id;
        let floor = known.floor;
        let lost = known.lost;
        write_answered(out, &RequestRef { id, floor, told: known.told.as_deref(), lost });
        write::flag(out, known.old);
    }
}

pub(crate) fn read_remembered(reader: &mut Reader<'_>) -> Read<Vec<Remembered>> {
    reader.list("requests", LEAST_REMEMBERED, |reader| {
        let dot = read_dot(reader, "dot")?;
        let RequestRef { id, floor, told, lost } = read_answered(reader)?;
        let told = told.map(Arc::from);
        let old = reader.flag("old")?;
        Ok(Remembered { id, floor, dot, told, lost, old })
    })
}
