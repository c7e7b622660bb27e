//! Carries out the core's effects on entire tables, and plays the commands of operators.
//!
//! The effects resolve conflicts, override the writes of a side that has lost a merge, and apply a
//! new table configuration. The operators alter and pause tables, forget nodes, and decide blocked
//! merges.

use crate::config::random_alteration;
use crate::coverage::Situation;
use crate::fault::Fault;
use crate::invariant::ReplicaView;
use crate::oracle::{Cause, WriteLog};
use crate::policies::{Decision, decide, newest};
use crate::process::PausedState;
use crate::tables::SimTable;
use crate::world::World;
use tombolo_core::{
    AdminError, Effect, ExclusiveWrite, Kind, OwnerDown, Policy, Resolution, ResolvableKey,
    TableConfig, TableId,
};

/// Largest number of keys that are resolved at a time.
const MAX_KEYS: usize = 64;

impl World {
    /// Applies the table's policy to its stable conflicts. Only the leader writes resolutions.
    pub(crate) fn resolve_conflicts(&mut self, process: usize, table: TableId, leads: bool) {
        let now = self.refresh_time(process);
        let Some(table_config) = self.procs[process].node.tables().config_of(table) else { return };
        let resolvable = self.procs[process]
            .with_table(table, |t| t.resolvable(now, MAX_KEYS))
            .unwrap_or_default();
        for resolvable in resolvable {
            // Siblings with equal values need no policy.
            let decision = if resolvable.agree() {
                newest(&resolvable.siblings)
            } else {
                let own = self.resolver.as_ref();
                decide(&table_config.policy, &resolvable.key, &resolvable.siblings, own)
            };
            match decision {
                Decision::Keep(sibling) if leads => {
                    self.resolve(process, table, &resolvable, |t| t.keeping(&sibling));
                }
                Decision::Value(value) if leads => {
                    // The resolution expires with the last of its siblings, or never.
                    let expiries = resolvable.siblings.iter().map(|entry| entry.expires);
                    let expires = expiries.reduce(|one, two| Some(one?.max(two?))).flatten();
                    let resolved = Resolution::Value { value: &value, expires };
                    self.resolve(process, table, &resolvable, |_| resolved);
                }
                Decision::Delete if leads => {
                    self.resolve(process, table, &resolvable, |_| Resolution::Delete);
                }
                // Every node marks the conflict as unresolved, whether it leads or not
                // (rule "Siblings").
                Decision::Unresolved(cause) => {
                    let raised = self.procs[process]
                        .with_table(table, |t| t.alarm(&resolvable, now, &cause));
                    if raised == Some(true) {
                        self.cover(Situation::ConflictUnresolved);
                    }
                }
                _ => {}
            }
        }
    }

    fn resolve<'v>(
        &mut self,
        process: usize,
        table: TableId,
        resolvable: &ResolvableKey,
        choose: impl FnOnce(&SimTable) -> Resolution<'v>,
    ) {
        // Nothing is written if the siblings have changed since they were read.
        let done = self.with_writer(process, table, (Cause::Resolution, None), |writer| {
            writer.resolve(resolvable, choose(writer.table))
        });
        if done.is_some_and(|(written, _)| written.is_some()) {
            self.cover(Situation::ConflictResolved);
        }
    }

    /// Replaces the writes that only the losing side of a merge has made with the values of this
    /// side.
    pub(crate) fn override_writes(
        &mut self,
        process: usize,
        table: TableId,
        exclusive: &[ExclusiveWrite],
    ) {
        let done = self.with_writer(process, table, (Cause::Override, None), |writer| {
            writer.override_writes(exclusive);
        });
        if done.is_some_and(|((), packets)| !packets.is_empty()) {
            self.cover(Situation::SideOverridden);
        }
    }

    /// Applies an altered config to a table of `process`.
    pub(crate) fn adopt(&mut self, process: usize, effect: &Effect) {
        let Effect::Adopt { table, config: table_config, history } = effect else { return };
        let tables = self.procs[process].node.tables();
        // A different configuration with the same version means that two sides altered the table
        // concurrently.
        let is_same_version = tables.config_version(*table) == Some(history.current());
        tables.adopt(*table, table_config, history);
        if is_same_version {
            self.cover(Situation::AlteredOnBothSides);
        }
        self.oracle.logs.entry(*table).or_default().note_config(table_config, history);
        self.procs[process].may_block_merge |= table_config.blocks_merges();
    }

    /// Alters a table through one process. Returns true if the config changed.
    pub fn alter(&mut self, process: usize, name: &str, table_config: TableConfig) -> bool {
        let now = self.monotonic();
        let altered = self.procs[process].node.alter(now, name, table_config);
        let Ok(effects) = altered else { return false };
        // No effects means that the table already had this config.
        let done = !effects.is_empty();
        self.carry_out(process, effects);
        done
    }

    /// Makes an operator forget a node. Returns false if the node refuses.
    pub fn forget(&mut self, process: usize, node_index: usize) -> bool {
        let effects = self.procs[process].node.forget(&format!("n{node_index}"));
        let forgotten = effects.is_ok();
        self.carry_out(process, effects.unwrap_or_default());
        forgotten
    }

    /// Alters a random table.
    pub(crate) fn random_alter(&mut self, process: usize) {
        let number = self.rng.below(self.config.tables.len());
        let name = World::table_name(number);
        let table = self.table_id(process, number);
        let table_config = self.procs[process].node.tables().config_of(table);
        let Some(table_config) = table_config else { return };
        let altered = random_alteration(&mut self.rng, &table_config);
        if self.alter(process, &name, altered) {
            self.cover(Situation::TableAltered);
        }
    }

    /// Approves a blocked merge, or with `choose` lets the side of `process` win. Returns false if
    /// the node refuses, for example because no merge is blocked.
    pub fn decide_merge(&mut self, process: usize, name: &str, choose: bool) -> bool {
        let now = self.monotonic();
        let node = &mut self.procs[process].node;
        let decided: Result<Vec<Effect>, AdminError> =
            if choose { node.choose(now, name) } else { node.approve(now, name) };
        let Ok(effects) = decided else { return false };
        self.cover(if choose { Situation::SideChosen } else { Situation::MergeApproved });
        self.carry_out(process, effects);
        true
    }

    /// Pauses a random table, or resumes it if it is paused.
    pub(crate) fn random_pause(&mut self, process: usize) {
        let number = self.rng.below(self.config.tables.len());
        let table = self.table_id(process, number);
        if self.procs[process].paused.contains_key(&table) {
            self.unpause(process, table);
        } else {
            self.pause(process, table);
        }
    }

    /// Pauses a table.
    pub fn pause(&mut self, process: usize, table: TableId) {
        if self.procs[process].with_table(table, |_| ()).is_none() {
            return;
        }
        self.fault(Fault::Pause, &[self.procs[process].node_index]);
        self.procs[process].node.pause(table);
        // A pause drops the ops that wait.
        self.procs[process].replica_logs.entry(table).or_default().early.clear();
        let empty = WriteLog::default();
        let log = self.oracle.logs.get(&table).unwrap_or(&empty);
        // Capture the state after the pause has begun, because the table must not change from here
        // on.
        let still = PausedState::of(&ReplicaView::of(self, process, table, log));
        self.procs[process].paused.insert(table, still);
    }

    /// Resumes a table if it is paused.
    pub fn unpause(&mut self, process: usize, table: TableId) {
        if self.procs[process].paused.remove(&table).is_none() {
            return;
        }
        self.refresh_time(process);
        let now = self.monotonic();
        let effects = self.procs[process].node.unpause(now, table);
        self.trace
            .record(self.now, &[self.procs[process].node_index], || format!("unpauses {table:?}"));
        self.carry_out(process, effects);
    }

    /// Counts the table's policy and kind for the coverage report.
    pub(crate) fn cover_table(&mut self, process: usize, table: TableId) {
        let Some(table_config) = self.procs[process].node.tables().config_of(table) else { return };
        #[deny(clippy::wildcard_enum_match_arm)]
        let situation = match table_config.policy {
            Policy::LastWriterWins => Situation::LastWriterWins,
            Policy::Newest => Situation::Newest,
            Policy::MergeOnly => Situation::MergeOnly,
            Policy::LastVersion(_) => Situation::LastVersion,
            Policy::LastModified { .. } => Situation::LastModified,
            Policy::Resolve(_) | Policy::Lua(_) => Situation::Resolve,
            Policy::Ignore => Situation::Ignore,
            Policy::LargerSideWins => Situation::LargerSideWins,
            _ => unreachable!("clippy refuses a policy without an arm"),
        };
        self.cover(situation);
        if table_config.kind == Kind::Bag {
            self.cover(Situation::Bag);
        }
        if table_config.owner_down == OwnerDown::Hide {
            self.cover(Situation::Hide);
        }
    }
}
