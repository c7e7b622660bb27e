//! Transactions between two tables: applied in one step, or by a table that is catching up.

use tombolo_core::{
    BTreeStore, Change, Chunk, ConfigHistory, Dot, Entry, EntryRef, FinishStep, Incarnation,
    LeaderRole, Millis, OpArrival, OpRef, Policy, ResponseStep, SyncBody, SyncGoal, Table,
    TableConfig, TableLimits, Timestamp, WriteMeta,
};

const WRITER: Incarnation = Incarnation(1);
const OTHER: Incarnation = Incarnation(2);
const NOW: Millis = Millis(1_000_000);

/// One op: its key, its version, and the dots that it replaces.
type Op = (Vec<u8>, Entry, Vec<Dot>);

fn table(me: Incarnation, peer: Incarnation) -> Table<BTreeStore> {
    let config = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    // One key in each chunk, where the protocol allows that.
    let limits = TableLimits { chunk_bytes: 1, ..TableLimits::default() };
    let mut table =
        Table::new(me, BTreeStore::default(), limits, &config, ConfigHistory::default());
    table.set_wall(NOW);
    table.set_nodes([peer].into());
    table.attach(peer);
    table.on_attach(peer, 0);
    table
}

fn put(value: &[u8]) -> Change<'_> {
    Change::Put { value, expires: None, owner: None }
}

fn batch(table: &mut Table<BTreeStore>, changes: &[(&[u8], Change<'_>)]) -> Vec<Op> {
    let mut ops = Vec::new();
    table.write_batch(NOW, changes.iter().copied(), |key, change, written| {
        let value = change.value();
        let dot = written.dot;
        let timestamp = written.timestamp;
        let meta = written.meta;
        let entry = EntryRef { dot, timestamp, meta, expires: written.expires, value };
        ops.push((key.to_vec(), entry.to_entry(), written.replaces.to_vec()));
    });
    ops
}

fn apply_op(table: &mut Table<BTreeStore>, ops: &[Op]) -> OpArrival {
    let ops = ops.iter().map(|(key, entry, replaces)| {
        let entry = entry.as_ref();
        OpRef { key, entry, replaces, after: &[], request: None }
    });
    table.apply_batch(WRITER, &ops.collect::<Vec<_>>())
}

/// Runs a complete response to a request of `requester`, and returns the chunks.
fn sync(requester: &mut Table<BTreeStore>, responder: &mut Table<BTreeStore>) -> Vec<Chunk> {
    sync_beside(requester, responder, |_| {})
}

/// Does the same as [`sync`], and calls `write` between the start of the response and its walk.
fn sync_beside(
    requester: &mut Table<BTreeStore>,
    responder: &mut Table<BTreeStore>,
    write: impl FnOnce(&mut Table<BTreeStore>),
) -> Vec<Chunk> {
    let (session, body) = requester.request_sync(WRITER, SyncGoal::Merge, Vec::new(), NOW);
    let SyncBody::Request(sync_request) = body else { panic!("a sync starts with a request") };
    let SyncBody::Begin(begin) = responder.begin_response(OTHER, session, sync_request) else {
        panic!("Begin")
    };
    requester.on_begin(WRITER, session, &begin, NOW);
    write(responder);
    let mut chunks = Vec::new();
    loop {
        match responder.response_step(OTHER) {
            ResponseStep::Nothing => return chunks,
            ResponseStep::Walked => {}
            ResponseStep::Send(_, SyncBody::Chunk(chunk)) => {
                requester.on_chunk(WRITER, session, &chunk, NOW);
                chunks.push(chunk);
            }
            ResponseStep::Send(_, SyncBody::End(end)) => {
                requester.on_end(WRITER, session, end, NOW);
                while !matches!(requester.finish_step(WRITER), FinishStep::Complete(_)) {}
            }
            ResponseStep::Send(_, body) => panic!("{body:?}"),
        }
    }
}

#[test]
fn the_dots_of_a_batch_follow_each_other_and_it_is_applied_once() {
    let mut writer = table(WRITER, OTHER);
    let mut other = table(OTHER, WRITER);
    let changes = [(&b"a"[..], put(b"1")), (b"x", Change::Delete), (b"b", put(b"1"))];
    let ops = batch(&mut writer, &changes);
    assert_eq!(ops.iter().map(|(_, entry, _)| entry.dot.seq).collect::<Vec<_>>(), [1, 2]);
    for _ in 0..2 {
        assert_eq!(apply_op(&mut other, &ops), OpArrival::InOrder);
        assert_eq!(other.fingerprint(), writer.fingerprint());
        assert_eq!(other.seen(), writer.seen());
    }
}

#[test]
fn a_value_that_is_deleted_ahead_of_the_walk_leaves_the_requester_catching_up() {
    let mut writer = table(WRITER, OTHER);
    let mut other = table(OTHER, WRITER);
    batch(&mut writer, &[(b"waiting", put(b"job"))]);
    let mut late = Vec::new();
    sync_beside(&mut other, &mut writer, |writer| {
        late = batch(writer, &[(b"waiting", Change::Delete)]);
    });
    assert!(other.is_empty() && !other.is_consistent() && other.is_catching_up());
    assert_eq!(apply_op(&mut other, &late), OpArrival::InOrder);
    assert!(other.is_consistent());
}

#[test]
fn the_next_op_of_a_leader_names_what_a_sync_has_brought() {
    let mut writer = table(WRITER, OTHER);
    let mut leader = table(OTHER, WRITER);
    leader.set_role(LeaderRole { serves: true, ..LeaderRole::default() });
    let after = |leader: &mut Table<_>| leader.write(NOW, b"k", put(b"")).unwrap().after.to_vec();
    assert_eq!(after(&mut leader), []);
    batch(&mut writer, &[(b"a", put(b"1")), (b"b", put(b"1"))]);
    sync(&mut leader, &mut writer);
    assert_eq!(after(&mut leader), [Dot { origin: WRITER, seq: 2 }]);
    assert_eq!(after(&mut leader), []);
}

/// Number of entries that these chunks bring.
fn entries(chunks: &[Chunk]) -> usize {
    chunks.iter().flat_map(|chunk| &chunk.keys).map(|found| found.entries.len()).sum()
}

#[test]
fn siblings_that_are_large_together_are_sent_one_by_one() {
    let third = Incarnation(3);
    let mut writer = table(WRITER, OTHER);
    let mut other = table(OTHER, WRITER);
    writer.attach(third);
    writer.on_attach(third, 0);
    let large = vec![1; 5_000_000];
    writer.write(NOW, b"key", put(&large)).unwrap();
    for seq in 1..=2 {
        let dot = Dot { origin: third, seq };
        let meta = WriteMeta::default();
        let entry =
            EntryRef { dot, timestamp: Timestamp(seq), meta, expires: None, value: Some(&large) };
        writer.apply_op(
            third,
            &OpRef { key: b"key", entry, replaces: &[], after: &[], request: None },
        );
    }
    let chunks = sync(&mut other, &mut writer);
    assert_eq!(other.fingerprint(), writer.fingerprint());
    assert_eq!(entries(&chunks), 3);
    assert!(chunks.iter().all(|chunk| entries(std::slice::from_ref(chunk)) == 1));
}
