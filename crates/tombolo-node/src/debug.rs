//! A macro for `Debug` implementations that show only chosen fields.

/// Implements `Debug` for a handle type, showing only the fields that identify it.
#[macro_export]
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
