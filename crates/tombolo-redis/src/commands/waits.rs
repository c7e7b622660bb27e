//! The keys that blocking commands wait for, and the positions of their timeouts.

use std::ops::Range;

use tombolo_data::Transaction;

use crate::{
    commands::arguments::parse_keys,
    protocol::{Args, Failure, Reply},
    spec::{Executed, Nothing, Pop, Run, Waits},
};

/// Result of the function of a blocking command.
pub(super) type Popped = Result<Executed, Failure>;

/// Makes the function slot of a blocking command.
pub(super) const fn pop(
    run: fn(&mut Transaction<'_>, Args<'_>, &mut Reply) -> Popped,
    waits: Waits,
    nothing: Nothing,
) -> Run {
    Run::Pop(Pop { run, waits, nothing })
}

/// `key [key ...] timeout`
pub(super) fn all_keys(args: Args<'_>) -> Result<(Range<usize>, usize), Failure> {
    Ok((1..args.len() - 1, args.len() - 1))
}

/// `source destination ... timeout`. A move does not wait for its destination.
pub(super) fn source(args: Args<'_>) -> Result<(Range<usize>, usize), Failure> {
    Ok((1..2, args.len() - 1))
}

/// `timeout numkeys key [key ...] ...`
pub(super) fn counted_keys(args: Args<'_>) -> Result<(Range<usize>, usize), Failure> {
    Ok((3..parse_keys(args, 2)?.1, 1))
}
