//! Generates random histories: the writes of three origins, whose ops the tests then deliver to
//! replicas.

use super::setup::Setup;
use super::{ORIGINS, Op, Replica};
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{Change, Millis, VersionVector};

/// The writes of three origins. Each origin writes in order, and has received some of the others'
/// ops.
pub struct History {
    pub setup: Setup,
    pub ops: Vec<Vec<Op>>,
    pub origins: Vec<Replica>,
    /// `seen` of each origin, at every moment.
    pub seen: Vec<Vec<VersionVector>>,
}

/// Generates a history for a table with one of `setups`.
pub fn history(setups: impl Strategy<Value = Setup>) -> impl Strategy<Value = History> {
    (setups, vec(action(), 1..60)).prop_map(|(setup, actions)| History::of(setup, &actions))
}

impl History {
    fn of(setup: Setup, actions: &[Action]) -> History {
        let origins = ORIGINS.into_iter().map(|id| Replica::new(id, &setup)).collect();
        let ops = vec![Vec::new(); ORIGINS.len()];
        let seen = vec![vec![VersionVector::new()]; ORIGINS.len()];
        let mut history = History { setup, ops, origins, seen };
        let mut now = Millis(1_000);
        for action in actions {
            history.perform(action, &mut now);
            for (seen, origin) in history.seen.iter_mut().zip(&history.origins) {
                seen.push(origin.table.seen());
            }
        }
        history
    }

    fn perform(&mut self, action: &Action, now: &mut Millis) {
        let History { setup, ops, origins, .. } = self;
        match action {
            Action::Write { at, key, value, delete, expires, later } => {
                *now = now.plus(*later);
                let value = value % 4;
                let expires = expires.map(|after| now.plus(after));
                let change = match delete {
                    true => Change::Delete,
                    false => Change::Put { value: &[value], expires, owner: None },
                };
                ops[*at].extend(origins[*at].write(*now, &setup.key(*key, value), change));
            }
            Action::Receive { at, from } if at != from => {
                origins[*at].deliver(ops, *from);
            }
            Action::Receive { .. } => {}
            Action::Alter { at } => {
                let next = origins[*at].config_version + 1;
                if next <= setup.last_config_version() {
                    origins[*at].adopt(next);
                }
            }
            Action::Resolve { at, key, value } => {
                let key = setup.key(*key, value % 4);
                ops[*at].extend(origins[*at].resolve(*now, &key, value % 3 > 0));
            }
            Action::Hide { at, up } if setup.hides => {
                let up = ORIGINS.into_iter().zip(up).filter(|(id, up)| **up || *id == ORIGINS[*at]);
                let up = up.map(|(id, _)| id).collect();
                origins[*at].table.set_owners(Some(up));
            }
            Action::Hide { .. } => {}
        }
    }
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "{:?}", self.setup)?;
        f.debug_list().entries(self.ops.iter().flatten()).finish()
    }
}

/// One step of an origin while a history is generated.
#[derive(Clone, Debug)]
enum Action {
    Write { at: usize, key: u8, value: u8, delete: bool, expires: Option<u64>, later: u64 },
    Receive { at: usize, from: usize },
    Alter { at: usize },
    Resolve { at: usize, key: u8, value: u8 },
    Hide { at: usize, up: [bool; 3] },
}

fn action() -> impl Strategy<Value = Action> {
    let delete = proptest::bool::weighted(0.3);
    let expires = proptest::option::weighted(0.1, 0u64..60);
    // Time often stands still, so that different origins get equal timestamps.
    let later = prop_oneof![Just(0u64), 0u64..3];
    let write = (0usize..3, 0u8..4, any::<u8>(), delete, expires, later).prop_map(
        |(at, key, value, delete, expires, later)| {
            let expires = expires.filter(|_| !delete);
            Action::Write { at, key, value, delete, expires, later }
        },
    );
    let receive = (0usize..3, 0usize..3).prop_map(|(at, from)| Action::Receive { at, from });
    let resolve = (0usize..3, 0u8..4, any::<u8>());
    let hide = (0usize..3, any::<[bool; 3]>());
    prop_oneof![
        9 => write,
        6 => receive,
        1 => (0usize..3).prop_map(|at| Action::Alter { at }),
        1 => resolve.prop_map(|(at, key, value)| Action::Resolve { at, key, value }),
        1 => hide.prop_map(|(at, up)| Action::Hide { at, up }),
    ]
}
