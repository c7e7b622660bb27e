//! Lists in messages.

use alloc::format;
use alloc::string::String;

/// Number of items that a list in a message names; the rest are only counted.
const NAMED: usize = 5;

/// Formats a list for a message: the first items, and the number of the others.
pub fn some_of(items: &[String]) -> String {
    let named = items[..items.len().min(NAMED)].join(", ");
    match items.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named}, and {more} more"),
    }
}
