//! The resolution of siblings (rule 8).

use super::Tables;
use crate::callback::events::NodeEvent;
use crate::callback::policy::{Verdict, common_expiry};
use crate::clock::now;
use crate::engine::parts::callbacks::Callbacks;
use crate::engine::parts::life::Life;
use crate::table::RawTable;
use tombolo_core::{EntryRef, Resolvable, Resolved, TableId};

/// Largest number of keys whose siblings are resolved in one run.
const RESOLVABLE: usize = 256;

impl Tables {
    /// Resolves siblings of a table by its policy, on a thread that may block: the policy may call
    /// resolvers of the program. [`Effect::Judge`](tombolo_core::Effect::Judge) explains `rank`.
    pub(in crate::engine) fn judge(
        &self,
        life: &Life,
        callbacks: &Callbacks,
        id: TableId,
        rank: Option<usize>,
    ) {
        let Some(table) = self.get(id) else { return };
        if !table.judging().begin(table.judge().stuck_calls()) {
            return;
        }
        let callbacks = callbacks.clone();
        life.runtime().spawn_blocking(move || {
            // The siblings are copied, so that the policy runs while the table is not locked.
            let resolvable = table.with(|machine| machine.resolvable(now(), RESOLVABLE));
            // The nodes before this one may lack the function.
            let is_next = |rank| table.judge().calls_program && table.judging().has_outwaited(rank);
            let mut has_decided = false;
            for resolvable in &resolvable {
                let leads = rank.is_some_and(|rank| rank == 0 || is_next(rank));
                has_decided |= decide(&callbacks, &table, resolvable, leads);
            }
            table.judging().end(has_decided);
        });
    }
}

/// Returns true if the policy decides the key. Writes the outcome only if this node `leads`.
fn decide(callbacks: &Callbacks, table: &RawTable, resolvable: &Resolvable, leads: bool) -> bool {
    let write = |resolved: Resolved<'_>| {
        table.with_writer(|writer| writer.resolve(resolvable, resolved));
    };
    let siblings: Vec<EntryRef<'_>> = resolvable.siblings.iter().map(|one| one.as_ref()).collect();
    let judge = table.judge();
    let is_on_its_way = judge.awaits_function() && !table.judging().is_function_missing();
    let is_early = is_on_its_way || resolvable.agree() && judge.lacks_function();
    if is_early || judge.is_stuck(&resolvable.key) {
        return false;
    }
    // Equal values are not a conflict, whatever the policy.
    let verdict = if resolvable.agree() {
        Verdict::Keep(siblings.len() - 1)
    } else {
        judge.judge(&resolvable.key, &siblings)
    };
    let key = String::from_utf8_lossy(&resolvable.key);
    // The key may have changed while the policy was deciding. The table then ignores the
    // verdict.
    match verdict {
        Verdict::Unresolved(cause) => {
            if table.with(|machine| machine.alarm(resolvable, now(), &cause)) {
                tracing::warn!(table = table.name(), %key, cause, "a conflict is unresolved");
                let name = table.name().to_owned();
                let key = resolvable.key.to_vec();
                callbacks.tell(NodeEvent::Conflict { table: name, key, cause });
            }
            return false;
        }
        // Only one node of an island writes outcomes: those of two nodes would be siblings
        // again.
        _ if !leads => {}
        Verdict::Keep(at) => {
            if !resolvable.agree() && judge.lacks_field(&siblings) {
                tracing::warn!(
                    table = table.name(),
                    %key,
                    "some values in conflict lack the field that the policy compares"
                );
            }
            let kept = &resolvable.siblings[at];
            // With a user function, rewrite the chosen value instead of deleting the others.
            // Two nodes may choose differently, and each would delete the value that the other
            // keeps.
            let resolved = match (&kept.value, judge.calls_program) {
                (Some(value), true) => Resolved::Value { value, expires: kept.expires },
                _ => table.peek(|machine| machine.keeping(kept)),
            };
            write(resolved);
        }
        Verdict::Value(value) => {
            let expires = common_expiry(&siblings);
            write(Resolved::Value { value: &value, expires });
        }
        Verdict::Delete => write(Resolved::Delete),
    }
    true
}
