//! Mutants of a heal: expired collections, the room for a sync, and the leaders meanwhile.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "data: expired members are deleted",
        seeds: 0,
        file: "leftovers.rs",
        right: "is_reset || knowledge.is_level_15",
        wrong: "true",
    },
    Mutant {
        name: "data: a member that only this side has does not wait",
        seeds: 0,
        file: "leftovers.rs",
        right: "self.waits(is_known, fits)",
        wrong: "self.waits(false && is_known, fits)",
    },
    Mutant {
        name: "18: a sync restores nothing",
        seeds: 0,
        file: "sync/join.rs",
        right: "content.replica().reclaimed().contains(entry.dot)",
        wrong: "false",
    },
    Mutant {
        name: "18: a node drops what it has kept alive",
        seeds: 0,
        file: "content.rs",
        right: "replica.keeps(key, &entry, time, by)",
        wrong: "false",
    },
    Mutant {
        name: "data: a lifetime does not wait for its members",
        seeds: 0,
        file: "upkeep.rs",
        right: "!self.covers(&self.final_lifetimes, record)",
        wrong: "false",
    },
    Mutant {
        name: "18: the winner of expired lifetimes goes with the losers",
        seeds: 0,
        file: "replica/write.rs",
        right: "|| winner == Some(entry.dot)",
        wrong: "",
    },
    Mutant {
        name: "18: a chunk kills a reclaimed sibling",
        seeds: 0,
        file: "sync/join.rs",
        right: "!dot.is_in(&self.reclaimed)",
        wrong: "true",
    },
    Mutant {
        name: "18: a member that is reclaimed during a walk is dead",
        seeds: 5000,
        file: "sync/response.rs",
        right: "since.filter(|dots| !dots.is_empty())",
        wrong: "since.filter(|_| false)",
    },
    Mutant {
        name: "12: the leaders of a full cache wait for the merge",
        seeds: 0,
        file: "node/strangers.rs",
        right: "table.is_surveying(peer)",
        wrong: "false",
    },
    Mutant {
        name: "12: a cache executes before it has merged",
        seeds: 0,
        file: "node/leadership.rs",
        right: "!self.leads() || strangers",
        wrong: "true || strangers",
    },
    Mutant {
        name: "19: a join takes any memory",
        seeds: 0,
        file: "node/replication/room.rs",
        right: "admission != Some(Admission::Forced)",
        wrong: "false",
    },
    Mutant {
        name: "19: a survey does not count the dead records",
        seeds: 0,
        file: "sync/survey.rs",
        right: "self.bytes -= dead.bytes as i64;",
        wrong: "",
    },
    Mutant {
        name: "19: a concurrent value takes no room",
        seeds: 0,
        file: "sync/survey.rs",
        right: "seen.covers(entry.dot) || replica.remembers_deletes()",
        wrong: "true",
    },
    Mutant {
        name: "19: a hold outlasts the shortage",
        seeds: 0,
        file: "node/hold/shortage.rs",
        right: "if missing == 0 {",
        wrong: "if false {",
    },
];
