//! Mutants of rule 16: whole transactions, and catching up.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "16: a leader's op does not wait for those of the earlier leader",
        seeds: 1500,
        file: "early.rs",
        right: "dot.seq <= seen(dot.origin)",
        wrong: "dot.seq <= seen(dot.origin) || true",
    },
    Mutant {
        name: "16: an op after a gap does not move the horizon",
        seeds: 200,
        file: "table/arrivals.rs",
        right: "op.after.iter().chain([&op.entry.dot])",
        wrong: "op.after.iter().chain([&op.entry.dot]).take(0)",
    },
    Mutant {
        name: "16: a chunk hides that its source is catching up",
        seeds: 200,
        file: "sync/response.rs",
        right: "chunk.ahead = content.replica().ahead();",
        wrong: "",
    },
    Mutant {
        name: "16: a response hides the deletes during its walk",
        seeds: 0,
        file: "sync/response.rs",
        right: "response.purpose == Purpose::Join && !response.ahead.is_empty()",
        wrong: "false && !response.ahead.is_empty()",
    },
    Mutant {
        name: "16: a response is applied before the writes that it reflects",
        seeds: 200,
        file: "table/arrivals.rs",
        right: "!seen.includes(horizon)",
        wrong: "false && !seen.includes(horizon)",
    },
    Mutant {
        name: "16: a leader's ops do not follow its syncs",
        seeds: 0,
        file: "replica/basis.rs",
        right: "self.is_due = self.leads;",
        wrong: "",
    },
    Mutant {
        name: "16: a new leader's ops follow nothing",
        seeds: 1500,
        file: "replica/basis.rs",
        right: "(self.is_due || !self.leads)",
        wrong: "self.is_due",
    },
    Mutant {
        name: "16: the writes of a linked peer are given up",
        seeds: 2000,
        file: "node/catching_up.rs",
        right: "table.peer_has(member, dot)",
        wrong: "false && table.peer_has(member, dot)",
    },
    Mutant {
        name: "16: a table waits for processes that have ended",
        seeds: 2000,
        file: "node/catching_up.rs",
        right: "!members.has_ended(member)",
        wrong: "(true || members.has_ended(member))",
    },
    Mutant {
        name: "16: a chunk counts as old as the capture",
        seeds: 400,
        file: "sync/join.rs",
        right: "self.horizon.join(&chunk.seen_since);",
        wrong: "",
    },
    Mutant {
        name: "16: pieces that stop waiting do not move the horizon",
        seeds: 200,
        file: "sync/join.rs",
        right: "content.replica_mut().run_ahead(horizon.iter());",
        wrong: "",
    },
    Mutant {
        name: "16: a waiting op brings back a value that the response has removed",
        seeds: 3000,
        file: "table/arrivals.rs",
        right: "self.syncs.on_late_ops(peer, &ops);",
        wrong: "",
    },
    Mutant {
        name: "16: a waiting op repeats its sync without end",
        seeds: 0,
        file: "early.rs",
        right: "&mut frame.has_repeated, true",
        wrong: "&mut frame.has_repeated, false",
    },
];
