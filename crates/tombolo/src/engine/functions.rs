//! Raises an alarm for each table whose conflict function is missing.
//!
//! A table with `policy=lua(union@…)` or `policy=resolve(union)` works without its function until
//! the first conflict. Readers then see one side's value instead of the merged one, which is easy
//! to overlook. There are many causes: a backup that lacked the Lua text, a flushed table of texts,
//! or a retired program. So the alarm follows from the present state, and not from such an event.
//!
//! The ticker calls [`Engine::check_functions`] once a second. That tells each peer which functions
//! this node has, and looks for the function of each table:
//!
//! - A daemon must have the text of a Lua function itself, because all daemons get all texts.
//! - Otherwise it is enough that this node or a linked node has the function. For example, a daemon
//!   has no Rust resolvers, and leaves their conflicts to a program.
//!
//! The alarm is raised after the function has been absent for [`FUNCTION_GRACE`]. It needs neither
//! a conflict nor stable writes, so it also works beside a dead node. It never makes the node
//! unready, because the program that brings the function must be able to join.

use super::Engine;
use crate::callback::policy::describe_missing_function;
use crate::clock::steady;
use crate::table::{FunctionState, RawTable};
use tombolo_core::Policy;

/// Milliseconds for which a function may be absent without an alarm. A Lua text can arrive after
/// its table, and a program opens its tables some time after it has started.
const FUNCTION_GRACE: u64 = 5_000;

impl Engine {
    /// Tells the peers which conflict functions this node has, and raises or ends the alarms.
    pub(super) fn check_functions(&self) {
        let mut own = Vec::new();
        for table in self.tables.all() {
            let judge = table.judge();
            if judge.calls_program && !judge.lacks_function() {
                own.push(table.id());
            }
            if self.has_function_of(&table) {
                note_available(&table);
            } else if table.is_writable() && self.driver.has_joined() {
                note_absent(&table);
            }
        }
        own.sort_unstable();
        self.mesh().links().iter().for_each(|link| link.announce_functions(&own));
    }

    /// Returns true if the conflict function of a table is where it is needed, or if the policy
    /// has no function.
    pub(crate) fn has_function_of(&self, table: &RawTable) -> bool {
        let judge = table.judge();
        !judge.lacks_function()
            || !judge.needs_own_function()
                && self.mesh().links().iter().any(|link| link.functions.peer_has(table.id()))
    }
}

fn note_absent(table: &RawTable) {
    let judging = table.judging();
    let now = steady();
    match judging.function_state() {
        FunctionState::Available => judging.set_function_state(FunctionState::AwaitedSince(now)),
        FunctionState::AwaitedSince(since) if now.since(since) >= FUNCTION_GRACE => {
            judging.set_function_state(FunctionState::Missing);
            let alarm = describe_missing_function(table.name(), &table.declaration().policy);
            tracing::error!(table = table.name(), "{alarm}");
        }
        FunctionState::AwaitedSince(_) | FunctionState::Missing => {}
    }
}

fn note_available(table: &RawTable) {
    let judging = table.judging();
    if !judging.is_function_missing() {
        return judging.set_function_state(FunctionState::Available);
    }
    // Keys became unresolved while the Lua text was missing, and must be judged again. For a Rust
    // function, its registration does that.
    if matches!(table.declaration().policy, Policy::Lua(_)) {
        // A resolution pass that began without the text could still raise the alarm of a key. So
        // no pass may run now. If one does, the next check tries again.
        if !judging.begin(table.judge().stuck_calls()) {
            return;
        }
        judging.set_function_state(FunctionState::Available);
        table.with(|machine| machine.end_alarms());
        judging.end(false);
    } else {
        judging.set_function_state(FunctionState::Available);
    }
    tracing::info!(table = table.name(), "the conflict function is no longer missing");
}
