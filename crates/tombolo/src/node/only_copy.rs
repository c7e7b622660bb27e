//! The last words of a node that takes its data with it.

use crate::engine::Engine;
use tombolo_core::NodeId;

/// Logs an error if a node without a data directory has records, and none of the peers stays that
/// were `linked` before its goodbye.
pub(super) fn report<'a>(engine: &Engine, mut linked: impl Iterator<Item = &'a NodeId>) {
    let stays = |peer: &NodeId| {
        let node = engine.driver().lock();
        node.members().named(&peer.name).is_some_and(|known| !known.member.left)
    };
    let tables = engine.tables().all();
    if linked.any(stays) || tables.iter().all(|table| table.peek(|it| it.is_empty())) {
        return;
    }
    tracing::error!(
        "DATA IS LOST: this node is stopping with what may be the only copy of its tables. It has \
         no data directory, and no linked node keeps running. To keep the data next time, set \
         `data-dir`, or run `tombolo backup` first"
    );
}
