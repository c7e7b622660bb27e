//! The client leases of a table: queries for operators, and the steps that end and free leases.
//!
//! [`Table::gc`] hides the leases whose term is over, and frees the revoked ones. Reclaiming a
//! lease that has timed out depends on the members that are absent, so the table's writer drives
//! it: it calls [`Table::set_absent_nodes`] once a second, and [`Table::free_leases`] until that
//! returns false. `replica/leases/reclaiming.rs` explains the rules.

use super::Table;
use crate::budgets::Budget;
use crate::client_lease::LeaseId;
use crate::id::Incarnation;
use crate::lease_notes::ForgottenNode;
use crate::replica::LeaseInfo;
use crate::store::Store;
use crate::time::Millis;
use alloc::string::String;
use alloc::vec::Vec;

/// The time within which a node notices that a member is absent, as a multiple of `max_drift`.
const GRACE_FACTOR: u64 = 4;

impl<S: Store> Table<S> {
    /// Returns true if the table stores a record, a grant or a term of any lease.
    pub fn has_leases(&self) -> bool {
        self.content.replica().has_leases()
    }

    /// Returns true while the table needs regular calls of [`Table::free_leases`].
    ///
    /// A table that allows leases also needs them while a member is down, even before its first
    /// lease. Otherwise it would not know that the member cannot have received that lease.
    pub fn needs_lease_gc(&self) -> bool {
        let replica = self.content.replica();
        let is_node_down = || self.nodes().iter().any(|node| replica.hides(*node));
        replica.remembers_leases()
            || replica.hides_owners() && (replica.has_absent_node() || is_node_down())
    }

    /// Returns the state of a lease, if this node knows the lease.
    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        self.content.replica().lease(id)
    }

    /// Returns the first `limit` leases whose ids follow `after`, in any phase.
    pub fn leases(&self, after: Option<LeaseId>, limit: usize) -> Vec<LeaseInfo> {
        self.content.replica().leases(after, limit)
    }

    /// Does the same for the leases of `user` that have their grant, live or not.
    pub fn leases_of(&self, user: u64, after: Option<LeaseId>, limit: usize) -> Vec<LeaseInfo> {
        self.content.replica().leases_of(user, after, limit)
    }

    /// Returns the first `limit` users that follow `after` and have a grant, in ascending order.
    pub fn lease_users(&self, after: Option<u64>, limit: usize) -> Vec<u64> {
        self.content.replica().lease_users(after, limit)
    }

    /// Computes the index of leases again from all records, for tests and simulators.
    ///
    /// # Errors
    ///
    /// A description of the first difference between the index and the records.
    pub fn check_leases(&self) -> Result<(), String> {
        self.content.replica().check_leases()
    }

    /// Returns true if writes of this node may be reaching `node`: there is a link, or the member
    /// is believed to be up because another node reaches it.
    pub fn may_reach(&self, node: Incarnation) -> bool {
        self.is_attached(node) || !self.content.replica().hides(node)
    }

    /// Tells the table which nodes may be renewing leases on another side of a partition. If
    /// members are absent, they know no lease that was granted after `absent_since`.
    pub fn set_absent_nodes(
        &mut self,
        absent_since: Option<Millis>,
        forgotten: Vec<ForgottenNode>,
    ) {
        let stable = absent_since.map(|_| self.all_stable()).unwrap_or_default();
        self.content.replica_mut().set_absent_nodes(absent_since, stable, forgotten);
    }

    /// Returns the forgotten members that were set last, and those that a snapshot or a sync has
    /// named since then.
    pub fn forgotten_nodes(&self) -> &[ForgottenNode] {
        self.content.replica().forgotten_nodes()
    }

    /// Returns false if all leases were granted after `time`.
    pub fn may_have_lease_from(&self, time: Millis) -> bool {
        self.content.replica().may_have_lease_from(time)
    }

    /// Frees about [`TableLimits::step`](super::TableLimits::step) entries of leases that have ended by
    /// `time`. Writes nothing. Returns false if there was nothing to do.
    ///
    /// If memory `is_under_pressure`, no record waits for a member, and no lease for the end of a sync.
    pub fn free_leases(&mut self, time: Millis, is_under_pressure: bool) -> bool {
        if self.paused || !self.has_leases() {
            return false;
        }
        self.set_wall(time);
        if self.free_revoked_leases() {
            return true;
        }
        // A lease that seems to have timed out may have a renewal in the missing writes.
        if self.defers_expiries() || !is_under_pressure && self.progress().next().is_some() {
            return false;
        }
        let mut work = 0;
        while work < self.limits.step
            && let Some(entries) = self.visit_next_lease(is_under_pressure, self.limits.step - work)
        {
            work += entries.max(1);
        }
        self.count_lost_records();
        work > 0
    }

    /// Returns a lease that the caller must revoke, because it has returned after a partition
    /// without a record that no node has any more.
    pub fn take_lease_with_lost_record(&mut self) -> Option<LeaseId> {
        if self.paused || self.may_restore() {
            return None;
        }
        let grace = self.lease_grace();
        let lease = self.content.replica_mut().take_lease_with_lost_record(grace);
        self.count_lost_records();
        lease
    }

    /// Does one step of hiding the leases whose term is over, and of forgetting those that are
    /// freed. Returns true if there may be more to do.
    pub(super) fn advance_leases(&mut self) -> bool {
        let step = self.limits.step;
        let retention = self.lease_grace();
        let replica = self.content.replica_mut();
        replica.remembers_leases()
            && (replica.time_out_leases(step) || replica.forget_freed_leases(retention, step))
    }

    /// Does one step of removing the entries of revoked leases. Returns false if there were none.
    pub(super) fn free_revoked_leases(&mut self) -> bool {
        let mut work = 0;
        while work < self.limits.step
            && let Some(id) = self.content.replica().next_revoked_lease()
        {
            let replica = self.content.replica();
            let (mut entries, _) = replica.lease_records(id, self.limits.step - work);
            entries.extend(replica.lease_bookkeeping(id));
            work += entries.len().max(1);
            entries.iter().for_each(|(key, dot)| self.content.merge(key, &[*dot], None));
        }
        work > 0
    }

    /// Visits about `limit` entries of the lease that is due next, and returns their number. `None`
    /// if no lease is due.
    fn visit_next_lease(&mut self, is_under_pressure: bool, limit: usize) -> Option<usize> {
        let max_drift = self.limits.max_drift;
        let replica = self.content.replica();
        // A sync may bring the grant of an incomplete lease, however short memory is.
        let is_complete = self.syncs.is_idle() && replica.is_consistent();
        if let Some(id) = replica.next_timed_out_lease(max_drift) {
            return Some(self.begin_freeing_lease(id));
        }
        if let Some(id) = replica.next_incomplete_lease(max_drift).filter(|_| is_complete) {
            if self.content.replica_mut().begin_requesting_grant(id) {
                self.content.request_reclaimed();
                return Some(0);
            }
            if self.content.replica_mut().wait_for_end_of_term(id) {
                return Some(0);
            }
            return Some(self.begin_freeing_lease(id));
        }
        let id = replica.next_lease_to_free(is_under_pressure)?;
        Some(self.free_lease_records(id, is_under_pressure, limit))
    }

    /// Reclaims the grant of a lease and then its terms. Returns their number.
    fn begin_freeing_lease(&mut self, id: LeaseId) -> usize {
        let grace = self.lease_grace();
        self.content.replica_mut().begin_freeing_lease(id, grace);
        let entries = self.content.replica().lease_bookkeeping(id);
        entries
            .iter()
            .for_each(|(key, dot)| self.content.reclaim_lease_entry(id, key, *dot, false));
        entries.len()
    }

    /// Continues the pass over the records of a lease without a grant. Returns the number of the
    /// visited records.
    fn free_lease_records(&mut self, id: LeaseId, is_under_pressure: bool, limit: usize) -> usize {
        let replica = self.content.replica();
        // A revocation of the other side can arrive after the grant was reclaimed.
        let is_revoked = replica.is_lease_revoked(id);
        let unstable_wait = !is_under_pressure && replica.do_unstable_records_wait(id);
        let cannot_wait = is_under_pressure && replica.do_unstable_records_wait(id);
        let (records, next) = replica.lease_records(id, limit);
        for (key, dot) in &records {
            if is_revoked {
                self.content.merge(key, &[*dot], None);
                continue;
            }
            let is_unstable = dot.seq > self.stable(dot.origin);
            // This also covers a partition that is not noticed yet.
            if cannot_wait && is_unstable {
                self.content.replica_mut().note_possible_loss(id, *dot);
            }
            let waits = unstable_wait && is_unstable
                || !is_under_pressure && self.content.replica().waits_for_forgotten_node(id, *dot);
            if !waits {
                self.content.reclaim_lease_entry(id, key, *dot, !is_unstable);
            }
        }
        self.content.replica_mut().continue_lease_pass(id, next);
        records.len()
    }

    fn lease_grace(&self) -> u64 {
        GRACE_FACTOR * self.limits.max_drift
    }

    fn count_lost_records(&mut self) {
        let dropped_count = self.content.replica_mut().take_lost_records();
        self.overruns.add(Budget::Garbage, dropped_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declaration::{ConfigHistory, Consistency, OwnerDown, TableConfig};
    use crate::{BTreeStore, Change, SweepScope, TableLimits};

    /// No link breaks in this case, so nothing else would start the sync that restores the grant.
    #[test]
    fn a_running_term_of_a_freed_lease_makes_the_table_request_a_sync() {
        let [me, peer] = [1, 2].map(Incarnation);
        let mut config = TableConfig::database(Consistency::Eventual);
        config.owner_down = OwnerDown::Hide;
        let store = BTreeStore::default();
        let mut table =
            Table::new(me, store, TableLimits::default(), &config, ConfigHistory::default());
        table.set_owners(Some([me, peer].into()));
        table.attach(peer);
        let id = LeaseId::new(7);
        let [grant, term] = id.records();
        let put = |table: &mut Table<BTreeStore>, now, key: &[u8], value: &[u8]| {
            let change = Change::Put { value, expires: None, owner: Some(id.keeper()) };
            table.write(Millis(now), key, change);
        };
        let requests_sync = |table: &mut Table<BTreeStore>, now| {
            let time = Millis(now);
            while table.gc(time, time, SweepScope::All) || table.free_leases(time, false) {}
            table.take_restore_syncs();
            table.may_restore()
        };
        put(&mut table, 1_000, &grant, &[0; 16]);
        put(&mut table, 1_000, &term, &5_000_u64.to_be_bytes());
        assert!(!requests_sync(&mut table, 7_000));
        put(&mut table, 7_000, &term, &60_000_u64.to_be_bytes());
        assert!(requests_sync(&mut table, 8_500));
    }
}
