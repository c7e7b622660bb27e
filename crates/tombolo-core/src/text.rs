//! Helpers for text that people read: the names of enum variants, and lists in messages.

use alloc::format;
use alloc::string::String;

/// The number of items that [`some_of`] prints. It only counts the rest.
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
    /// Builds the error for a `word` that is not in `known`. `known` must have at least two words.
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

/// Formats a list for a message, such as `a, b, c, d, e, and 3 more`.
pub fn some_of(items: &[String]) -> String {
    let named = items[..items.len().min(MAX_LISTED_ITEMS)].join(", ");
    match items.len().saturating_sub(MAX_LISTED_ITEMS) {
        0 => named,
        more => format!("{named}, and {more} more"),
    }
}
