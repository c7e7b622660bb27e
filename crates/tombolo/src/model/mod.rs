//! Plain data that the library returns: status, receipts and errors.
//!
//! The status types also define the JSON of the HTTP interface, on which clients depend. So JSON
//! fields are renamed or reshaped only by serde attributes. In JSON, a `SystemTime` is a number of
//! milliseconds since the Unix epoch.

pub(crate) mod atomic;
pub(crate) mod conflict;
mod defaults;
pub(crate) mod discovery;
pub(crate) mod error;
pub(crate) mod freshness;
mod json;
pub(crate) mod latencies;
pub(crate) mod memory;
pub(crate) mod node;
pub(crate) mod offset;
pub(crate) mod receipt;
pub(crate) mod record;
pub(crate) mod table;

/// Implements `Debug` for a handle type, showing only the fields that identify it.
macro_rules! debug_as {
    (
        $name:ident $(<$($of:ident $(: $bound:path)?),+>)?, $it:ident,
        $($field:ident: $value:expr),+
    ) => {
        impl $(<$($of $(: $bound)?),+>)? std::fmt::Debug for $name $(<$($of),+>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let $it = self;
                let mut shown = f.debug_struct(stringify!($name));
                $(shown.field(stringify!($field), &$value);)+
                shown.finish_non_exhaustive()
            }
        }
    };
}
pub(crate) use debug_as;

/// Number of items that a list in a message names; the rest are only counted.
const NAMED: usize = 5;

/// Formats a list for a message: the first items, and the number of the others.
pub(crate) fn some_of(items: &[String]) -> String {
    let named = items[..items.len().min(NAMED)].join(", ");
    match items.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named}, and {more} more"),
    }
}
