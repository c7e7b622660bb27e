//! Mutants of captures, backups and restores.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "store: a capture does not get what a write replaces",
        seeds: 4000,
        file: "store.rs",
        right: "        self.captures.keep(&self.records, key);\n",
        wrong: "",
    },
    Mutant {
        name: "store: a capture meets a member again that has left its page",
        seeds: 4000,
        file: "store.rs",
        right: "old.inspect(|old| self.captures.keep(&self.records, old.key()))",
        wrong: "old",
    },
    Mutant {
        name: "store: a capture does not get the collection of a member",
        seeds: 4000,
        file: "capture.rs",
        right: "self.keep_key(records, part.key);",
        wrong: "let _ = part;",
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
