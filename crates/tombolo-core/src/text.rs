//! Text names of enum variants, as people, files and other programs read and write them.

use alloc::format;
use alloc::string::String;

/// Number of items that a list in a message names; the rest are only counted.
const MAX_LISTED_ITEMS: usize = 5;

/// An error from parsing a string as an enum, such as a consistency mode. The message lists the
/// allowed values.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{word:?} is not a {what}: {known}")]
pub struct UnknownWord {
    /// The word that was not recognised.
    pub word: String,
    /// The kind of word that was expected.
    pub what: &'static str,
    /// The words that are allowed.
    pub known: String,
}

impl UnknownWord {
    /// The error for a word that is none of `known`, which are at least two.
    pub(crate) fn among(word: &str, what: &'static str, known: &[&str]) -> UnknownWord {
        let (first, last) = known.split_at(known.len() - 1);
        UnknownWord { word: word.into(), what, known: first.join(", ") + " or " + last[0] }
    }
}

/// Implements `Display` and `FromStr` for an enum, with one word for each variant.
macro_rules! words {
    ($type:ty, $what:literal, $($variant:path => $word:literal $(| $former:literal)?),+) => {
        impl core::fmt::Display for $type {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                f.write_str(match self { $($variant => $word),+ })
            }
        }

        impl core::str::FromStr for $type {
            type Err = $crate::text::UnknownWord;

            fn from_str(word: &str) -> Result<Self, $crate::text::UnknownWord> {
                match word {
                    $($word $(| $former)? => Ok($variant),)+
                    _ => Err($crate::text::UnknownWord::among(word, $what, &[$($word),+])),
                }
            }
        }
    };
}

pub(crate) use words;

// MERGED: Lists in messages.

/// Formats a list for a message: the first items, and the number of the others.
pub fn some_of(items: &[String]) -> String {
    let named = items[..items.len().min(MAX_LISTED_ITEMS)].join(", ");
    match items.len().saturating_sub(MAX_LISTED_ITEMS) {
        0 => named,
        more => format!("{named}, and {more} more"),
    }
}
