//! The writes of the tour, and a small model that predicts the value of every key.
//!
//! Outside of the partition, the last change of a key wins. For a key that both sides changed
//! during the partition, the model applies two merge rules:
//!
//! - Of two writes, the later one wins. - A write beats a concurrent delete, even a later one. For
//!   example, n1 overwrites `session`, and n2 then deletes it. The delete removes only the old
//!   value that n2 had seen, so n1's value stays.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::client::Reply;
use crate::text::measured;

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Set(&'static str),
    Delete,
}

impl Op {
    /// Returns the Redis command that makes this change to `key`.
    pub(super) fn command(&self, key: &str) -> Vec<String> {
        let arguments = match self {
            Op::Set(value) => vec!["SET", key, value],
            Op::Delete => vec!["DEL", key],
        };
        arguments.into_iter().map(str::to_owned).collect()
    }

    /// The value that the key has afterwards.
    fn value(&self) -> Option<&'static str> {
        match self {
            Op::Set(value) => Some(value),
            Op::Delete => None,
        }
    }

    /// Checks that the reply reports success.
    pub(super) fn check(&self, reply: &Reply) -> Result<()> {
        let right = match self {
            Op::Set(_) => Reply::Simple("OK".to_owned()),
            Op::Delete => Reply::Integer(1),
        };
        ensure!(*reply == right, "the reply is {reply:?}, not {right:?}");
        Ok(())
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Set(value) => write!(f, "set {value}"),
            Op::Delete => f.write_str("delete"),
        }
    }
}

/// A change that the tour made.
#[derive(Clone, Debug)]
struct Change {
    /// Time since the beginning of the tour at which the command was sent.
    at: Duration,
    node: usize,
    key: String,
    op: Op,
}

/// All changes, in order. The tour makes one change at a time, so this is also their order in real
/// time, even across the partition.
#[derive(Debug, Default)]
pub(super) struct History {
    changes: Vec<Change>,
    /// Indexes of the changes during the partition. `right` is the first node of the right side.
    partition: Range<usize>,
    right: usize,
}

/// The result of the merge for a key that was changed during the partition.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KeyOutcome {
    pub(super) key: String,
    /// Last change on each side, if there was one.
    pub(super) sides: [Option<String>; 2],
    /// Present value, or `None` if the key is deleted.
    pub(super) now: Option<&'static str>,
    pub(super) why: String,
}

impl History {
    pub(super) fn record(&mut self, at: Duration, node: usize, key: &str, op: Op) {
        self.changes.push(Change { at, node, key: key.to_owned(), op });
    }

    /// Records the start of a partition. The nodes with an index below `right` are its left side.
    pub(super) fn start_partition(&mut self, right: usize) {
        self.right = right;
        self.partition = self.changes.len()..self.changes.len();
    }

    /// Records the end of the partition.
    pub(super) fn end_partition(&mut self) {
        self.partition.end = self.changes.len();
    }

    /// The expected content of each key once all nodes are equal.
    pub(super) fn expected(&self) -> BTreeMap<&str, Option<&'static str>> {
        let contents = |changes: Range<usize>| {
            self.changes[changes].iter().map(|change| (change.key.as_str(), change.op.value()))
        };
        let mut values: BTreeMap<_, _> = contents(0..self.partition.start).collect();
        for change in &self.changes[self.partition.clone()] {
            let (winner, _) =
                merge_winner(self.last_of_sides(&change.key)).unwrap_or((change, None));
            values.insert(&change.key, winner.op.value());
        }
        values.extend(contents(self.partition.end..self.changes.len()));
        values
    }

    /// Returns the last change of `key` on each side of the partition.
    fn last_of_sides(&self, key: &str) -> [Option<&Change>; 2] {
        let changes =
            self.changes[self.partition.clone()].iter().filter(|change| change.key == key);
        let mut sides = [None, None];
        changes.for_each(|change| sides[usize::from(change.node >= self.right)] = Some(change));
        sides
    }

    /// Returns the outcome for each of `keys` that was changed during the partition. `name` maps a
    /// node's index to its name.
    pub(super) fn outcomes(
        &self,
        keys: &[&str],
        name: impl Fn(usize) -> String,
    ) -> Vec<KeyOutcome> {
        let key_outcome = |key: &&str| {
            let sides = self.last_of_sides(key);
            let (winner, loser) = merge_winner(sides)?;
            let existed =
                self.changes[..self.partition.start].iter().any(|change| change.key == *key);
            let text = |change: &Change| {
                format!("{} {} at {:.3} s", name(change.node), change.op, change.at.as_secs_f64())
            };
            Some(KeyOutcome {
                key: (*key).to_owned(),
                sides: sides.map(|change| change.map(text)),
                now: winner.op.value(),
                why: why(winner, loser, existed, &name),
            })
        };
        keys.iter().filter_map(key_outcome).collect()
    }
}

/// Returns the change that wins the merge, and the other side's change if any. `None` if neither
/// side changed the key.
fn merge_winner(sides: [Option<&Change>; 2]) -> Option<(&Change, Option<&Change>)> {
    let (one, other) = match sides {
        [Some(one), Some(other)] => (one, other),
        [one, other] => return Some((one.or(other)?, None)),
    };
    // A delete removes only what its side had seen, so a write of the other side stays.
    let rank = |change: &Change| (change.op != Op::Delete, change.at);
    Some(if rank(one) > rank(other) { (one, Some(other)) } else { (other, Some(one)) })
}

fn why(
    winner: &Change,
    loser: Option<&Change>,
    existed: bool,
    name: impl Fn(usize) -> String,
) -> String {
    let by = name(winner.node);
    // Only one side has changed the key.
    let Some(loser) = loser else {
        return match (&winner.op, existed) {
            (Op::Set(_), false) => format!("only {by} wrote it, so all nodes have that value"),
            (Op::Set(_), true) => format!("only {by} changed it, the old value does not return"),
            (Op::Delete, _) => format!("only {by} deleted it, the old copies do not revive it"),
        };
    };
    match (&winner.op, &loser.op) {
        (Op::Set(_), Op::Set(_)) => {
            let later = measured(winner.at.saturating_sub(loser.at));
            format!("both wrote, {by} {later} later: the later wins")
        }
        (Op::Set(_), Op::Delete) => {
            format!("{}'s delete had not seen {by}'s write: the write stays", name(loser.node))
        }
        (Op::Delete, _) => "both deleted it".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history() -> History {
        let mut history = History::default();
        let mut at = 0;
        let mut record = |history: &mut History, node, key: &str, op| {
            at += 10;
            history.record(Duration::from_millis(at), node, key, op);
        };
        record(&mut history, 0, "old", Op::Set("1"));
        history.start_partition(1);
        record(&mut history, 0, "both", Op::Set("left"));
        record(&mut history, 1, "both", Op::Set("right"));
        record(&mut history, 1, "old", Op::Delete);
        record(&mut history, 1, "new", Op::Set("2"));
        record(&mut history, 0, "new", Op::Delete);
        history.end_partition();
        record(&mut history, 0, "later", Op::Set("3"));
        record(&mut history, 1, "later", Op::Delete);
        history
    }

    #[test]
    fn the_last_change_wins_but_a_delete_removes_only_what_it_saw() {
        let history = history();
        let expected: Vec<_> = history.expected().into_iter().collect();
        let right = [("both", Some("right")), ("later", None), ("new", Some("2")), ("old", None)];
        assert_eq!(expected, right);
    }

    #[test]
    fn an_outcome_lists_both_changes_and_the_reason() {
        let history = history();
        let name = |node| format!("n{}", node + 1);
        let outcomes = history.outcomes(&["both", "old", "new", "untouched"], name);
        let both = KeyOutcome {
            key: "both".into(),
            sides: [Some("n1 set left at 0.020 s".into()), Some("n2 set right at 0.030 s".into())],
            now: Some("right"),
            why: "both wrote, n2 10.0 ms later: the later wins".into(),
        };
        assert_eq!(outcomes[0], both);
        assert_eq!(outcomes[1].why, "only n2 deleted it, the old copies do not revive it");
        let reason = "n1's delete had not seen n2's write: the write stays";
        assert_eq!((outcomes[2].now, outcomes[2].why.as_str()), (Some("2"), reason));
        assert_eq!(outcomes.len(), 3);
    }
}
