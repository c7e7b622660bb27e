//! Bags, which Redis clients see as tables of sets.
//!
//! A bag stores one record for each key, member and owner, and keeps an index so that commands such
//! as `SCARD` need not walk these records. The tests check that the work of a read does not grow
//! with the bag. They also apply random changes to a bag and to a simple [`Model`], and compare all
//! reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;
use tombolo_core::{Kind, LeaseId, OwnerDown, Policy, TableConfig};
use tombolo_data::{Allowance, Meter, Transaction, TransactionError};
use tombolo_redis::protocol::{Failure, ReplyBuffer};
use tombolo_redis::{CallHeader, Executor, ExecutorHost};

use crate::costs::{SIZES, Work};
use crate::support::{Database, TABLE, command, quote, show, spec_of, strings};

const USER: u64 = 0;

const TERM: Duration = Duration::from_secs(1_000_000);

fn bag(policy: Policy) -> Database {
    let owner_down = OwnerDown::Hide;
    Database::of(&TableConfig { kind: Kind::Bag, owner_down, policy, ..TableConfig::default() })
}

fn grant(database: &mut Database) -> LeaseId {
    database.transact(|at| at.grant_lease(USER, TERM).unwrap())
}

fn revoke(database: &mut Database, lease: LeaseId) {
    assert!(database.transact(|at| at.revoke_lease(USER, lease).unwrap()));
}

/// Executes a command in a transaction, as TOMBOLO WITH does if there is a lease.
fn call(at: &mut Transaction<'_>, lease: Option<LeaseId>, line: &str) -> String {
    let command = command(line);
    let header = CallHeader::default();
    let mut reply = ReplyBuffer::new(header.protocol);
    let mut run = |at: &mut Transaction<'_>| {
        let host = ExecutorHost::new(&TABLE);
        Executor::new(&host, &header).execute(at, spec_of(line), command.args(), &mut reply)
    };
    let done = match lease {
        Some(id) => at.with_lease(USER, id, run),
        None => run(at),
    };
    assert!(done.is_ok(), "{line}: {:?}", done.err());
    show(reply.bytes())
}

/// Adds the members `m0`, `m1` and so on to a key.
fn fill(database: &mut Database, lease: Option<LeaseId>, key: &str, count: usize) {
    let members: String = (0..count).map(|number| format!(" m{number}")).collect();
    database.transact(|at| call(at, lease, &format!("sadd {key}{members}")));
}

/// Returns the cursor and the names in a reply of SCAN or SSCAN.
fn page(reply: &str) -> (u64, Vec<String>) {
    let words = strings(reply);
    (words[0].parse().unwrap(), words[1..].iter().map(|it| (*it).to_owned()).collect())
}

/// The content of the key `room` in the test of costs.
#[derive(Clone, Copy, Debug)]
enum Shape {
    Plain,
    MostlyExpired,
    MostlyHidden,
    TwoLeases,
    /// Many keys with one object each.
    ManyKeys,
}

fn shaped(shape: Shape, size: usize) -> Database {
    let mut database = bag(Policy::Newest);
    let leases = [(); 2].map(|()| grant(&mut database));
    match shape {
        Shape::Plain => fill(&mut database, None, "room", size),
        Shape::MostlyExpired => {
            fill(&mut database, None, "room", size);
            database.run("pexpire room 100");
            database.now = database.now.plus(1_000);
        }
        Shape::MostlyHidden => {
            fill(&mut database, Some(leases[0]), "room", size);
            revoke(&mut database, leases[0]);
        }
        Shape::TwoLeases => {
            leases.into_iter().for_each(|lease| fill(&mut database, Some(lease), "room", size));
        }
        Shape::ManyKeys => database.transact(|at| {
            (0..size).for_each(|key| _ = call(at, None, &format!("sadd k{key} m")));
        }),
    }
    fill(&mut database, None, "room", 20);
    // This read indexes the records of a revoked lease.
    database.run("scard room");
    database
}

#[test]
fn the_work_of_reading_a_bag_does_not_grow_with_it() {
    use Shape::{ManyKeys, MostlyExpired, MostlyHidden, Plain, TwoLeases};
    // A line that begins with `with` has a lease, which has added `own1` and `own2`.
    let lines = "scard room|srandmember room|srandmember room 5|srandmember room -5|sscan room 0|\
        sscan room 1125899906842624 count 100|spop room|smove room hall m3|exists room|ttl room|\
        type room|with srem room own1|with del room|sadd room new;scard room|dbsize|scan 0|\
        scan 2305843009213693952|randomkey";
    for shape in [Plain, MostlyExpired, MostlyHidden, TwoLeases, ManyKeys] {
        let mut databases = SIZES.map(|size| shaped(shape, size));
        let mut measure = |line: &str| {
            databases.each_mut().map(|database| {
                let [own, leaving] = [(); 2].map(|()| grant(database));
                database.transact(|at| call(at, Some(own), "sadd room own1 own2"));
                database.transact(|at| call(at, Some(leaving), "sadd room a b c"));
                revoke(database, leaving);
                let lease = line.starts_with("with ").then_some(own);
                let commands = line.trim_start_matches("with ").split(';');
                Work::of(|| database.transact(|at| commands.for_each(|it| _ = call(at, lease, it))))
            })
        };
        for line in lines.split('|') {
            let [small, large] = measure(line);
            assert!(large.is_about(small), "{shape:?}, {line}: {small:?} and {large:?}");
        }
        if let Plain = shape {
            let [small, large] = measure("smembers room");
            assert!(!large.is_about(small), "the count notices work that grows");
        }
    }
}

#[test]
fn a_large_revocation_is_indexed_in_steps_and_only_once() {
    let mut database = bag(Policy::Newest);
    let [first, second, third] = [(); 3].map(|()| grant(&mut database));
    for (lease, count) in [(first, 6_000), (second, 4_000), (third, 2_000)] {
        fill(&mut database, Some(lease), "room", count);
    }
    let is_flat = |work: Work| work.visits < 2_000;
    assert!(is_flat(Work::of(|| revoke(&mut database, first))));
    assert_eq!(database.run("scard room"), ":4000 ", "a reader finishes the work");
    assert!(Work::of(|| _ = database.run("scard room")).visits < 10);

    revoke(&mut database, second);
    let mut halted = 0;
    let reply = loop {
        let meter = Meter::new(None);
        meter.begin(Allowance::SHORT);
        database.meter = Some(meter);
        let reply = database.run("scard room");
        if reply != format!("-{} ", Failure::NeedsLongRun) {
            break reply;
        }
        halted += 1;
        assert!(halted < 100, "a halted read keeps its progress");
    };
    assert_eq!(reply, ":2000 ");
    assert!(halted > 0, "the work is metered");
    database.meter = None;

    revoke(&mut database, third);
    while database.gc_step() {}
    assert!(Work::of(|| assert_eq!(database.run("scard room"), ":0 ")).visits < 10);
}

#[test]
fn a_scan_of_a_bag_continues_on_another_node() {
    let names: Vec<_> = (0..700).map(|number| format!("m{number}")).collect();
    for (scan, add, remove) in [("sscan room", "sadd room", "srem room"), ("scan", "sadd", "del")] {
        let value = if scan == "scan" { "m" } else { "" };
        let mut nodes = [(); 2].map(|()| bag(Policy::Newest));
        for (forwards, backwards) in names.iter().zip(names.iter().rev()) {
            nodes[0].run(&format!("{add} {forwards} {value}"));
            nodes[1].run(&format!("{add} {backwards} {value}"));
        }
        let mut seen = Vec::new();
        let mut cursor = 0;
        for step in 0.. {
            let (next, found) = page(&nodes[step % 2].run(&format!("{scan} {cursor} count 20")));
            assert!(found.len() <= 21, "{found:?}");
            seen.extend(found.into_iter().filter(|name| name.starts_with('m')));
            cursor = next;
            if cursor == 0 {
                break;
            }
            for node in &mut nodes {
                node.run(&format!("{add} passing{step} {value}"));
                node.run(&format!("{remove} passing{}", step / 2));
                node.run(&format!("expire room {}", 1_000 + step));
                node.run(&format!("expire m{step} {}", 1_000 + step));
                node.run(&format!("{add} m{} {value}", 3 * step));
            }
        }
        assert_eq!(seen.len(), names.len(), "{scan}");
        assert_eq!(BTreeSet::from_iter(&seen), BTreeSet::from_iter(&names), "{scan}");
    }
}

#[test]
fn randomkey_is_charged_for_the_hidden_records_that_it_passes() {
    const HIDDEN: u64 = 5_000;
    let owner_down = OwnerDown::Hide;
    let mut database = Database::of(&TableConfig { owner_down, ..TableConfig::default() });
    let lease = grant(&mut database);
    database.transact(|at| {
        (0..HIDDEN).for_each(|key| _ = call(at, Some(lease), &format!("set k{key} v")));
    });
    revoke(&mut database, lease);
    database.run("set shown v");
    let meter = Meter::new(None);
    meter.begin(Allowance::LONG);
    database.meter = Some(meter.clone());
    (0..20).for_each(|_| assert_eq!(database.run("randomkey"), "$5 shown "));
    assert!(meter.spent() > HIDDEN, "{}", meter.spent());
}

/// A write to a bag. An owner is the number of a lease, or `None` for the process.
#[derive(Clone, Debug)]
enum Change {
    Add {
        owner: Option<usize>,
        key: usize,
        members: std::ops::Range<usize>,
    },
    Remove {
        owner: Option<usize>,
        key: usize,
        member: usize,
    },
    Delete {
        owner: Option<usize>,
        key: usize,
    },
    Expire {
        key: usize,
        seconds: u64,
    },
    /// Revokes a lease, and takes a new one in its place.
    Revoke(usize),
}

#[derive(Clone, Debug)]
enum Step {
    /// Each change has a flag that is true if the reads are compared after it.
    Transaction(Vec<(Change, bool)>),
    RolledBack(Change, Change),
    Wait(u64),
    Revoke(usize),
    ProcessDownAndUp,
    CollectGarbage,
}

const LEASES: usize = 3;

/// A number of members that the index needs several steps to process.
const MANY: usize = 300;

/// Returns a plain key, one with a zero byte, and one that looks like a record of a collection.
fn keys() -> [Vec<u8>; 3] {
    [b"a".to_vec(), b"a\0b".to_vec(), b"\xff\x54\xff\x01\x01kf".to_vec()]
}

fn change() -> impl Strategy<Value = Change> + Clone {
    let target = || (prop::option::weighted(0.75, 0..LEASES), 0..3_usize, 0..3_usize);
    prop_oneof![
        8 => target().prop_map(|(owner, key, it)| Change::Add { owner, key, members: it..it + 1 }),
        1 => target().prop_map(|(owner, key, _)| Change::Add { owner, key, members: 0..MANY }),
        5 => target().prop_map(|(owner, key, member)| Change::Remove { owner, key, member }),
        2 => target().prop_map(|(owner, key, _)| Change::Delete { owner, key }),
        2 => (0..3_usize, 1..4_u64).prop_map(|(key, seconds)| Change::Expire { key, seconds }),
        2 => (0..LEASES).prop_map(Change::Revoke),
    ]
    .boxed()
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop::collection::vec((change(), any::<bool>()), 1..6).prop_map(Step::Transaction),
        1 => (change(), change()).prop_map(|(kept, dropped)| Step::RolledBack(kept, dropped)),
        2 => (1..3_u64).prop_map(Step::Wait),
        2 => (0..LEASES).prop_map(Step::Revoke),
        1 => Just(Step::ProcessDownAndUp),
        2 => Just(Step::CollectGarbage),
    ]
}

/// A bag as a plain map from key, member and owner to the seconds that the copy has left.
#[derive(Clone)]
struct Model {
    copies: BTreeMap<(usize, usize, Option<usize>), Option<u64>>,
    leases: [LeaseId; LEASES],
    /// False if each write of an object replaces the copies of all owners.
    keeps_copies: bool,
}

impl Model {
    fn members(&self, key: usize) -> BTreeSet<usize> {
        self.copies.keys().filter(|copy| copy.0 == key).map(|copy| copy.1).collect()
    }

    /// Removes the copies of `owner` that `chosen` selects, or those of all owners if it is the
    /// process. Returns the reply of SREM or DEL.
    fn remove(&mut self, owner: Option<usize>, chosen: impl Fn(usize, usize) -> bool) -> usize {
        let before = self.copies.len();
        self.copies.retain(|it, _| !chosen(it.0, it.1) || owner.is_some() && it.2 != owner);
        usize::from(self.copies.len() < before)
    }

    /// Makes a change here and in the transaction, and compares the replies.
    fn apply(&mut self, at: &mut Transaction<'_>, change: &Change) {
        let name = |key: usize| quote(&keys()[key]);
        let (owner, line, reply) = match *change {
            Change::Add { owner, key, ref members } => {
                let before = self.members(key);
                if !self.keeps_copies {
                    self.remove(None, |it, member| it == key && members.contains(&member));
                }
                self.copies.extend(members.clone().map(|member| ((key, member, owner), None)));
                let words: String = members.clone().map(|member| format!(" m{member}")).collect();
                let new = members.clone().filter(|member| !before.contains(member)).count();
                (owner, format!("sadd {}{words}", name(key)), new)
            }
            Change::Remove { owner, key, member } => {
                let reply = self.remove(owner, |one, other| (one, other) == (key, member));
                (owner, format!("srem {} m{member}", name(key)), reply)
            }
            Change::Delete { owner, key } => {
                (owner, format!("del {}", name(key)), self.remove(owner, |it, _| it == key))
            }
            Change::Expire { key, seconds } => {
                let copies = self.copies.iter_mut().filter(|(copy, _)| copy.0 == key);
                copies.for_each(|(_, left)| *left = Some(seconds));
                let reply = usize::from(!self.members(key).is_empty());
                (None, format!("expire {} {seconds}", name(key)), reply)
            }
            Change::Revoke(lease) => {
                assert!(at.revoke_lease(USER, self.leases[lease]).unwrap());
                self.leases[lease] = at.grant_lease(USER, TERM).unwrap();
                self.copies.retain(|copy, _| copy.2 != Some(lease));
                return;
            }
        };
        let lease = owner.map(|owner| self.leases[owner]);
        assert_eq!(call(at, lease, &line), format!(":{reply} "), "{change:?}");
    }

    /// Compares all reads. SMISMEMBER reads the records, and all other commands read the index.
    fn check(&self, at: &mut Transaction<'_>) {
        let mut existing = BTreeSet::new();
        for (key, bytes) in keys().into_iter().enumerate() {
            let name = quote(&bytes);
            let members = self.members(key);
            let mut names: Vec<_> = members.iter().map(|member| format!("m{member}")).collect();
            names.sort();
            assert_eq!(call(at, None, &format!("scard {name}")), format!(":{} ", names.len()));
            assert_eq!(strings(&call(at, None, &format!("smembers {name}"))), names);
            let (mut cursor, mut scanned) = page(&call(at, None, &format!("sscan {name} 0")));
            while cursor > 0 {
                let (next, more) =
                    page(&call(at, None, &format!("sscan {name} {cursor} count 99")));
                scanned.extend(more);
                cursor = next;
            }
            scanned.sort();
            assert_eq!(scanned, names);
            let has = [0, 1, 2, MANY - 1].map(|it| format!(":{}", u8::from(members.contains(&it))));
            let line = format!("smismember {name} m0 m1 m2 m{}", MANY - 1);
            assert_eq!(strings(&call(at, None, &line)), has);
            let copies = self.copies.iter().filter(|(copy, _)| copy.0 == key);
            let ttl = match copies.map(|(_, left)| left.unwrap_or(u64::MAX)).max() {
                None => -2,
                Some(u64::MAX) => -1,
                Some(seconds) => seconds.cast_signed(),
            };
            assert_eq!(call(at, None, &format!("ttl {name}")), format!(":{ttl} "));
            existing.extend((!members.is_empty()).then_some(bytes));
        }
        assert_eq!(call(at, None, "dbsize"), format!(":{} ", existing.len()));
        let mut listed = BTreeSet::new();
        at.for_each_key(|key| assert!(listed.insert(key.to_vec())));
        assert_eq!(listed, existing);
        assert_eq!(
            at.random_key().map(|key| existing.contains(&*key)),
            existing.first().map(|_| true)
        );
    }

    fn take_step(&mut self, database: &mut Database, step: &Step) {
        match step {
            Step::Transaction(changes) => database.transact(|at| {
                for (change, is_checked) in changes {
                    self.apply(at, change);
                    if *is_checked {
                        self.check(at);
                    }
                }
            }),
            Step::RolledBack(kept, dropped) => database.transact(|at| {
                self.apply(at, kept);
                let _ = at.attempt(|at| {
                    let mut model = self.clone();
                    model.apply(at, dropped);
                    model.check(at);
                    Err::<(), _>(TransactionError::Halted)
                });
                self.check(at);
            }),
            Step::Wait(seconds) => {
                database.now = database.now.plus(seconds * 1_000);
                self.copies.retain(|_, left| left.is_none_or(|left| left > *seconds));
                self.copies.values_mut().flatten().for_each(|left| *left -= seconds);
            }
            Step::Revoke(lease) => {
                revoke(database, self.leases[*lease]);
                self.leases[*lease] = grant(database);
                self.copies.retain(|copy, _| copy.2 != Some(*lease));
            }
            Step::ProcessDownAndUp => {
                database.set_up(false);
                let mut model = self.clone();
                model.copies.retain(|copy, _| copy.2.is_some());
                database.transact(|at| model.check(at));
                database.set_up(true);
            }
            Step::CollectGarbage => _ = database.gc_step(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_iters: 200, ..Default::default() })]

    #[test]
    fn a_bag_agrees_with_a_model(
        keeps_copies in prop::bool::weighted(0.8),
        steps in prop::collection::vec((step(), any::<bool>()), 1..30),
    ) {
        let mut database = bag(if keeps_copies { Policy::Newest } else { Policy::LastWriterWins });
        let leases = [(); LEASES].map(|()| grant(&mut database));
        let mut model = Model { copies: BTreeMap::new(), leases, keeps_copies };
        for (step, is_checked) in &steps {
            model.take_step(&mut database, step);
            // If the step is not checked, no read completes the index, so the next writes find it
            // incomplete.
            if *is_checked {
                database.transact(|at| model.check(at));
            }
        }
        database.transact(|at| model.check(at));
    }
}
