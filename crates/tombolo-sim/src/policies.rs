//! The conflict policies of simulated tables (rule "Siblings").
//!
//! The core finds stable siblings, but leaves the decision to its caller. This module is a simple
//! stand-in for the policies of the production runtime. For example, a value's first byte plays the
//! role of the version field of `last_version`.

use std::rc::Rc;
use tombolo_core::{Entry, Policy};
use tombolo_data::{MergedSiblings, Subject};

/// Decision of a policy about siblings with different values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// This sibling wins, and the others are deleted.
    Keep(Entry),
    /// A value that replaces the siblings.
    Value(Vec<u8>),
    /// The key is deleted.
    Delete,
    /// The siblings stay, and the conflict does not count as unresolved.
    KeepBoth,
    /// An operator has to decide, for the reason given.
    Unresolved(String),
}

/// A conflict function under test. It gets the key and the siblings, the newest last.
pub type ConflictFn = Rc<dyn Fn(&[u8], &[Entry]) -> Decision>;

/// Names of the conflict functions that random schedules declare.
pub const RESOLVERS: [&str; 4] = ["merges", "deletes", "keeps", "throws"];

/// Length of a generated value in bytes. Merged values consist of several such pieces.
pub const PIECE_BYTES: usize = 9;

/// Number of pieces that a merged value keeps, so that it does not grow without bound.
const MAX_PIECES: usize = 6;

/// Returns the decision of `policy` about `siblings`, which are sorted with the newest last. `own`
/// is a user's function, which replaces the built-in ones in `RESOLVERS`.
pub fn decide(
    policy: &Policy,
    key: &[u8],
    siblings: &[Entry],
    own: Option<&ConflictFn>,
) -> Decision {
    // Records of collections have rules of their own, whatever the policy.
    let values = siblings.iter().map(|entry| entry.value.as_deref().unwrap_or_default());
    if let Some(merged) = Subject::merge(key, values) {
        return match merged {
            MergedSiblings::Keep(at) => Decision::Keep(siblings[at].clone()),
            MergedSiblings::Value(value) => Decision::Value(value),
        };
    }
    match policy {
        Policy::MergeOnly => Decision::Unresolved("merge_only decides nothing".to_string()),
        Policy::Resolve(name) => match own {
            Some(resolver) => resolver(key, siblings),
            None => resolve(name, siblings),
        },
        _ => keep(preferred(policy, siblings)),
    }
}

/// Returns the value that a reader sees while siblings, the newest last, are not resolved.
pub fn shown<'a>(policy: &Policy, siblings: &'a [Entry]) -> Option<&'a [u8]> {
    preferred(policy, siblings).and_then(|entry| entry.value.as_deref())
}

/// Returns the sibling that the policy prefers. Readers see it at once, while [`decide`] may still
/// wait for stability.
#[deny(clippy::wildcard_enum_match_arm)]
fn preferred<'a>(policy: &Policy, siblings: &'a [Entry]) -> Option<&'a Entry> {
    match policy {
        // Siblings are sorted by time (rule "Siblings"), the newest last.
        Policy::LastWriterWins
        | Policy::Newest
        | Policy::MergeOnly
        | Policy::Resolve(_)
        | Policy::Lua(_)
        | Policy::Ignore
        | Policy::LargerSideWins => siblings.last(),
        // The time breaks ties between equal versions, so that all nodes choose the same sibling.
        Policy::LastVersion(_) | Policy::LastModified { .. } => {
            siblings.iter().max_by_key(|entry| (version(entry), entry.as_ref().recency()))
        }
        _ => unreachable!("clippy refuses a policy without an arm"),
    }
}

/// Picks the newest sibling.
pub fn newest(siblings: &[Entry]) -> Decision {
    keep(siblings.last())
}

fn keep(sibling: Option<&Entry>) -> Decision {
    sibling.map_or(Decision::KeepBoth, |sibling| Decision::Keep(sibling.clone()))
}

/// Returns the first byte of a value, which stands for its version.
fn version(entry: &Entry) -> u8 {
    entry.value.as_deref().and_then(|value| value.first()).copied().unwrap_or(0)
}

fn resolve(name: &str, siblings: &[Entry]) -> Decision {
    match name {
        "merges" => {
            let values = siblings.iter().filter_map(|entry| entry.value.as_deref());
            let mut pieces: Vec<&[u8]> =
                values.flat_map(|value| value.chunks(PIECE_BYTES)).collect();
            pieces.sort_unstable();
            // Deduplicate: siblings share the pieces of the values that both writers had seen.
            pieces.dedup();
            // Any choice of pieces would do, as long as it does not depend on the node.
            let skipped = pieces.len().saturating_sub(MAX_PIECES);
            Decision::Value(pieces[skipped..].concat())
        }
        "deletes" => Decision::Delete,
        "keeps" => Decision::KeepBoth,
        _ => Decision::Unresolved("the resolver threw".to_string()),
    }
}
