//! Checks `TtlUpdateDeleteHasCause` (rule "Expiry and clocks").
//!
//! Suppose that a client of node A deletes `x`, while a client of node B extends its TTL. The TTL
//! update repeats the value, and would undo the delete, so a node deletes the update by itself. It
//! may do so only if a client has really deleted that value.

use super::{Checked, ReplicaView};
use crate::oracle::{Cause, Op, WriteLog};
use crate::violation::Invariant;
use tombolo_core::{Dot, Timestamp};
use tombolo_data::Subject;

pub(super) fn check(view: &ReplicaView<'_>, op: &Op) -> Checked {
    if op.cause != Cause::Overtaken {
        return Ok(());
    }
    let log = view.log;
    let deletes = log.newest_first(&op.key).filter(|op| op.value.is_none());
    let by_clients =
        deletes.filter(|op| matches!(op.cause, Cause::Client | Cause::GarbageCollection));
    let deleted: Vec<(Timestamp, Dot)> =
        by_clients.flat_map(|op| &op.replaces).filter_map(|dot| written(log, *dot)).collect();
    let is_deleted =
        |ttl_update: Dot| written(log, ttl_update).is_some_and(|it| deleted.contains(&it));
    match op.replaces.iter().find(|ttl_update| !is_deleted(**ttl_update)) {
        Some(ttl_update) => {
            let text =
                format!("{:?} deletes {ttl_update:?}, whose value no client deleted", op.dot);
            Err(view.violation(Invariant::TtlUpdateDeleteHasCause, text))
        }
        None => Ok(()),
    }
}

/// Returns the timestamp and the dot of the write that created the value of the version `dot`. A
/// TTL update is followed back to the newest visible value that it replaced.
fn written(log: &WriteLog, dot: Dot) -> Option<(Timestamp, Dot)> {
    let op = log.find(dot)?;
    // The TTL update of a counter shard repeats the shard's last increment, and not a reset that is
    // its sibling.
    let counts = |it: &Op| it.value.iter().any(|value| Subject::of(&it.key).counts(value));
    let replaced = op.replaces.iter().filter_map(|dot| log.find(*dot));
    let updated = replaced.filter(|it| !counts(op) || counts(it));
    let is_visible = |it: &Op| it.expires.is_none_or(|at| op.timestamp.millis() < at);
    match op.meta.original {
        Some(_) => updated.map(|it| (is_visible(it), written(log, it.dot))).max()?.1,
        None => Some((op.timestamp, op.dot)),
    }
}
