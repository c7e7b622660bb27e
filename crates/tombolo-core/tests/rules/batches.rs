//! Batches between two tables: taken in whole, or by a table that is catching up.

use tombolo_core::{
    Aim, Answered, Arrival, BTreeStore, Change, Chunk, Dot, Duty, Entry, EntryRef, Epochs,
    Finished, Incarnation, Limits, Mark, Millis, OpRef, Policy, Stamp, SyncBody, Table,
    TableConfig,
};

const WRITER: Incarnation = Incarnation(1);
const OTHER: Incarnation = Incarnation(2);
const NOW: Millis = Millis(1_000_000);

/// One write as it travels: key, event, what it replaces.
type Op = (Vec<u8>, Entry, Vec<Dot>);

fn table(me: Incarnation, peer: Incarnation) -> Table<BTreeStore> {
    let declaration = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    // One key a chunk, if nothing makes it more.
    let limits = Limits { chunk_bytes: 1, ..Limits::default() };
    let mut table = Table::new(me, BTreeStore::default(), limits, &declaration, Epochs::default());
    table.set_wall(NOW);
    table.set_members([peer].into());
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
        let stamp = written.stamp;
        let mark = written.mark;
        let entry = EntryRef { dot, stamp, mark, expires: written.expires, value };
        ops.push((key.to_vec(), entry.to_entry(), written.replaces.to_vec()));
    });
    ops
}

fn take_in(table: &mut Table<BTreeStore>, ops: &[Op]) -> Arrival {
    let ops = ops.iter().map(|(key, entry, replaces)| {
        let entry = entry.as_ref();
        OpRef { key, entry, replaces, after: &[], request: None }
    });
    table.take_in_batch(WRITER, &ops.collect::<Vec<_>>())
}

/// Answers a question of `asker` whole, and returns the chunks.
fn sync(asker: &mut Table<BTreeStore>, answerer: &mut Table<BTreeStore>) -> Vec<Chunk> {
    sync_beside(asker, answerer, |_| {})
}

/// As [`sync`], and calls `write` between the capture and the walk.
fn sync_beside(
    asker: &mut Table<BTreeStore>,
    answerer: &mut Table<BTreeStore>,
    write: impl FnOnce(&mut Table<BTreeStore>),
) -> Vec<Chunk> {
    let (session, body) = asker.ask(WRITER, Aim::Join, Vec::new(), NOW);
    let SyncBody::Ask(ask) = body else { panic!("a question is an Ask") };
    let SyncBody::Begin(begin) = answerer.answer(OTHER, session, ask) else { panic!("Begin") };
    asker.on_begin(WRITER, session, &begin, NOW);
    write(answerer);
    let mut chunks = Vec::new();
    loop {
        match answerer.answer_step(OTHER) {
            Answered::Nothing => return chunks,
            Answered::Walked => {}
            Answered::Send(_, SyncBody::Chunk(chunk)) => {
                asker.on_chunk(WRITER, session, &chunk, NOW);
                chunks.push(chunk);
            }
            Answered::Send(_, SyncBody::Done(end)) => {
                asker.on_done(WRITER, session, end, NOW);
                while !matches!(asker.finish_step(WRITER), Finished::Complete(_)) {}
            }
            Answered::Send(_, body) => panic!("{body:?}"),
        }
    }
}

#[test]
fn the_dots_of_a_batch_follow_each_other_and_it_is_taken_in_once() {
    let mut writer = table(WRITER, OTHER);
    let mut other = table(OTHER, WRITER);
    let changes = [(&b"a"[..], put(b"1")), (b"x", Change::Delete), (b"b", put(b"1"))];
    let ops = batch(&mut writer, &changes);
    assert_eq!(ops.iter().map(|(_, entry, _)| entry.dot.seq).collect::<Vec<_>>(), [1, 2]);
    for _ in 0..2 {
        assert_eq!(take_in(&mut other, &ops), Arrival::InOrder);
        assert_eq!(other.fingerprint(), writer.fingerprint());
        assert_eq!(other.seen(), writer.seen());
    }
}

#[test]
fn a_value_that_is_deleted_ahead_of_the_walk_leaves_the_asker_catching_up() {
    let mut writer = table(WRITER, OTHER);
    let mut other = table(OTHER, WRITER);
    batch(&mut writer, &[(b"waiting", put(b"job"))]);
    let mut late = Vec::new();
    sync_beside(&mut other, &mut writer, |writer| {
        late = batch(writer, &[(b"waiting", Change::Delete)]);
    });
    assert!(other.is_empty() && !other.is_whole() && other.is_catching_up());
    assert_eq!(take_in(&mut other, &late), Arrival::InOrder);
    assert!(other.is_whole());
}

#[test]
fn the_next_op_of_a_leader_names_what_a_sync_has_brought() {
    let mut writer = table(WRITER, OTHER);
    let mut leader = table(OTHER, WRITER);
    leader.set_duty(Duty { serves: true, ..Duty::default() });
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
        let mark = Mark::default();
        let entry = EntryRef { dot, stamp: Stamp(seq), mark, expires: None, value: Some(&large) };
        writer.take_in(
            third,
            &OpRef { key: b"key", entry, replaces: &[], after: &[], request: None },
        );
    }
    let chunks = sync(&mut other, &mut writer);
    assert_eq!(other.fingerprint(), writer.fingerprint());
    assert_eq!(entries(&chunks), 3);
    assert!(chunks.iter().all(|chunk| entries(std::slice::from_ref(chunk)) == 1));
}
