//! Mutants of the streams (`docs/types.md`). Only schedules with streams count as their seeds.
//! Those without seeds must fail a scenario of `tombolo-sim`.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "stream: one mark stands for all runs",
        seeds: 500,
        file: "stream/group.rs",
        right: "marked.max(self.floor)",
        wrong: "marked.max(self.floor).max(self.progress.delivered)",
    },
    Mutant {
        name: "stream: generated ids have no tag",
        seeds: 500,
        file: "stream/change.rs",
        right: "!self.is_only_writer() || has_forgotten",
        wrong: "has_forgotten",
    },
    Mutant {
        name: "stream: islands that forgot each other use no tag",
        seeds: 0,
        file: "commit.rs",
        right: "!rules.is_strict && self.table.roster().has_forgotten()",
        wrong: "false",
    },
    Mutant {
        name: "stream: a trim needs memory",
        seeds: 0,
        file: "commit.rs",
        right: "subject.stream_part() == Some(StreamPart::Run)",
        wrong: "false",
    },
    Mutant {
        name: "stream: a mark passes holes while catching up",
        seeds: 500,
        file: "stream/deliver.rs",
        right: "!stream.has_holes || self.stream.has_written(run)",
        wrong: "true",
    },
    Mutant {
        name: "stream: a mark does not go back to a gap that has filled",
        seeds: 0,
        file: "stream/group.rs",
        right: "mark.passed = mark.gaps[at].back_to;",
        wrong: "",
    },
    Mutant {
        name: "stream: a claim drops an entry that may still arrive",
        seeds: 0,
        file: "stream/deliver.rs",
        right: "if self.stream.has_holes {",
        wrong: "if false {",
    },
    Mutant {
        name: "stream: XREAD passes holes while catching up",
        seeds: 500,
        file: "stream/read.rs",
        right: "self.records.is_catching_up()",
        wrong: "false",
    },
    Mutant {
        name: "stream: every group has a floor",
        seeds: 500,
        file: "stream/change.rs",
        right: "if after > self.head.last {",
        wrong: "if true {",
    },
    Mutant {
        name: "stream: the marks of an earlier group count",
        seeds: 0,
        file: "stream/change.rs",
        right: "self.len == 0 && !self.has_holes",
        wrong: "true",
    },
    Mutant {
        name: "stream: a lower last id takes the groups back",
        seeds: 0,
        file: "stream/change.rs",
        right: "run.first == id && self.head.epoch > 0",
        wrong: "false",
    },
    Mutant {
        name: "stream: runs are folded while a member is away",
        seeds: 500,
        file: "stream/change.rs",
        right: "if !self.is_only_writer() {",
        wrong: "if self.has_holes {",
    },
    Mutant {
        name: "stream: a run with entries is folded",
        seeds: 500,
        file: "stream/change.rs",
        right: "stream.ranks_of(run.first..=run.last).is_empty()",
        wrong: "stream.get(run.first).is_none()",
    },
    Mutant {
        name: "stream: a copy has the runs of its original",
        seeds: 0,
        file: "key.rs",
        right: "copy.transaction.new_name()",
        wrong: "[0; 8]",
    },
    Mutant {
        name: "stream: any leader takes a proposal",
        seeds: 0,
        file: "call.rs",
        right: "self.condition.allows(transaction.start.committer())",
        wrong: "true",
    },
];
