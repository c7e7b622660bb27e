//! Helpers with which tests build statuses.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time `millis` milliseconds after the Unix epoch.
pub(crate) fn at(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis)
}

/// Builds a `#[non_exhaustive]` struct from its default and the fields of a struct literal.
macro_rules! build {
    ($name:ident { $($field:ident $(: $value:expr)?),+ $(,)? }) => {{
        let mut built = $name::default();
        $(built.$field = build!(@value $field $($value)?);)+
        built
    }};
    ($name:ident { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {{
        let mut built: $name = $base;
        $(built.$field = build!(@value $field $($value)?);)+
        built
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}
pub(crate) use build;
