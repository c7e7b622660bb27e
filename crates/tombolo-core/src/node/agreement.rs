//! The choice between this node's declaration of a table and that of a peer.

use super::context::Context;
use super::event::Notice;
use super::host::TableHost;
use crate::declaration::{ConfigHistory, TableConfig};
use crate::id::Incarnation;

/// The result of comparing two declarations of a table.
pub(super) enum Agreement {
    /// The winning declaration was adopted here, or will be adopted by the peer.
    Reached,
    /// The table was never in use here, and the cluster declares it as another kind. It must be
    /// created anew, which loses nothing.
    Replace,
    /// The declarations are incompatible.
    Mismatch,
}

/// Compares the declaration that the peer `from` has of the table `name` with this node's.
pub(super) fn agree(
    cx: &mut Context<impl TableHost>,
    from: Incarnation,
    name: &str,
    config: &TableConfig,
    history: &ConfigHistory,
) -> Agreement {
    let Some(id) = cx.catalog.find(name) else { return Agreement::Mismatch };
    let known = &cx.catalog[id];
    let fits = known.config.can_become(config);
    if !history.wins_over(config, &known.history, &known.config) {
        let may_give_way = fits || !history.is_settled();
        if known.history.is_settled() && known.config != *config && may_give_way {
            // Declare again: the peer may have received our declaration before it was in use, and
            // so believe that its own declaration wins.
            cx.effects.send(from, known.declare());
        }
        return if fits { Agreement::Reached } else { Agreement::Mismatch };
    }
    // The table was in use here, and its records do not fit the peer's declaration.
    if !fits && known.history.is_settled() {
        return Agreement::Mismatch;
    }
    if known.config == *config && known.history.past() == history.past() {
        // The declarations are equal. The only new fact is that the declaration is in use.
        cx.catalog.settle(id);
        return Agreement::Reached;
    }
    if !history.contains_config(&known.config) {
        cx.effects.notify(Notice::Overruled(known.mismatch(cx.links.name(from), config)));
    }
    if !fits {
        return Agreement::Replace;
    }
    cx.adopt(id, config, history);
    Agreement::Reached
}
