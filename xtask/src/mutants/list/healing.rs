//! Mutants of rules 18 and 19: expired collections, and the room for a sync.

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
        name: "19: a hold outlasts the shortage",
        seeds: 0,
        file: "node/hold/shortage.rs",
        right: "if missing == 0 {",
        wrong: "if false {",
    },
];
