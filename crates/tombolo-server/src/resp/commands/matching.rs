//! Patterns in the commands that list names.

use tombolo_redis::glob::Matcher;
use tombolo_redis::protocol::Failure;
use tombolo_redis::spec::Done;

/// Keeps the items whose names match a pattern, if there is one.
///
/// # Errors
///
/// If matching all of them takes too long.
pub(super) fn keep_matching<T, N: AsRef<[u8]>>(
    items: &mut Vec<T>,
    pattern: Option<&[u8]>,
    name: impl Fn(&T) -> N,
) -> Done {
    let Some(mut matcher) = pattern.map(Matcher::new) else { return Ok(()) };
    items.retain(|item| matcher.matches(name(item).as_ref()));
    if matcher.gave_up() { Err(Failure::Pattern) } else { Ok(()) }
}
