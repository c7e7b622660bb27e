//! The exact bytes of one frame of each kind. A test fails when the format changes.
//!
//! Released nodes read and write these bytes, so a change needs a new number of `PROTOCOL`: see
//! "Change a format" in `CONTRIBUTING.md`. Editing the bytes here is not enough to make a test
//! pass, because each frame must also be in `frozen/protocol-*/bytes.txt`.

mod handshake;
mod hashes;
mod ops;
mod reclaiming;
mod topics;

use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{
    AtomicMessage, Chunk, ChunkKey, ChunkPage, ConfigHistory, Dot, DotSet, Dots, Dropped, Entry,
    Evict, ExecutedReply, ExecutedRequest, Following, Incarnation, JoinState, Kind, LeaderPriority,
    LiveSet, Merge, Message, Millis, NodeId, NodeInfo, OriginDigest, OriginalWrite, OwnerDown,
    PastConfig, Policy, PolicyParts, Refused, Reply, Request, RequestId, Route, SyncBegin,
    SyncBody, SyncEnd, SyncPurpose, SyncRequest, TableConfig, TableId, Timestamp, VersionVector,
    Versioned, WriteMeta,
};
use tombolo_wire::{
    DumpPage, DumpPart, DumpRecord, DumpRequest, Frame, MAX_FRAME, decode_frame, encode_dump_part,
    encode_dump_request, encode_message, encode_ping, encode_pong, encode_sync_processed,
    split_frame,
};

include!("../../frozen/check.rs");

const TABLE: TableId = TableId(0xa1);
const SENDER: Incarnation = Incarnation(0x51);
const OTHER: Incarnation = Incarnation(0x52);
const ORIGINAL: OriginalWrite =
    OriginalWrite { timestamp: Timestamp(0x63), origin: Incarnation(0x64) };

/// Parses hexadecimal digits. Spaces are ignored.
fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<char> = text.chars().filter(|digit| !digit.is_whitespace()).collect();
    let pairs = digits.chunks(2).map(|pair| pair.iter().collect::<String>());
    pairs.map(|pair| u8::from_str_radix(&pair, 16).unwrap()).collect()
}

#[track_caller]
fn assert_bytes(bytes: &[u8], golden: &str) {
    let spelled: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        bytes,
        hex(golden),
        "the frame is {spelled} now; undo the change, or follow \"Change a format\" in \
         CONTRIBUTING.md"
    );
    assert_frozen(&format!("frame-{:08x}", tombolo_wire::checksum(bytes)), bytes);
}

/// Checks that the message is encoded to these bytes, and that these bytes are decoded to the
/// message.
#[track_caller]
fn check(message: Message, golden: &str) {
    let mut out = Vec::new();
    encode_message(&mut out, &message);
    assert_bytes(&out, golden);
    let frame = split_frame(&out, MAX_FRAME).unwrap().unwrap().0;
    assert_eq!(decode_frame(frame), Ok(Frame::Message(message)));
}

fn vector() -> VersionVector {
    [(SENDER, 5), (OTHER, 300)].into_iter().collect()
}

fn node() -> NodeInfo {
    NodeInfo {
        id: NodeId { name: "n1".to_owned(), started: 0x0102 },
        address: "h:1".to_owned(),
        left: false,
        forgotten: 0,
        linked_to: vec![OTHER],
        links_version: 3,
    }
}

const NODE: &str = "02 6e31 0201000000000000 03 683a31 00 03 01 5200000000000000";

fn remembered() -> ExecutedRequest {
    let id = RequestId { origin: OTHER, number: 4 };
    ExecutedRequest {
        id,
        floor: 3,
        dot: Dot { origin: SENDER, seq: 9 },
        payload: None,
        is_payload_lost: true,
        old: true,
    }
}

fn config_message(config: TableConfig, past: Vec<PastConfig>) -> Message {
    let history = ConfigHistory::from_past(past, true).unwrap();
    Message::TableConfig { name: "users".to_owned(), config, history }
}

#[test]
fn table_config_by_default() {
    let message = config_message(TableConfig::last_writer_wins(), Vec::new());
    check(message, "12000000 02 05 7573657273 01 01 01 01 00 00 00 00 00 00 01");
}

#[test]
fn table_config_with_everything() {
    let per = Some("/id".to_owned());
    let config = TableConfig {
        kind: Kind::Bag,
        policy: Policy::LastVersion(Versioned { field: "/v".to_owned(), per }),
        owner_down: OwnerDown::Hide,
        merge: Merge::Manual,
        ttl: Some(Duration::from_millis(300)),
        consistency: tombolo_core::Consistency::Ordered,
        max_memory: Some(300),
        evict: Evict::VolatileTtl,
        encoding: tombolo_core::Encoding::Typed,
    };
    let past = vec![
        PastConfig { config: 0x0807_0605_0403_0201, last_writer_wins: true, is_zonal: false },
        PastConfig { config: 0x0a, last_writer_wins: false, is_zonal: true },
    ];
    check(
        config_message(config, past),
        "2e000000 02 05 7573657273 03 04 02 2f76 01 03 2f6964 02 02 ac02 01 ac02 07 01 \
         02 0102030405060708 01 0a00000000000000 02 01",
    );
}

#[test]
fn every_kind_and_policy() {
    let kinds = [(Kind::Set, "01"), (Kind::OrderedSet, "02"), (Kind::Bag, "03")];
    for (kind, golden) in kinds {
        let message =
            config_message(TableConfig { kind, ..TableConfig::last_writer_wins() }, Vec::new());
        check(
            message,
            &format!("12000000 02 05 7573657273 {golden} 01 01 01 00 00 00 00 00 00 01"),
        );
    }
    let field = || "/v".to_owned();
    let cases = [
        (Policy::LastWriterWins, "12", "01"),
        (Policy::Newest, "12", "02"),
        (Policy::MergeOnly, "12", "03"),
        (Policy::LastVersion(Versioned { field: field(), per: None }), "16", "04 02 2f76 00"),
        (Policy::LastModified { per: None }, "13", "05 00"),
        (Policy::LastModified { per: Some(field()) }, "16", "05 01 02 2f76"),
        (Policy::Resolve("carts".to_owned()), "18", "06 05 6361727473"),
        (Policy::Ignore, "12", "07"),
        (Policy::LargerSideWins, "12", "08"),
        (Policy::Lua("f@1".to_owned()), "16", "09 03 664031"),
    ];
    for policy in (0..=u8::MAX).filter_map(Policy::numbered) {
        let number = policy.info().number;
        let has_case = cases.iter().any(|(case, ..)| case.info().number == number);
        assert!(has_case, "the policy {policy} has no golden bytes here");
    }
    for (policy, length, golden) in cases {
        let message = config_message(TableConfig { policy, ..TableConfig::default() }, Vec::new());
        check(
            message,
            &format!("{length}000000 02 05 7573657273 01 {golden} 01 01 00 00 00 00 00 00 01"),
        );
    }
}

#[test]
fn merge_blocked() {
    check(
        Message::MergeBlocked {
            table: TABLE,
            nodes: 0x0102,
            lowest: "n1".to_owned(),
            must_block: true,
        },
        "11000000 0b a100000000000000 02010000 02 6e31 01",
    );
}

#[test]
fn dropped() {
    let carts = Dropped { name: "carts".to_owned(), generations: 300 };
    check(Message::Dropped(vec![carts]), "0a000000 16 01 05 6361727473 ac02");
}

#[test]
fn withdrawn() {
    check(Message::Withdrawn { table: TABLE }, "09000000 28 a100000000000000");
}

#[test]
fn join() {
    check(Message::Join(JoinState::Joining), "02000000 13 01");
    check(Message::Join(JoinState::Joined), "02000000 13 02");
    check(Message::Released, "01000000 19");
}

#[test]
fn attach() {
    check(Message::Attach { table: TABLE, seq: 5 }, "0a000000 03 a100000000000000 05");
}

#[test]
fn ack() {
    check(Message::Ack { table: TABLE, seq: 300 }, "0b000000 04 a100000000000000 ac02");
}

fn sync(body: SyncBody) -> Message {
    Message::Sync { table: TABLE, session: 2, body }
}

#[test]
fn table_config_zonal() {
    let zonal = TableConfig {
        consistency: tombolo_core::Consistency::Zonal,
        ..TableConfig::last_writer_wins()
    };
    check(
        config_message(zonal, Vec::new()),
        "12000000 02 05 7573657273 01 01 01 01 00 03 00 00 00 00 01",
    );
}

#[test]
fn sync_request() {
    let request = SyncRequest {
        seen: vector(),
        rest: None,
        live_beyond: [(OTHER, DotSet::from_iter([301, 1 << 32]))].into_iter().collect(),
        checksums: [(SENDER, 0x0807_0605_0403_0201)].into_iter().collect(),
        reclaimed: Dots::new(),
        purpose: SyncPurpose::Merge,
    };
    check(
        sync(SyncBody::Request(request)),
        "70000000 05 a100000000000000 02 01 00 \
         02 5100000000000000 05 5200000000000000 ac02 00 \
         01 5200000000000000 0200000000000000 \
         00000000 3a300000 01000000 0000 0000 10000000 2d01 \
         01000000 3a300000 01000000 0000 0000 10000000 0000 \
         01 5100000000000000 0102030405060708 01",
    );
}

#[test]
fn sync_request_with_every_purpose() {
    let sync_request = |purpose| SyncRequest { purpose, ..SyncRequest::default() };
    check(
        sync(SyncBody::Request(sync_request(SyncPurpose::InitialSync { index: 1, of: 0x0203 }))),
        "19000000 05 a100000000000000 02 01 00 00 00 00 00 02 01000000 03020000",
    );
    check(
        sync(SyncBody::Request(sync_request(SyncPurpose::Preview))),
        "11000000 05 a100000000000000 02 01 00 00 00 00 00 03",
    );
}

#[test]
fn sync_request_with_an_origin_digest() {
    let rest = OriginDigest { named_parts: vec![3, 255], checksums: (0..256).collect() };
    let request = SyncRequest { rest: Some(rest), ..SyncRequest::default() };
    let checksums: String =
        (0..=255).map(|checksum| format!("{checksum:02x}00000000000000")).collect();
    check(
        sync(SyncBody::Request(request)),
        &format!("14080000 05 a100000000000000 02 01 00 00 01 02 03ff {checksums} 00 00 01"),
    );
}

#[test]
fn sync_request_more() {
    check(
        sync(SyncBody::NeedOrigins { parts: vec![7, 200] }),
        "0e000000 05 a100000000000000 02 05 02 07c8",
    );
}

#[test]
fn sync_begin() {
    let begin = SyncBegin {
        seen: [(SENDER, 0), (OTHER, 300)].into_iter().collect(),
        clock: Timestamp(7),
        fingerprint: 0x0807_0605_0403_0201,
        lacking: 300,
    };
    check(
        sync(SyncBody::Begin(begin)),
        "31000000 05 a100000000000000 02 02 02 5100000000000000 00 5200000000000000 ac02 \
         0700000000000000 0102030405060708 ac02",
    );
}

#[test]
fn sync_chunk() {
    let value = Entry {
        dot: Dot { origin: SENDER, seq: 6 },
        timestamp: Timestamp(7),
        meta: WriteMeta {
            config_version: 0xe1,
            is_resolution: true,
            owner: Some(OTHER),
            original: Some(ORIGINAL),
        },
        expires: Some(Millis(300)),
        value: Some(Arc::from(&b"v"[..])),
    };
    let tombstone = Entry {
        dot: Dot { origin: OTHER, seq: 8 },
        timestamp: Timestamp(9),
        meta: WriteMeta::default(),
        expires: None,
        value: None,
    };
    let key = ChunkKey {
        key: Box::from(&b"key"[..]),
        others: vec![value.dot, tombstone.dot],
        entries: vec![value, tombstone],
        rest_of_key: Some([2, 3, 5].map(|seq| Dot { origin: OTHER, seq }).into()),
    };
    let seen_since = [(SENDER, 6)].into_iter().collect();
    check(
        sync(SyncBody::Chunk(Chunk {
            seen_since,
            high_water_mark: [(OTHER, 9)].into_iter().collect(),
            reclaimed: Dots::new(),
            pending_removals: Dots::new(),
            keys: vec![key],
            pages: Vec::new(),
            requests: vec![remembered()],
        })),
        "ad000000 05 a100000000000000 02 03 00 \
         01 5100000000000000 06 01 5200000000000000 09 \
         01 03 6b6579 02 5100000000000000 06 5200000000000000 08 \
         02 5100000000000000 06 0700000000000000 3f e1 5200000000000000 6300000000000000 \
         6400000000000000 ac02 01 76 5200000000000000 08 0900000000000000 00 \
         01 01 5200000000000000 02 02 01 02 \
         01 5100000000000000 09 5200000000000000 0400000000000000 0300000000000000 feff 01",
    );
}

#[test]
fn sync_chunk_with_a_page() {
    let key = Box::from(&b"k"[..]);
    let page = ChunkPage { key, records: 2, is_entire_key: true, bytes: Box::from(&b"page"[..]) };
    check(
        sync(SyncBody::Chunk(Chunk { pages: vec![page], ..Chunk::default() })),
        "1a000000 05 a100000000000000 02 0a 00 00 00 00 00 01 01 6b 02 01 04 70616765",
    );
}

#[test]
fn sync_done() {
    let live = vec![LiveSet { origin: SENDER, live: DotSet::from_iter([1, 2, 5]) }];
    let pending_removals = Dots::from([(OTHER, DotSet::from_iter([400]))]);
    check(
        sync(SyncBody::End(SyncEnd { live, pending_removals, ..SyncEnd::default() })),
        "5e000000 05 a100000000000000 02 04 \
         01 5100000000000000 0100000000000000 \
         00000000 3a300000 01000000 0000 0200 10000000 0100 0200 0500 \
         01 5200000000000000 0100000000000000 \
         00000000 3a300000 01000000 0000 0000 10000000 9001 00",
    );
}

#[test]
fn report() {
    let message = Message::Report {
        table: TABLE,
        about: OTHER,
        seen: vector(),
        fingerprint: 0x0807_0605_0403_0201,
    };
    check(
        message,
        "2d000000 06 a100000000000000 5200000000000000 \
         02 5100000000000000 05 5200000000000000 ac02 0102030405060708",
    );
}

#[test]
fn node_list() {
    check(Message::Membership(vec![node()]), &format!("1c000000 07 01 {NODE}"));
    let forgotten = NodeInfo { left: true, forgotten: 5, ..node() };
    let bytes = NODE.replace(" 00 03 01 ", " 03 05 03 01 ");
    check(Message::Membership(vec![forgotten]), &format!("1d000000 07 01 {bytes}"));
}

#[test]
fn ping_and_pong() {
    let mut out = Vec::new();
    encode_ping(&mut out, 0x0102);
    encode_pong(&mut out, 0x0102);
    assert_bytes(&out, "09000000 09 0201000000000000 09000000 0a 0201000000000000");
    let (frame, consumed) = split_frame(&out, MAX_FRAME).unwrap().unwrap();
    assert_eq!(decode_frame(frame), Ok(Frame::Ping { sent: 0x0102 }));
    let frame = split_frame(&out[consumed..], MAX_FRAME).unwrap().unwrap().0;
    assert_eq!(decode_frame(frame), Ok(Frame::Pong { sent: 0x0102 }));
}

#[test]
fn sync_processed() {
    let mut out = Vec::new();
    encode_sync_processed(&mut out, 0x0102);
    assert_bytes(&out, "09000000 10 0201000000000000");
    let (frame, _) = split_frame(&out, MAX_FRAME).unwrap().unwrap();
    assert_eq!(decode_frame(frame), Ok(Frame::SyncProcessed { bytes: 0x0102 }));
}

#[test]
fn memory() {
    for (limit, bytes) in [(Some(3), "0300000000000000"), (None, "ffffffffffffffff")] {
        let mut out = Vec::new();
        tombolo_wire::encode_memory(&mut out, 0x0102, limit);
        assert_bytes(&out, &format!("11000000 1e 0201000000000000 {bytes}"));
        let memory = Frame::Memory { used: 0x0102, limit };
        assert_eq!(decode_frame(&out[4..]), Ok(memory));
    }
}

#[test]
fn functions() {
    let tables = vec![TableId(0x0102), TableId(3)];
    let mut out = Vec::new();
    tombolo_wire::encode_functions(&mut out, &tables);
    assert_bytes(&out, "12000000 27 02 0201000000000000 0300000000000000");
    assert_eq!(decode_frame(&out[4..]), Ok(Frame::Functions(tables)));
}

#[test]
fn busy() {
    let mut out = Vec::new();
    tombolo_wire::encode_busy(&mut out);
    assert_bytes(&out, "01000000 17");
    assert_eq!(decode_frame(&out[4..]), Ok(Frame::Busy));
}

#[test]
fn strict() {
    let mut out = Vec::new();
    tombolo_wire::encode_strict(&mut out, &[&b"a"[..], &b"bc"[..]]);
    assert_bytes(&out, "04000000 1c 616263");
    assert_eq!(decode_frame(&out[4..]), Ok(Frame::Strict(b"abc")));
}

#[test]
fn the_header_of_a_packet() {
    let mut out = Vec::new();
    tombolo_wire::packet(&mut out, tombolo_wire::encode_busy);
    assert_frozen("packet", &out);
}

#[test]
fn key_usage() {
    let mut out = Vec::new();
    tombolo_wire::encode_key_usage(&mut out, TABLE, &[0x0126]);
    assert_bytes(&out, "12000000 1b a100000000000000 01 2601000000000000");
    let used = Frame::KeyUsage { table: TABLE, uses: vec![0x0126] };
    assert_eq!(decode_frame(&out[4..]), Ok(used));
}

#[test]
fn dumps() {
    let request = DumpRequest { table: TABLE, call: 300, cursor: 7 };
    let mut out = Vec::new();
    encode_dump_request(&mut out, &request);
    assert_bytes(&out, "0c000000 0e a100000000000000 ac02 07");
    let frame = split_frame(&out, MAX_FRAME).unwrap().unwrap().0;
    assert_eq!(decode_frame(frame), Ok(Frame::DumpRequest(request)));

    let record =
        |key: &[u8], expires| DumpRecord { key: key.into(), value: b"v"[..].into(), expires };
    let records = vec![record(b"k", None), record(b"ke", Some(Millis(300)))];
    let part = DumpPart { table: TABLE, call: 1, page: Some(DumpPage { next: 8, records }) };
    out.clear();
    encode_dump_part(&mut out, &part);
    let golden = "1a000000 0f a100000000000000 01 01 08 02 01 6b 01 76 00 02 6b65 01 76 01 ac02";
    assert_bytes(&out, golden);
    let frame = split_frame(&out, MAX_FRAME).unwrap().unwrap().0;
    assert_eq!(decode_frame(frame), Ok(Frame::DumpPart(part)));

    let unknown = DumpPart { table: TABLE, call: 1, page: None };
    out.clear();
    encode_dump_part(&mut out, &unknown);
    assert_bytes(&out, "0b000000 0f a100000000000000 01 00");
}

fn serial(body: AtomicMessage) -> Message {
    Message::Atomic { table: TABLE, body }
}

#[test]
fn lease_messages() {
    check(serial(AtomicMessage::Ready), "0a000000 0d a100000000000000 01");
    check(serial(AtomicMessage::Defer { defers: true }), "0b000000 0d a100000000000000 08 01");
    let caught_up = AtomicMessage::CaughtUp { wants_reply: true };
    check(serial(caught_up), "0b000000 0d a100000000000000 09 01");
    let leader = NodeId { name: "a".into(), started: 1 };
    let route =
        Route { leader, priority: LeaderPriority::Ordinary, term: 3, path: vec![OTHER], cost: 4 };
    check(
        serial(AtomicMessage::Following(Following { route: Some(route), serial: 5, lease: true })),
        "26000000 0d a100000000000000 02 01 01 61 0100000000000000 02 03 01 5200000000000000 \
         04000000 05 01",
    );
    let probe = AtomicMessage::Probe { serial: 300 };
    check(serial(probe.clone()), "0c000000 0d a100000000000000 03 ac02");
    let echo = AtomicMessage::ProbeReply { serial: 300, serves: true };
    check(serial(echo), "0d000000 0d a100000000000000 04 ac02 01");
    check(
        serial(AtomicMessage::Relayed { path: vec![OTHER], serial: 5, body: probe.into() }),
        "17000000 0d a100000000000000 05 01 5200000000000000 05 03 ac02",
    );
}

#[test]
fn atomic_request_and_reply() {
    let id = RequestId { origin: OTHER, number: 4 };
    let request = Request {
        id,
        floor: 3,
        attempt: 2,
        is_lookup_only: true,
        after: 7,
        call: b"argument".as_slice().into(),
        copies: Some(2),
        ack_timeout: 5,
    };
    check(
        serial(AtomicMessage::Request(request)),
        "29000000 0d a100000000000000 06 5200000000000000 04 03 02 01 07 08 617267756d656e74 \
         01 02000000 05000000",
    );
    let done = ExecutedReply {
        dot: Some(Dot { origin: SENDER, seq: 9 }),
        read: None,
        payload: Some(b"old".as_slice().into()),
        is_payload_lost: false,
        by: ["n1".to_owned()].into(),
        missing: Vec::new(),
    };
    check(
        serial(AtomicMessage::Reply { id, attempt: 2, reply: Reply::Executed(done) }),
        "2b000000 0d a100000000000000 07 5200000000000000 04 02 01 01 5100000000000000 09 00 \
         01 03 6f6c64 00 01 02 6e31 00",
    );
}

#[test]
fn replies_to_requests_that_were_not_executed() {
    let id = RequestId { origin: OTHER, number: 4 };
    let message = |reply| serial(AtomicMessage::Reply { id, attempt: 2, reply });
    let head = "0d a100000000000000 07 5200000000000000 04 02";
    check(message(Reply::Retry), &format!("15000000 {head} 02"));
    check(message(Reply::Uncertain), &format!("15000000 {head} 03"));
    for (reason, golden) in [
        (Refused::NoProcedure, "00"),
        (Refused::Panicked, "01"),
        (Refused::Changed, "02"),
        (Refused::Memory, "03"),
        (Refused::Overdue, "04"),
        (Refused::TooLarge, "05"),
        (Refused::Contended, "06"),
        (Refused::UnresolvedConflict, "07"),
    ] {
        check(message(Reply::Refused(reason)), &format!("16000000 {head} 04 {golden}"));
    }
}
