//! Mutants of captures, backups and restores.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "store: a capture does not get what a write replaces",
        seeds: 4000,
        file: "store/mod.rs",
        right: "        self.captures.keep(&self.records, part.map_or(key, |part| part.key));\n",
        wrong: "",
    },
    Mutant {
        name: "store: a capture does not get the collection of a member",
        seeds: 4000,
        file: "store/mod.rs",
        right: "part.map_or(key, |part| part.key)",
        wrong: "key",
    },
    Mutant {
        name: "store: a capture gets keys that its walk has passed",
        seeds: 4000,
        file: "capture.rs",
        right: "u128::from(position) < self.passed || ",
        wrong: "",
    },
    Mutant {
        name: "store: the walk of a capture does not skip changed keys",
        seeds: 4000,
        file: "capture.rs",
        right: " && !captured.key().is_some_and(is_changed)",
        wrong: "",
    },
    Mutant {
        name: "data: a restore adds to the collection that a key holds",
        seeds: 4000,
        file: "saved.rs",
        right: "if self.is_first {",
        wrong: "if transaction.members(key, CollectionType::List).is_err() {",
    },
    Mutant {
        name: "data: a restored collection does not expire",
        seeds: 4000,
        file: "saved.rs",
        right: "transaction.set_expiry(key, Some(at))",
        wrong: "Ok(drop(at))",
    },
];
