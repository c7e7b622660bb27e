//! Syncs in single steps, interleaved with writes, ops, reports and broken links.

use super::{LEFT, RIGHT, config};
use crate::replica::history::{History, history};
use crate::replica::oracle::expected;
use crate::replica::responses::{RecordedResponses, exchange};
use crate::replica::setup::{Setup, altered, any_setup, plain};
use crate::replica::{ORIGINS, Replica};
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{Change, Millis, SweepScope, SyncGoal};

/// One step for two replicas that sync with each other. `left` says which replica it concerns, or
/// which one is the requester.
#[derive(Clone, Debug)]
enum Act {
    Deliver {
        left: bool,
        origin: usize,
    },
    Drop {
        left: bool,
        origin: usize,
    },
    Write {
        left: bool,
        key: u8,
        value: u8,
        delete: bool,
        expires: Option<u64>,
    },
    Resolve {
        left: bool,
        key: u8,
        value: u8,
        keep: bool,
    },
    Alter {
        left: bool,
    },
    Request {
        left: bool,
    },
    Respond {
        left: bool,
    },
    Arrive {
        left: bool,
    },
    Finish {
        left: bool,
    },
    /// Another node reports its `seen`. An origin reports what it had seen at some earlier moment.
    Report {
        left: bool,
        about: usize,
        at: prop::sample::Index,
    },
    DropStable {
        left: bool,
    },
    Break,
    /// This makes the two replicas differ for a while, so only some laws are checked with it.
    Sweep {
        left: bool,
    },
}

fn act() -> impl Strategy<Value = Act> {
    let left = any::<bool>;
    let delete = proptest::bool::weighted(0.3);
    prop_oneof![
        4 => (left(), 0usize..3).prop_map(|(left, origin)| Act::Deliver { left, origin }),
        1 => (left(), 0usize..3).prop_map(|(left, origin)| Act::Drop { left, origin }),
        2 => (left(), 0u8..4, 0u8..4, delete).prop_map(|(left, key, value, delete)| {
            Act::Write { left, key, value, delete, expires: None }
        }),
        1 => (left(), 0u8..4, 0u8..4, any::<bool>()).prop_map(|(left, key, value, keep)| {
            Act::Resolve { left, key, value, keep }
        }),
        1 => left().prop_map(|left| Act::Alter { left }),
        1 => left().prop_map(|left| Act::Request { left }),
        4 => left().prop_map(|left| Act::Respond { left }),
        4 => left().prop_map(|left| Act::Arrive { left }),
        4 => left().prop_map(|left| Act::Finish { left }),
        4 => (left(), 0usize..4, any::<prop::sample::Index>())
            .prop_map(|(left, about, at)| Act::Report { left, about, at }),
        2 => left().prop_map(|left| Act::DropStable { left }),
        1 => prop_oneof![9 => Just(Act::Request { left: true }), 1 => Just(Act::Break)],
    ]
}

fn act_with_expiry() -> impl Strategy<Value = Act> {
    let left = any::<bool>;
    let expiring = (left(), 0u8..4, 0u8..4, 0u64..60).prop_map(|(left, key, value, after)| {
        Act::Write { left, key, value, delete: false, expires: Some(after) }
    });
    prop_oneof![
        8 => act(),
        2 => expiring,
        1 => left().prop_map(|left| Act::Sweep { left }),
    ]
}

/// Two replicas, and the messages in flight between them.
struct Pair {
    setup: Setup,
    left: Replica,
    right: Replica,
    to_left: RecordedResponses,
    to_right: RecordedResponses,
    now: Millis,
}

impl Pair {
    fn new(setup: &Setup) -> Pair {
        let mut left = Replica::new(LEFT, setup);
        let mut right = Replica::new(RIGHT, setup);
        left.table.set_nodes(ORIGINS.into_iter().chain([RIGHT]).collect());
        right.table.set_nodes(ORIGINS.into_iter().chain([LEFT]).collect());
        Pair {
            setup: setup.clone(),
            left,
            right,
            to_left: RecordedResponses::default(),
            to_right: RecordedResponses::default(),
            now: Millis(1_000),
        }
    }

    /// Returns the chosen replica, the other one, and the messages in flight to the chosen one.
    fn sides(&mut self, left: bool) -> (&mut Replica, &mut Replica, &mut RecordedResponses) {
        let Pair { left: a, right: b, to_left, to_right, .. } = self;
        if left { (a, b, to_left) } else { (b, a, to_right) }
    }

    fn act(&mut self, history: &History, act: &Act) {
        let ops = &history.ops;
        self.now = self.now.plus(1);
        let now = self.now;
        match act {
            Act::Deliver { left, origin } => {
                self.sides(*left).0.deliver(ops, *origin);
            }
            Act::Drop { left, origin } => self.sides(*left).0.drop_next(ops, *origin),
            Act::Write { left, key, value, delete, expires } => {
                let expires = expires.map(|after| now.plus(after));
                let key = self.setup.key(*key, *value);
                let change = match delete {
                    true => Change::Delete,
                    false => Change::Put { value: &[*value], expires, owner: None },
                };
                self.sides(*left).0.write(now, &key, change);
            }
            Act::Resolve { left, key, value, keep } => {
                let key = self.setup.key(*key, *value);
                self.sides(*left).0.resolve(now, &key, *keep);
            }
            Act::Alter { left } => {
                let last = self.setup.last_config_version();
                let replica = self.sides(*left).0;
                replica.adopt(last.min(replica.config_version + 1));
            }
            Act::Report { left, about, at } => {
                let (replica, other, _) = self.sides(*left);
                let (about, seen) = match ORIGINS.get(*about) {
                    Some(origin) => (*origin, at.get(&history.seen[*about]).clone()),
                    None => (other.id, other.table.seen()),
                };
                replica.table.on_report(about, &seen, None, now);
            }
            Act::Break => self.part(),
            // Clocks differ by at most 1,000 ms, so the swept values have expired on every clock by
            // this time.
            Act::Sweep { left } => {
                let table = &mut self.sides(*left).0.table;
                while table.sweep(now.plus(1_000), SweepScope::All) {}
            }
            Act::DropStable { left } => {
                self.sides(*left).0.table.drop_stable(now);
            }
            Act::Request { left }
            | Act::Respond { left }
            | Act::Arrive { left }
            | Act::Finish { left } => {
                let (requester, responder, responses) = self.sides(*left);
                match act {
                    Act::Request { .. } => responses.request_sync(requester, responder),
                    Act::Respond { .. } => drop(responses.respond(requester, responder)),
                    Act::Arrive { .. } => drop(responses.arrive(requester, responder)),
                    _ => drop(responses.finish(requester, responder)),
                }
            }
        }
        self.left.check_counts();
        self.right.check_counts();
        self.left.check_nothing_older_shown();
        self.right.check_nothing_older_shown();
    }

    /// Breaks the link, and loses the messages that are in flight.
    fn part(&mut self) {
        self.left.table.detach(RIGHT);
        self.right.table.detach(LEFT);
        self.to_left.clear();
        self.to_right.clear();
    }

    /// Syncs both ways until neither replica has seen more. One sync is not enough: it may close a
    /// gap before ops that a replica has applied, which the other replica then lacks.
    fn settle(&mut self) {
        for _ in 0..2 + 2 * ORIGINS.len() * 60 {
            for left in [true, false] {
                let (requester, responder, responses) = self.sides(left);
                responses.request_sync(requester, responder);
            }
            for left in [true, false] {
                let (requester, responder, responses) = self.sides(left);
                responses.run(requester, responder);
            }
            if self.left.table.seen() == self.right.table.seen() {
                return;
            }
        }
        panic!("the two never came to have seen the same");
    }
}

/// Checks that two replicas are equal after syncs both ways, and have what the oracle computes.
fn check_pair(history: &History, acts: &[Act]) {
    let mut pair = Pair::new(&history.setup);
    for act in acts {
        pair.act(history, act);
    }
    pair.settle();
    pair.left.age();
    pair.right.age();
    let left = pair.left.snapshot();
    let right = pair.right.snapshot();
    assert_eq!(left.seen, right.seen);
    assert_eq!(left.fingerprint, right.fingerprint);
    // A delete that is stable need not be remembered.
    assert_eq!(pair.left.values(), pair.right.values());
    let received = pair.left.received.iter().chain(&pair.right.received);
    let expected = expected(&history.setup, received, &[]);
    assert!(expected.is_none_or(|expected| expected == pair.left.values()));
}

/// The responder's clock covers the timestamps of deletes whose tombstones are dropped
/// (rule "Syncs").
#[test]
fn a_write_after_a_sync_is_newer_than_a_delete_of_which_nothing_is_left() {
    let [mut here, mut there] =
        [LEFT, RIGHT].map(|id| Replica::new(id, &Setup::last_writer_wins()));
    let put = Change::Put { value: b"v", expires: None, owner: None };
    there.write(Millis(1_500), b"k", put);
    let delete = there.write(Millis(1_500), b"k", Change::Delete).unwrap();
    there.table.drop_stable(Millis(1_500));
    assert_eq!(there.table.tombstones(), 0);
    exchange(&mut here, &mut there, SyncGoal::Merge);
    // The clock of this node is behind.
    let written = here.write(Millis(1_000), b"k", put).unwrap();
    assert!(written.entry.timestamp > delete.entry.timestamp);
}

#[test]
fn a_paused_table_does_not_change_although_a_sync_was_under_way() {
    let [mut here, mut there] = [LEFT, RIGHT].map(|id| Replica::new(id, &Setup::siblings()));
    there.write(Millis(1_000), b"k", Change::Put { value: b"v", expires: None, owner: None });
    let mut responses = RecordedResponses::default();
    responses.request_sync(&mut here, &mut there);
    // The record has arrived, but the end of the sync has not.
    while here.table.is_empty() {
        assert!(responses.respond(&here, &mut there) || responses.arrive(&mut here, &there));
    }
    here.table.pause();
    let before = here.snapshot();
    responses.run(&mut here, &mut there);
    assert_eq!(here.snapshot(), before);
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn syncs_in_any_number_of_steps_make_two_tables_equal(
        history in history(plain()),
        acts in vec(act(), 0..150),
    ) {
        check_pair(&history, &acts);
    }

    #[test]
    fn syncs_make_two_tables_equal_also_if_they_were_altered(
        history in history(altered()),
        acts in vec(act(), 0..150),
    ) {
        check_pair(&history, &acts);
    }

    /// The histories of this test include values that expire.
    #[test]
    fn the_counts_agree_with_the_store_after_every_step(
        history in history(any_setup()),
        acts in vec(act_with_expiry(), 0..150),
    ) {
        let mut pair = Pair::new(&history.setup);
        for act in &acts {
            pair.act(&history, act);
        }
    }
}
