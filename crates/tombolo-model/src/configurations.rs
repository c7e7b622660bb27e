//! The configurations to explore.
//!
//! No single search can combine all faults, so each configuration allows a few. The rules must hold
//! in all of [`small`] and [`large`]. Each configuration of [`wrong`] runs a wrong variant of the
//! rules, and the search must find a violation.
//!
//! Some bugs need more steps than a search can reach. A configuration may therefore have a
//! *prelude*: fixed steps that lead to the first state, such as "A writes, and only C receives the
//! op".

use crate::action::{Action, Kind};
use crate::bounds::{Bounds, Budget, Family, Rules, Variant};

const SIBLING: Rules = Rules {
    family: Family::Sibling,
    resolves: false,
    hide: false,
    done_in_steps: false,
    wrong: None,
};
const IN_STEPS: Rules = Rules { done_in_steps: true, ..SIBLING };
const RESOLVING: Rules = Rules { resolves: true, ..SIBLING };
const HIDE: Rules = Rules { hide: true, ..SIBLING };
const LWW: Rules = Rules { family: Family::LastWriterWins, ..SIBLING };
const LWW_IN_STEPS: Rules = Rules { done_in_steps: true, ..LWW };

const NOTHING: Budget = Budget {
    operations: 0,
    deletes: 0,
    breaks: 0,
    links: 0,
    drops: 0,
    cuts: 0,
    sync_requests: 0,
    crashes: 0,
    restarts: 0,
};
/// A budget of three operations, of which at most one is a delete.
const THREE: Budget = Budget { operations: 3, deletes: 1, ..NOTHING };
const THREE_AND_A_FLAP: Budget = Budget { breaks: 1, links: 1, ..THREE };
const THREE_AND_A_RESTART: Budget = Budget { crashes: 1, restarts: 1, links: 1, ..THREE };

const BASE: Bounds = Bounds {
    name: "",
    rules: SIBLING,
    nodes: 3,
    keys: 1,
    budget: NOTHING,
    unlinked: [false; 3],
    knows_only_peers: false,
    prelude: &[],
    fast_clocks: false,
    alone: false,
    writers_in_order: false,
};
const TWO: Bounds = Bounds { nodes: 2, ..BASE };
/// Chains of three nodes, named by the missing link.
const NO_AB: [bool; 3] = [true, false, false];
const NO_AC: [bool; 3] = [false, true, false];
const NO_BC: [bool; 3] = [false, false, true];

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

const fn put(at: usize) -> Action {
    Action::Write { at, key: 0, kind: Kind::Put, fast: false }
}

const fn delete(at: usize) -> Action {
    Action::Write { at, key: 0, kind: Kind::Delete, fast: false }
}

const fn gets(to: usize, from: usize) -> Action {
    Action::Deliver { from, to }
}

/// A prelude after which all nodes have one value.
const ONE_VALUE: &[Action] = &[put(A), gets(B, A), gets(C, A)];
/// A has written and deleted the key, and B has received both.
const DELETED_AT_B: &[Action] = &[put(A), delete(A), gets(B, A), gets(B, A)];
/// B has written and deleted the key, and A has received both.
const DELETED_AT_A: &[Action] = &[put(B), delete(B), gets(A, B), gets(A, B)];
/// B has written and deleted the key, and C has received both.
const DELETED_AT_C: &[Action] = &[put(B), delete(B), gets(C, B), gets(C, B)];
/// B deleted A's value. C received the delete and wrote a new value. A has the new value, but not
/// the delete.
const DELETED_BETWEEN: &[Action] = &[put(A), gets(B, A), delete(B), gets(C, B), put(C), gets(A, C)];
/// B deleted A's value, C wrote a new value that A received without the delete, and then the link
/// between A and B broke.
const DELETED_AND_UNLINKED: &[Action] =
    &[put(A), gets(B, A), delete(B), gets(C, B), put(C), gets(A, C), Action::Break { pair: 0 }];
/// C has deleted A's value, and received an older value from B. A has the delete, but not B's
/// value.
const OLDER_ON_ITS_WAY: &[Action] =
    &[put(A), gets(C, A), put(B), delete(C), gets(C, B), gets(A, C)];

/// Large configurations in which the rules must hold. Exploring them takes minutes on two cores.
#[must_use]
pub fn large() -> Vec<Bounds> {
    let mut all = large_sibling();
    all.extend(large_lww());
    all.extend(large_stable_and_hidden());
    all
}

fn large_sibling() -> Vec<Bounds> {
    // Two nodes have far fewer states than three, so they can afford every fault at once.
    let faults = Budget { cuts: 1, drops: 1, deletes: 2, operations: 4, ..THREE_AND_A_FLAP };
    let restart = Budget { operations: 2, links: 2, ..THREE_AND_A_RESTART };
    vec![
        Bounds {
            name: "sibling, 2 nodes, every link fault",
            budget: faults,
            writers_in_order: true,
            ..TWO
        },
        Bounds {
            name: "sibling, 2 nodes, 2 keys",
            budget: Budget { cuts: 1, ..THREE_AND_A_FLAP },
            keys: 2,
            rules: IN_STEPS,
            writers_in_order: true,
            ..TWO
        },
        Bounds {
            name: "sibling, 3 nodes, a link breaks and returns",
            budget: THREE_AND_A_FLAP,
            writers_in_order: true,
            ..BASE
        },
        Bounds {
            // Until B and C link, neither gets the ops of the other: only an origin sends its own.
            name: "sibling, 3 nodes, a chain closes",
            budget: Budget { links: 1, ..THREE },
            unlinked: NO_BC,
            ..BASE
        },
        Bounds {
            name: "sibling, 3 nodes, a sync in steps is cut, a queue dropped",
            budget: Budget { sync_requests: 1, cuts: 1, drops: 1, operations: 2, ..THREE },
            rules: IN_STEPS,
            writers_in_order: true,
            ..BASE
        },
        Bounds {
            name: "sibling, 3 nodes, one restarts empty",
            budget: restart,
            writers_in_order: true,
            ..BASE
        },
    ]
}

fn large_lww() -> Vec<Bounds> {
    vec![
        Bounds {
            name: "lww, 2 nodes, a link breaks and returns, any clocks",
            rules: LWW,
            budget: THREE_AND_A_FLAP,
            fast_clocks: true,
            ..TWO
        },
        Bounds {
            name: "lww, 2 nodes, one restarts empty, any clocks",
            rules: LWW,
            budget: THREE_AND_A_RESTART,
            fast_clocks: true,
            ..TWO
        },
        Bounds {
            name: "lww, 2 nodes, one restarts and may write alone",
            rules: LWW_IN_STEPS,
            budget: THREE_AND_A_RESTART,
            alone: true,
            ..TWO
        },
        Bounds {
            name: "lww, 3 nodes, a link breaks",
            rules: LWW,
            budget: Budget { breaks: 1, ..THREE },
            writers_in_order: true,
            ..BASE
        },
        Bounds {
            name: "lww, 3 nodes, a value comes late, a sync in steps",
            rules: LWW_IN_STEPS,
            budget: Budget { sync_requests: 1, ..NOTHING },
            prelude: OLDER_ON_ITS_WAY,
            ..BASE
        },
        Bounds {
            name: "lww, 3 nodes, one value, one restarts empty",
            rules: LWW,
            budget: Budget { operations: 2, ..THREE_AND_A_RESTART },
            prelude: ONE_VALUE,
            ..BASE
        },
        Bounds {
            // C knows only B, and must not treat the delete as stable before it learns of A.
            name: "lww, 3 nodes, first contact",
            rules: LWW,
            budget: Budget { operations: 1, links: 1, ..NOTHING },
            prelude: DELETED_AT_C,
            unlinked: NO_AC,
            knows_only_peers: true,
            ..BASE
        },
    ]
}

fn large_stable_and_hidden() -> Vec<Bounds> {
    vec![
        Bounds {
            name: "collapse, 3 nodes",
            rules: RESOLVING,
            budget: THREE,
            writers_in_order: true,
            ..BASE
        },
        Bounds {
            name: "collapse, 3 nodes, a delete comes late",
            rules: RESOLVING,
            budget: Budget { operations: 1, deletes: 1, breaks: 2, ..NOTHING },
            prelude: DELETED_BETWEEN,
            ..BASE
        },
        Bounds {
            name: "hide, 2 nodes, one restarts empty",
            rules: HIDE,
            budget: Budget {
                operations: 4,
                deletes: 2,
                breaks: 1,
                links: 2,
                ..THREE_AND_A_RESTART
            },
            ..TWO
        },
        Bounds {
            name: "hide, 3 nodes, one restarts empty",
            rules: HIDE,
            budget: Budget { operations: 2, ..THREE_AND_A_RESTART },
            ..BASE
        },
    ]
}

/// Smaller configurations in which the rules must hold. They take seconds, even in a debug build.
#[must_use]
pub fn small() -> Vec<Bounds> {
    let two = Budget { operations: 2, ..THREE };
    vec![
        Bounds {
            name: "sibling, 2 nodes",
            budget: Budget { cuts: 1, ..THREE_AND_A_FLAP },
            writers_in_order: true,
            ..TWO
        },
        Bounds {
            name: "sibling, 3 nodes",
            budget: Budget { breaks: 1, links: 1, ..two },
            rules: IN_STEPS,
            ..BASE
        },
        Bounds {
            name: "lww, 2 nodes",
            rules: LWW_IN_STEPS,
            budget: Budget { sync_requests: 1, drops: 1, ..THREE },
            ..TWO
        },
        Bounds {
            name: "lww, 2 nodes, restart",
            rules: LWW,
            budget: THREE_AND_A_RESTART,
            writers_in_order: true,
            ..TWO
        },
        Bounds { name: "lww, 3 nodes", rules: LWW, budget: THREE, writers_in_order: true, ..BASE },
        Bounds {
            name: "lww, 3 nodes, a value comes late",
            rules: LWW_IN_STEPS,
            budget: Budget { sync_requests: 1, ..NOTHING },
            prelude: OLDER_ON_ITS_WAY,
            ..BASE
        },
        Bounds { name: "collapse, 2 nodes", rules: RESOLVING, budget: THREE, ..TWO },
        Bounds { name: "hide, 2 nodes", rules: HIDE, budget: THREE_AND_A_RESTART, ..TWO },
    ]
}

/// One configuration for each wrong variant, in which the search must find a violation.
#[must_use]
pub fn wrong() -> Vec<Bounds> {
    let mut all = wrong_sync();
    all.extend(wrong_stability());
    all
}

fn case(wrong: Variant, rules: Rules, bounds: Bounds) -> Bounds {
    Bounds { name: "wrong variant", rules: Rules { wrong: Some(wrong), ..rules }, ..bounds }
}

fn wrong_sync() -> Vec<Bounds> {
    let two = Budget { operations: 2, ..NOTHING };
    let with_sync = Budget { sync_requests: 1, ..two };
    let linked = Budget { links: 1, ..two };
    let deleted = Budget { deletes: 1, ..two };
    vec![
        // The response's `seen` covers an op that arrived after the scan, and so was never sent.
        case(Variant::SeenReadAtTheEnd, SIBLING, Bounds { budget: with_sync, ..TWO }),
        case(
            // A newer value replaces an old one during the responder's scan, and the requester gets
            // neither.
            Variant::NothingNewerThanBegin,
            SIBLING,
            Bounds { budget: linked, unlinked: NO_AC, ..BASE },
        ),
        case(
            // The requester's `seen` covers the delete, but the requester keeps the value that the
            // delete replaced.
            Variant::ResponseWithoutPendingRemovals,
            SIBLING,
            Bounds { budget: Budget { links: 1, ..deleted }, unlinked: NO_BC, ..BASE },
        ),
        case(
            // The responder receives a newer value after its response has begun. The requester
            // removes the old value, and does not get the new one.
            Variant::DeadFromRequestersList,
            SIBLING,
            Bounds { budget: linked, unlinked: NO_AB, ..BASE },
        ),
        case(
            // The requester refuses the entries, because its `seen` covers them already.
            Variant::SeenMovesFirst,
            SIBLING,
            Bounds { budget: Budget { cuts: 1, ..linked }, unlinked: NO_AB, ..TWO },
        ),
        case(
            // A dead value arrives after the removals and before `seen` advances.
            Variant::RemovalsWorkedOutOnce,
            IN_STEPS,
            Bounds { budget: Budget { sync_requests: 1, ..deleted }, ..BASE },
        ),
        // A newer write arrives before the value that it replaces.
        case(Variant::NoPendingRemovals, SIBLING, Bounds { budget: deleted, ..BASE }),
        // Without a tombstone, only the clock tells a new process how high its timestamp must be.
        case(Variant::BeginWithoutClock, LWW, Bounds { budget: THREE_AND_A_RESTART, ..TWO }),
        case(
            // C has dropped the tombstone, which A still needs to remove an older value in transit.
            Variant::TombstonesRemoved,
            LWW_IN_STEPS,
            Bounds {
                budget: Budget { sync_requests: 1, ..NOTHING },
                prelude: OLDER_ON_ITS_WAY,
                ..BASE
            },
        ),
    ]
}

fn wrong_stability() -> Vec<Bounds> {
    let linked = Budget { operations: 1, links: 1, ..NOTHING };
    let late = Budget { operations: 1, ..NOTHING };
    let restart = Budget { operations: 1, deletes: 0, sync_requests: 1, ..THREE_AND_A_RESTART };
    vec![
        case(
            // All linked peers of B have the delete, but C may still make an older write.
            Variant::LinkedPeersOnly,
            LWW,
            Bounds { budget: linked, unlinked: NO_BC, prelude: DELETED_AT_A, ..BASE },
        ),
        // The reporter also has an older write, which is still in transit to the receiver.
        case(Variant::ReportCountsAtOnce, LWW, Bounds { budget: THREE, ..BASE }),
        case(
            // The pending report names a write that was lost with its process.
            Variant::WaitingReportHidesOthers,
            LWW,
            Bounds {
                budget: Budget { operations: 1, crashes: 1, ..NOTHING },
                unlinked: NO_BC,
                prelude: DELETED_AT_B,
                ..BASE
            },
        ),
        case(
            // C has never met A, and the reports of B do not mention A.
            Variant::ReportsWithoutMembership,
            LWW,
            Bounds {
                budget: linked,
                unlinked: NO_AC,
                knows_only_peers: true,
                prelude: DELETED_AT_C,
                ..BASE
            },
        ),
        // The new process does not know yet how high its timestamps must be.
        case(Variant::FreshProcessWrites, LWW, Bounds { budget: THREE_AND_A_RESTART, ..TWO }),
        case(
            // A lacks the delete between the two values, which makes them look like siblings.
            Variant::ResolvedBeforeStable,
            RESOLVING,
            Bounds { budget: late, prelude: DELETED_BETWEEN, ..BASE },
        ),
        case(
            // Only B could tell A about the delete, and the link between them is down.
            Variant::ResolvedByLinkedPeers,
            RESOLVING,
            Bounds { budget: Budget { breaks: 1, ..late }, prelude: DELETED_AND_UNLINKED, ..BASE },
        ),
        // A third node still has entries of the crashed process, and sends them in a sync.
        case(Variant::SupersededPutAgain, HIDE, Bounds { budget: restart, ..BASE }),
    ]
}
