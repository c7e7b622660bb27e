//! Strict tables on this store. Random requests are executed in batches and appended to a log.
//! Several nodes apply that log, collect garbage and install snapshots, each at its own pace. The
//! oracle is a table that executes the same requests one by one.

use crate::writes::Database;
use proptest::prelude::*;
use tombolo_core::{
    Consistency, Incarnation, Millis, Refused, RequestId, SweepScope, SyncBody, TableConfig,
    WalkCursor,
};
use tombolo_data::time::moment;
use tombolo_data::{Call, End, LogEntry, Transaction, TransactionContext, TransactionError, Value};
use tombolo_store::SnapshotStream;

const START: Millis = Millis(1_800_000_000_000);
const KEYS: u8 = 3;

/// The kind of a request, its key, and a small number.
type Request = [u8; 3];

fn execute(at: &mut Transaction<'_>, request: &[u8]) -> Result<String, TransactionError> {
    let [kind, key, number] = *request else { unreachable!("a request has three bytes") };
    let later = Some(at.now() + std::time::Duration::from_millis(number.into()));
    let key = &[key];
    match kind {
        0 => at.put(key, b"1", later.filter(|_| number > 2))?,
        1 => drop(at.add(key, number.into())?),
        2 => drop(at.append(key, b"0")?),
        3 => drop(at.delete(key)?),
        4 => at.set_expiry(key, later.filter(|_| number > 0))?,
        5 => drop(at.hash_mut(key)?.add(&[number], 1)?),
        6 => at.hash_mut(key)?.set_expiry(&[number], later.filter(|_| number > 0))?,
        7 => drop(at.list_mut(key)?.push(End::Right, [&[number][..]].into_iter())?),
        8 => drop(at.list_mut(key)?.pop(End::Left, 1, |_| ())?),
        // With this many elements, a delete uses a range tombstone.
        9 => {
            let mut set = at.set_mut(key)?;
            (0..300_u16)
                .try_for_each(|it| set.insert(&(it + u16::from(number)).to_be_bytes()).map(drop))?;
        }
        10 => {
            at.delete(key)?;
            return Err(TransactionError::WrongType);
        }
        _ => {}
    }
    Ok(at.value(key, show))
}

fn show(value: Value<'_>) -> String {
    let expires = value.clone().expires();
    let is_list = matches!(value, Value::List(_));
    if let Value::String(text) = value {
        return format!("{:?} {expires:?}", text.bytes());
    }
    let elements = value.elements();
    let elements = elements.iter().flat_map(|elements| elements.iter());
    let mut elements: Vec<_> = elements
        .map(|it| {
            (
                if is_list { Vec::new() } else { it.name().to_vec() },
                it.value().to_vec(),
                it.expires(),
            )
        })
        .collect();
    elements.sort_by(|left, right| left.0.cmp(&right.0));
    format!("{elements:?} {expires:?}")
}

fn reply_to(at: &mut Transaction<'_>, request: &[u8]) -> Result<Vec<u8>, Refused> {
    Ok(format!("{:?}", at.attempt(|at| execute(at, request))).into_bytes())
}

fn content(database: &Database, time: Millis) -> Vec<String> {
    let start = TransactionContext::read_only(database.keyspace.rules(), time, 0);
    let mut at = Transaction::new(&database.reader, start);
    (0..KEYS).map(|key| at.value(&[key], show)).collect()
}

struct Node {
    database: Database,
    applied: usize,
}

impl Node {
    /// Applies the rest of the log, and returns the replies in it.
    fn catch_up(&mut self, log: &[Vec<u8>]) -> Vec<(u64, Vec<u8>)> {
        let mut replies = Vec::new();
        for entry in &log[std::mem::replace(&mut self.applied, log.len())..] {
            let entry = LogEntry::parse(entry).unwrap();
            let on_reply = |id: RequestId, it: &[u8], _| replies.push((id.number, it.to_vec()));
            self.database.at(entry.time).apply(entry, on_reply).unwrap();
        }
        replies
    }

    fn time(&mut self) -> Millis {
        Millis(self.database.at(START).position().time)
    }

    fn install(&mut self, from: &mut Node) {
        let table = &mut self.database.table;
        let mut installed = table.begin_install();
        for body in SnapshotStream::begin(&mut from.database.table, usize::MAX) {
            let SyncBody::Chunk(chunk) = body.unwrap() else { continue };
            for found in &chunk.without_pages::<tombolo_store::ConcurrentStore>().unwrap().keys {
                table.install(&mut installed, &found.key, found.entries[0].as_ref());
            }
        }
        std::iter::successors(Some(WalkCursor::START), |next| table.uninstall(&installed, next))
            .for_each(drop);
        self.database.at(START).resume_at(from.database.at(START).position());
        self.applied = from.applied;
    }
}

#[derive(Clone, Debug)]
enum Event {
    /// A leader, the milliseconds by which its clock is ahead of the log, and its requests.
    Round(usize, i64, Vec<Request>),
    CatchUp(usize),
    CollectGarbage(usize),
    /// The first node takes the snapshot of the second, which may be an earlier one.
    Install(usize, usize),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let requests = prop::collection::vec([0..12_u8, 0..KEYS, 0..5], 0..6);
    let event = prop_oneof![
        4 => (0..3_usize, -2..4_i64, requests).prop_map(|(at, by, all)| Event::Round(at, by, all)),
        1 => (0..3_usize).prop_map(Event::CatchUp),
        2 => (0..3_usize).prop_map(Event::CollectGarbage),
        1 => (0..3_usize, 1..3_usize).prop_map(|(at, by)| Event::Install(at, (at + by) % 3)),
    ];
    prop::collection::vec(event, 0..30)
}

/// Appends the entry for a batch of requests to the log, and compares its replies with those of the
/// oracle.
fn lead(
    leader: &mut Node,
    ahead: i64,
    requests: &[Request],
    log: &mut Vec<Vec<u8>>,
    oracle: &mut Database,
) {
    leader.catch_up(log);
    let clock = Millis(leader.time().max(START).0.saturating_add_signed(ahead));
    let reader = leader.database.reader.clone();
    let mut writer = tombolo_data::Writer { records: &reader, ..leader.database.at(clock) };
    let mut pass = writer.begin_entry(clock, Vec::new());
    writer.collect_garbage_into(&mut pass);
    let mut replies = Vec::new();
    let mut expected = Vec::new();
    for (number, request) in (0..).zip(requests) {
        let id = RequestId { origin: Incarnation(1), number };
        let call = Call { argument: request, ..Call::default() };
        replies.extend(pass.execute(id, &call, &reply_to).map(|it| (number, it.unwrap())));
        let serially = |at: &mut Transaction<'_>| {
            assert_eq!(at.now(), moment(pass.time()));
            expected.push((number, reply_to(at, request).unwrap()));
            Ok(())
        };
        oracle.write(pass.time(), serially).unwrap();
    }
    log.push(pass.finish());
    replies.extend(leader.catch_up(log));
    replies.sort();
    assert_eq!(replies, expected);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        std::env::var("PROPTEST_CASES").map_or(48, |cases| cases.parse().unwrap())
    ))]

    #[test]
    fn batches_equal_single_requests_and_all_nodes_agree(events in events()) {
        let strict = TableConfig::database(Consistency::Strict);
        let mut nodes = [(); 3].map(|()| Node { database: Database::new(&strict), applied: 0 });
        let mut oracle = Database::new(&TableConfig::database(Consistency::Eventual));
        let mut log = Vec::new();
        for event in events {
            match event {
                Event::Round(at, by, all) => lead(&mut nodes[at], by, &all, &mut log, &mut oracle),
                Event::CatchUp(at) => drop(nodes[at].catch_up(&log)),
                Event::CollectGarbage(at) => {
                    let time = nodes[at].time();
                    while nodes[at].database.table.gc(time, time, SweepScope::Nothing) {}
                }
                Event::Install(at, from) => {
                    let [node, from] = nodes.get_disjoint_mut([at, from]).unwrap();
                    node.install(from);
                }
            }
        }
        let mut fingerprints = Vec::new();
        for node in &mut nodes {
            node.catch_up(&log);
            let time = node.time();
            prop_assert_eq!(content(&node.database, time), content(&oracle, time));
            let table = &mut node.database.table;
            (0..32).for_each(|_| while table.gc(time, time, SweepScope::Nothing) {});
            fingerprints.push((table.last_log_seq(), table.last_timestamp(), table.fingerprint()));
        }
        prop_assert_eq!(&fingerprints[1..], &fingerprints[..2]);
    }
}
