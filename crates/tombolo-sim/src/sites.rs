//! Checks zonal tables (rule "Sites"). Suppose that a client writes in the site `eu`:
//!
//! - `NoSiteWaits`: the writer waits for no node of the site `us`.
//! - `WriteCrossesOnce`: without faults, the op is sent to only one node of `us`.
//! - `SiteIsOneRedis`: without faults, no node of `us` has the op before the leader of `us`.

use crate::coverage::Situation;
use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use std::collections::BTreeSet;
use tombolo_core::{Consistency, TableConfig, TableId};

impl World {
    /// Tests if two processes are in different sites.
    pub(crate) fn are_in_different_sites(&self, one: usize, other: usize) -> bool {
        self.procs[one].node_index % self.config.sites
            != self.procs[other].node_index % self.config.sites
    }

    /// Tests if a table is zonal on a process.
    pub(crate) fn is_zonal(&self, process: usize, table: TableId) -> bool {
        self.procs[process].node.tables().config_of(table).is_some_and(|it| it.is_zonal())
    }

    /// Tests if `other` follows another leader than `process`, because they are in different sites
    /// and the table is zonal on `process`.
    pub(crate) fn have_separate_leaders(
        &self,
        process: usize,
        other: usize,
        table: TableId,
    ) -> bool {
        self.are_in_different_sites(process, other) && self.is_zonal(process, table)
    }

    /// Makes an ordered table zonal, or a zonal one ordered.
    pub(crate) fn toggle_zonal(&mut self, process: usize) {
        let number = self.rng.below(self.config.tables.len());
        let table = self.table_id(process, number);
        let table_config = self.procs[process].node.tables().config_of(table);
        let Some(old) = table_config.filter(TableConfig::is_leased) else { return };
        let consistency = if old.is_zonal() { Consistency::Ordered } else { Consistency::Zonal };
        if self.alter(process, &World::table_name(number), TableConfig { consistency, ..old }) {
            self.cover(Situation::ZonalToggled);
        }
    }

    /// Checks an op that `process` has sent to the `receivers`. `links` has the peers whose
    /// acknowledgement the writer waits for.
    pub(crate) fn check_crossing(
        &self,
        process: usize,
        table: TableId,
        receivers: &[usize],
        links: &[(usize, u64)],
    ) -> Checked {
        let is_remote = |peer: &usize| self.have_separate_leaders(process, *peer, table);
        let broken = |invariant, peer: usize| {
            let involved = vec![self.procs[process].node_index, self.procs[peer].node_index];
            let text = format!("an op of n{} concerns n{}", involved[0], involved[1]);
            Err(Violation { invariant, involved, text })
        };
        if let Some(peer) = links.iter().map(|(peer, _)| *peer).find(is_remote) {
            return broken(Invariant::NoSiteWaits, peer);
        }
        let mut reached = BTreeSet::new();
        let is_second =
            |peer: &usize| !reached.insert(self.procs[*peer].node_index % self.config.sites);
        match receivers.iter().copied().filter(is_remote).find(is_second) {
            Some(peer) if self.config.fault_free => broken(Invariant::WriteCrossesOnce, peer),
            _ => Ok(()),
        }
    }

    /// Checks that without a fault, no node has a write of another site that its leader lacks.
    pub(crate) fn check_gateway(&self, process: usize, table: TableId) -> Checked {
        let me = &self.procs[process];
        let state =
            me.with_table(table, |t| (t.leader(), t.seen())).filter(|_| self.config.fault_free);
        let Some((leader, seen)) = state else { return Ok(()) };
        let leader = &self.procs[self.by_incarnation[&leader]];
        let is_remote =
            |origin| self.have_separate_leaders(process, self.by_incarnation[&origin], table);
        let is_ahead = |(origin, seq)| leader.with_table(table, |t| t.seen_of(origin)) < Some(seq);
        let Some(dot) = seen.iter().find(|dot| is_remote(dot.0) && is_ahead(*dot)) else {
            return Ok(());
        };
        let text = format!("n{} has {dot:?} before its leader", me.node_index);
        Err(Violation {
            invariant: Invariant::SiteIsOneRedis,
            involved: vec![me.node_index, leader.node_index],
            text,
        })
    }
}
