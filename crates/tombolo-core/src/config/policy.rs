//! Conflict policies: how a table decides between concurrent writes of one key.
//!
//! This file defines the policies, their text such as `last_version(/version)`, and their numbers
//! on the wire. The core itself applies only `last_writer_wins`, and the two policies that choose
//! one side of a partition, `ignore` and `larger_side_wins`. The runtime evaluates the others.
//!
//! A *bag* is a table with several values for each key. Its policy may name a *secondary key*
//! (`per`): a field that says which values of a key are versions of each other.

use crate::text::UnknownWord;
use alloc::string::{String, ToString};
use core::fmt;
use core::str::FromStr;

/// The field of [`Policy::LastModified`].
const MODIFIED: &str = "/modified";

/// A table's conflict policy: which value survives if one key is written concurrently.
///
/// Two writes are concurrent if each was made without knowledge of the other, for example on two
/// sides of a network partition. The policy applies only to such writes. A write that is made after
/// its node has received another write always replaces that write, regardless of the clocks.
///
/// All policies except `LastWriterWins` first keep the conflicting values, which are called
/// *siblings*. The policy decides which value readers see, and which value replaces the siblings
/// once all nodes have them.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum Policy {
    /// The write or delete with the latest timestamp wins. All nodes break a tie in the same way.
    LastWriterWins,
    /// The value with the latest timestamp wins. A delete removes only the values that its node had
    /// seen, so a concurrent write survives it. This is the default.
    #[default]
    Newest,
    /// All conflicting values are kept, and readers see the newest. The node reports an unresolved
    /// conflict until a client writes or resolves the key.
    MergeOnly,
    /// The value with the greatest version field wins.
    LastVersion(Versioned),
    /// The value with the greatest field `modified` wins.
    LastModified {
        /// For a bag, the secondary key: a field, such as a user id, that identifies a value among
        /// the values of one key. Values with the same secondary key are versions of each other,
        /// and the policy picks one. With `None`, a value is identified by its entire content.
        per: Option<String>,
    },
    /// A Rust conflict function computes the value. Contains the name under which the application
    /// has registered the function.
    Resolve(String),
    /// If both sides of a partition wrote to the table, the merge is blocked until an operator
    /// chooses one side's data.
    Ignore,
    /// If the sides of a partition conflict on any key, the smaller side takes the larger side's
    /// copy of the table. Otherwise the writes of both sides are kept.
    LargerSideWins,
    /// A Lua conflict function computes the value. Only servers (`tombolo serve`) can run it.
    /// Contains `NAME@DIGEST`: the function's name, and the digest of its library.
    Lua(String),
}

/// The version field that a policy compares to find the later value.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Versioned {
    /// The field: a JSON pointer (`/version`), a path into MessagePack (`msgpack:/version`), or the
    /// name of a function that the application has registered.
    pub field: String,
    /// For a bag, the secondary key: a field, such as a user id, that identifies a value among the
    /// values of one key. Values with the same secondary key are versions of each other, and the
    /// policy picks one. With `None`, a value is identified by its entire content.
    pub per: Option<String>,
}

/// The name, wire number and description of a policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PolicyInfo {
    /// Name of the policy in a config.
    pub word: &'static str,
    /// Number of the policy on the wire. The number never changes.
    pub number: u8,
    /// Describes, for operators, what happens to a key that two sides wrote.
    pub description: &'static str,
}

/// Arguments of a policy, each `None` if the policy has no such argument.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Arguments {
    /// Field to compare, or name of a function.
    pub first: Option<String>,
    /// The argument `per`, the [secondary key](Versioned::per) of a bag. `None` if the policy has
    /// no such argument, and `Some(None)` if it has one that is not set.
    pub per: Option<Option<String>>,
}

impl Policy {
    /// Every policy, with empty arguments.
    const ALL: [Policy; 9] = [
        Policy::LastWriterWins,
        Policy::Newest,
        Policy::MergeOnly,
        Policy::LastVersion(Versioned { field: String::new(), per: None }),
        Policy::LastModified { per: None },
        Policy::Resolve(String::new()),
        Policy::Ignore,
        Policy::LargerSideWins,
        Policy::Lua(String::new()),
    ];

    /// Returns the policy's name, its number in the protocol between nodes, and its description.
    #[rustfmt::skip]
    pub fn info(&self) -> PolicyInfo {
        let (number, word, description) = match self {
            Policy::LastWriterWins => (1, "last_writer_wins", "the later write or delete wins"),
            Policy::Newest => (2, "newest", "the newest value wins"),
            Policy::MergeOnly => (3, "merge_only", "all values are kept until the conflict is \
                resolved"),
            Policy::LastVersion(_) => (4, "last_version", "the greatest version wins"),
            Policy::LastModified { .. } => (5, "last_modified", "the greatest version wins"),
            Policy::Resolve(_) => (6, "resolve", "the resolver decides"),
            Policy::Ignore => (7, "ignore", "an operator has to choose a side"),
            Policy::LargerSideWins => (8, "larger_side_wins", "the larger side's value wins"),
            Policy::Lua(_) => (9, "lua", "the function decides"),
        };
        PolicyInfo { word, number, description }
    }

    /// Arguments of the policy.
    pub fn arguments(&self) -> Arguments {
        let (first, per) = match self {
            Policy::LastVersion(Versioned { field, per }) => (Some(field), Some(per)),
            Policy::LastModified { per } => (None, Some(per)),
            Policy::Resolve(name) | Policy::Lua(name) => (Some(name), None),
            _ => (None, None),
        };
        Arguments { first: first.cloned(), per: per.cloned() }
    }

    /// Finds a policy by its wire number. The policy's arguments are empty.
    pub fn numbered(number: u8) -> Option<Policy> {
        Policy::ALL.into_iter().find(|policy| policy.info().number == number)
    }

    /// Replaces the arguments. Those that the policy does not have are ignored.
    #[must_use]
    pub fn with(self, arguments: Arguments) -> Policy {
        let first = arguments.first.unwrap_or_default();
        let per = arguments.per.flatten();
        match self {
            Policy::LastVersion(_) => Policy::LastVersion(Versioned { field: first, per }),
            Policy::LastModified { .. } => Policy::LastModified { per },
            Policy::Resolve(_) => Policy::Resolve(first),
            Policy::Lua(_) => Policy::Lua(first),
            other => other,
        }
    }

    /// Returns true if the policy keeps only the latest write of a key, and no siblings.
    pub fn is_last_writer_wins(&self) -> bool {
        *self == Policy::LastWriterWins
    }

    /// The field that the policy compares. `None` if it compares none.
    pub fn field(&self) -> Option<&str> {
        match self {
            Policy::LastVersion(versioned) => Some(&versioned.field),
            Policy::LastModified { .. } => Some(MODIFIED),
            _ => None,
        }
    }

    /// The digest of the Lua library's source, if the policy is `lua(NAME@DIGEST)`.
    pub fn lua_digest(&self) -> Option<&str> {
        let Policy::Lua(function) = self else { return None };
        function.split_once('@').map(|(_, digest)| digest)
    }

    /// For a bag, the secondary key: a field, such as a user id, that identifies a value among the
    /// values of one key. Values with the same secondary key are versions of each other, and the
    /// policy picks one. With `None`, a value is identified by its entire content.
    pub fn per(&self) -> Option<&str> {
        match self {
            Policy::LastVersion(Versioned { per, .. }) | Policy::LastModified { per } => {
                per.as_deref()
            }
            _ => None,
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = self.info().word;
        let Arguments { first, per } = self.arguments();
        match (first, per.flatten()) {
            (None, None) => f.write_str(word),
            (Some(first), None) => write!(f, "{word}({first})"),
            (None, Some(per)) => write!(f, "{word}(per={per})"),
            (Some(first), Some(per)) => write!(f, "{word}({first},per={per})"),
        }
    }
}

impl FromStr for Policy {
    type Err = UnknownWord;

    fn from_str(text: &str) -> Result<Policy, UnknownWord> {
        parse(text).ok_or_else(|| UnknownWord { word: text.into(), what: "policy", known: known() })
    }
}

fn parse(text: &str) -> Option<Policy> {
    // The text is `word`, `word(first)`, `word(per=second)` or `word(first,per=second)`.
    let (word, inside) = match text.split_once('(') {
        Some((word, rest)) => (word, Some(rest.strip_suffix(')')?)),
        None => (text, None),
    };
    // The name of this policy up to 0.3.0 is still accepted.
    let word = if word == "yield_island" { "larger_side_wins" } else { word };
    let policy = Policy::ALL.into_iter().find(|policy| policy.info().word == word)?;
    let mut given = Arguments { first: None, per: None };
    for part in inside.into_iter().flat_map(|inside| inside.split(',')) {
        let (slot, word) = match part.trim_start().strip_prefix("per=") {
            Some(per) => (given.per.get_or_insert(None), per),
            None if given.per.is_none() => (&mut given.first, part),
            // `per` is the last argument.
            None => return None,
        };
        // A slot that was filled before means that the argument is given twice.
        if !is_word(word) || slot.replace(String::from(word)).is_some() {
            return None;
        }
    }
    let expected = policy.arguments();
    let fits = given.first.is_some() == expected.first.is_some()
        && (given.per.is_none() || expected.per.is_some());
    fits.then(|| policy.with(given))
}

/// The syntax of all policies, for error messages.
fn known() -> String {
    let written = Policy::ALL.map(|policy| {
        let mut arguments = policy.arguments();
        if let Some(first) = &mut arguments.first {
            *first = "NAME".into();
        }
        policy.with(arguments).to_string()
    });
    written.join(", ") + "; with a secondary key in a bag: last_version(NAME,per=NAME)"
}

/// Returns true if `word` is a valid argument in the text of a policy.
fn is_word(word: &str) -> bool {
    let fits = |c: char| !c.is_whitespace() && !c.is_control() && !"(),=".contains(c);
    !word.is_empty() && word.len() <= 200 && word.chars().all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;

    #[test]
    fn every_policy_round_trips_through_text() {
        for text in [
            "last_writer_wins",
            "newest",
            "merge_only",
            "last_version(/version)",
            "last_version(msgpack:/v,per=/id)",
            "last_modified",
            "last_modified(per=/id)",
            "resolve(carts)",
            "ignore",
            "larger_side_wins",
        ] {
            assert_eq!(text.parse::<Policy>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn every_policy_is_found_by_its_number() {
        for policy in Policy::ALL {
            assert_eq!(Policy::numbered(policy.info().number), Some(policy));
        }
        assert_eq!(Policy::numbered(0), None);
    }

    #[test]
    fn the_error_for_an_invalid_policy_lists_the_valid_ones() {
        for text in [
            "",
            "lww",
            "last_version",
            "last_version()",
            "last_version(a,b)",
            "last_version(per=/id)",
            "last_version(per=/id,a)",
            "last_modified(/m)",
            "last_modified(per=/id,per=/id)",
            "resolve(a b)",
            "resolve(a,per=b)",
            "newest()",
        ] {
            let error = text.parse::<Policy>().unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")) && error.contains("larger_side_wins"));
        }
    }
}
