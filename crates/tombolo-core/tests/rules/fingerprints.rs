//! Tables that have different records under equal dots: the difference is detected and repaired.

use tombolo_core::{
    BTreeStore, Change, ConfigHistory, Dot, Entry, EntryRef, FinishStep, Incarnation, Millis,
    OpRef, ResponseStep, Store, SyncBody, SyncGoal, Table, TableConfig, TableLimits, Timestamp,
    WriteMeta,
};

const WRITER: Incarnation = Incarnation(1);
const OTHER: Incarnation = Incarnation(2);
const NOW: Millis = Millis(1_000_000);
const KEY: &[u8] = b"account";

fn table(me: Incarnation, peer: Incarnation) -> Table<BTreeStore> {
    let config = TableConfig::last_writer_wins();
    let store = BTreeStore::default();
    let mut table =
        Table::new(me, store, TableLimits::default(), &config, ConfigHistory::default());
    table.set_wall(NOW);
    table.set_nodes([peer].into());
    table.attach(peer);
    table.on_attach(peer, 0);
    table
}

/// Returns two tables with the same write. `change` damages the op on its way to the second table.
fn pair(change: impl Fn(&mut Vec<u8>, &mut Entry)) -> [Table<BTreeStore>; 2] {
    let mut pair = [table(WRITER, OTHER), table(OTHER, WRITER)];
    write(&mut pair, KEY, change);
    pair
}

/// Lets the first table write `key`, and the second table apply the op as `change` has altered it.
fn write(
    [writer, other]: &mut [Table<BTreeStore>; 2],
    key: &[u8],
    change: impl Fn(&mut Vec<u8>, &mut Entry),
) {
    let value = &b"balance=100"[..];
    let expires = Some(Millis(2_000_000));
    let written = writer.write(NOW, key, Change::Put { value, expires, owner: None }).unwrap();
    let dot = written.dot;
    let timestamp = written.timestamp;
    let meta = written.meta;
    let mut entry = EntryRef { dot, timestamp, meta, expires, value: Some(value) }.to_entry();
    let mut key = key.to_vec();
    change(&mut key, &mut entry);
    let op = OpRef { key: &key, entry: entry.as_ref(), replaces: &[], after: &[], request: None };
    other.apply_op(WRITER, &op);
}

/// Lets `requester` sync with `responder`.
fn sync(requester: &mut Table<BTreeStore>, responder: &mut Table<BTreeStore>) {
    let me = requester.me();
    let peer = responder.me();
    let mut entire = Vec::new();
    loop {
        let (session, body) = requester.request_sync(peer, SyncGoal::Merge, entire, NOW);
        let SyncBody::Request(sync_request) = body else { panic!("a sync starts with a request") };
        match responder.begin_response(me, session, sync_request) {
            SyncBody::Begin(begin) => break requester.on_begin(peer, session, &begin, NOW),
            SyncBody::NeedOrigins { parts } => entire = parts,
            body => panic!("{body:?}"),
        }
    }
    loop {
        match responder.response_step(me) {
            ResponseStep::Nothing => break,
            ResponseStep::Send(session, SyncBody::Chunk(chunk)) => {
                requester.on_chunk(peer, session, &chunk, NOW);
            }
            ResponseStep::Send(session, SyncBody::End(end)) => {
                requester.on_end(peer, session, end, NOW);
            }
            _ => {}
        }
    }
    while !matches!(requester.finish_step(peer), FinishStep::Complete(_)) {}
}

fn content(table: &Table<BTreeStore>) -> Vec<Entry> {
    let mut found = Vec::new();
    table.store().entries(KEY, &mut |entry| found.push(entry.to_entry()));
    found
}

#[test]
fn equal_tables_have_equal_fingerprints() {
    let [writer, other] = pair(|_, _| ());
    assert_eq!(writer.fingerprint(), other.fingerprint());
}

#[test]
fn another_key_value_or_expiry_under_the_same_dot_is_detected() {
    let changes: [fn(&mut Vec<u8>, &mut Entry); 4] = [
        |key, _| key[0] ^= 1,
        |_, entry| entry.value = Some(b"balance=500"[..].into()),
        |_, entry| entry.expires = Some(Millis(2_000_001)),
        |_, entry| entry.expires = None,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let [writer, other] = &mut pair(change);
        assert_ne!(writer.fingerprint(), other.fingerprint(), "change {number}");
        writer.on_report(OTHER, &other.seen(), Some(other.fingerprint()), NOW);
        assert!(writer.differs(OTHER), "change {number}");
    }
}

/// Reports use another connection than sync responses, so a report can overtake a response.
#[test]
fn the_beginning_of_an_older_response_does_not_replace_a_newer_fingerprint() {
    let mut tables = pair(|_, _| ());
    let [writer, other] = &mut tables;
    let (session, body) = writer.request_sync(OTHER, SyncGoal::Merge, Vec::new(), NOW);
    let SyncBody::Request(request) = body else { panic!("a sync starts with a request") };
    let SyncBody::Begin(begin) = other.begin_response(WRITER, session, request) else {
        panic!("the response has a beginning")
    };
    write(&mut tables, b"second", |_, _| ());
    let [writer, other] = &mut tables;
    writer.on_report(OTHER, &other.seen(), Some(other.fingerprint()), NOW);
    writer.on_begin(OTHER, session, &begin, NOW);
    assert!(!writer.differs(OTHER));
}

#[test]
fn a_deleted_value_leaves_no_trace_in_the_fingerprint() {
    let [mut writer, _] = pair(|_, _| ());
    writer.write(NOW, KEY, Change::Delete).unwrap();
    assert_eq!(writer.fingerprint(), 0);
}

#[test]
fn two_contents_of_one_write_become_the_same_on_both_nodes() {
    let changes: [fn(&mut Vec<u8>, &mut Entry); 4] = [
        |_, entry| entry.value = Some(b"balance=500"[..].into()),
        |_, entry| entry.value = Some(b"balance=000"[..].into()),
        |_, entry| entry.expires = Some(Millis(1_999_999)),
        |_, entry| entry.expires = None,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let [writer, other] = &mut pair(change);
        // Each table needs two syncs: the first finds the damaged origin, and the second fetches
        // that origin's records again.
        for _ in 0..2 {
            sync(other, writer);
            sync(writer, other);
        }
        assert_eq!(content(writer), content(other), "change {number}");
        assert_eq!(writer.fingerprint(), other.fingerprint(), "change {number}");
        assert_eq!((writer.len(), other.len()), (1, 1));
    }
}

#[test]
fn damage_is_repaired_as_often_as_it_happens() {
    let damage = |_: &mut Vec<u8>, entry: &mut Entry| entry.value = Some(b"damaged"[..].into());
    let mut pair = pair(damage);
    for key in [b"second", b"thirds"] {
        for _ in 0..2 {
            let [writer, other] = &mut pair;
            sync(other, writer);
            sync(writer, other);
        }
        assert_eq!(pair[0].fingerprint(), pair[1].fingerprint(), "before {key:?}");
        write(&mut pair, key, damage);
        assert_ne!(pair[0].fingerprint(), pair[1].fingerprint());
    }
}

#[test]
fn two_contents_are_also_repaired_among_more_origins_than_a_request_names() {
    let [writer, other] = &mut pair(|_, _| ());
    for number in 0..300u64 {
        let origin = Incarnation(1_000 + number);
        let key = number.to_be_bytes();
        for (value, table) in [(b"left", &mut *writer), (b"last", &mut *other)] {
            let dot = Dot { origin, seq: 1 };
            let value = if number == 7 { value } else { b"same" };
            let meta = WriteMeta::default();
            let entry =
                EntryRef { dot, timestamp: Timestamp(1), meta, expires: None, value: Some(value) };
            table.attach(origin);
            table.on_attach(origin, 0);
            table.apply_op(
                origin,
                &OpRef { key: &key, entry, replaces: &[], after: &[], request: None },
            );
            table.detach(origin);
        }
    }
    assert_ne!(writer.fingerprint(), other.fingerprint());
    for _ in 0..2 {
        sync(other, writer);
        sync(writer, other);
    }
    assert_eq!(writer.fingerprint(), other.fingerprint());
}
