//! Lists in messages.

use alloc::format;
use alloc::string::String;

/// Number of items that a list in a message names; the rest are only counted.
const MAX_LISTED_ITEMS: usize = 5;

/// Formats a list for a message: the first items, and the number of the others.
pub fn some_of(items: &[String]) -> String {
    let named = items[..items.len().min(MAX_LISTED_ITEMS)].join(", ");
    match items.len().saturating_sub(MAX_LISTED_ITEMS) {
        0 => named,
        more => format!("{named}, and {more} more"),
    }
}
