//! Plain data that the library returns: records, receipts and errors.

pub(crate) mod coding;
pub(crate) mod error;
pub(crate) mod memory;
pub(crate) mod receipt;
pub(crate) mod record;
pub(crate) mod start_error;
pub(crate) mod unchanged;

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
