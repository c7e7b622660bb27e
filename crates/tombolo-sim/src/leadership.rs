//! Checks leadership while some links are cut.
//!
//! For example, the link between A and C is cut, but both reach B. The three must still agree on
//! one leader (rule "Choosing a leader"). And a node must have applied a forwarded write before it
//! replies to its client, so that the client can read its own write.

use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::{Consistency, Reply, TableId};

/// Number of rounds, each of ten milliseconds, in which connected nodes must find their leader.
const ELECTION_ROUNDS: usize = 100;

impl World {
    /// Lets time pass with the cuts as they are, until every group of connected nodes has one
    /// leader for each ordered table.
    pub(crate) fn await_leaders(&mut self) -> Checked {
        if self.config.tables.iter().all(|table| table.consistency == Consistency::Eventual) {
            return Ok(());
        }
        for _ in 0..ELECTION_ROUNDS {
            self.round()?;
            if self.check_leaders().is_ok() {
                break;
            }
        }
        self.check_leaders()
    }

    /// Checks that every group of connected nodes has one leader for each ordered table.
    pub(crate) fn check_leaders(&self) -> Checked {
        for process in self.alive() {
            for table in self.procs[process].writable.iter().copied() {
                let group = self.connected(process, table);
                let is_zonal = self.is_zonal(process, table);
                let agrees =
                    |at: usize| self.takes_part(at, table) && self.is_zonal(at, table) == is_zonal;
                if !group.iter().copied().all(agrees) {
                    continue;
                }
                let leads =
                    |at: &&usize| self.procs[**at].with_table(table, |t| t.leads()) == Some(true);
                let leaders = group.iter().filter(leads).count();
                if leaders != 1 {
                    let involved = group.iter().map(|at| self.procs[*at].node_index).collect();
                    let text = format!("{table:?} has {leaders} leaders among {involved:?}");
                    let invariant = Invariant::OneLeader;
                    return Err(Violation { invariant, involved, text });
                }
            }
        }
        Ok(())
    }

    /// Returns the processes that `process` reaches by links, itself included. For a zonal table,
    /// only the links within its site count.
    fn connected(&self, process: usize, table: TableId) -> Vec<usize> {
        let mut group = vec![process];
        let mut next = 0;
        while let Some(reached) = group.get(next).copied() {
            next += 1;
            for peer in self.network.peers(reached) {
                if !group.contains(&peer) && !self.have_separate_leaders(process, peer, table) {
                    group.push(peer);
                }
            }
        }
        group
    }

    /// Tests if a process has an ordered table open, and replicates it with all its peers.
    fn takes_part(&self, process: usize, table: TableId) -> bool {
        let me = &self.procs[process];
        let is_blocked =
            |peer: &usize| me.node.is_merge_blocked_with(table, self.procs[*peer].incarnation);
        let table_config = me.node.tables().config_of(table);
        table_config.is_some_and(|table_config| table_config.is_leased())
            && me.writable.contains(&table)
            && !me.paused.contains_key(&table)
            && !self.network.peers(process).iter().any(is_blocked)
    }

    /// Checks that a process has the write that it reports to its client.
    pub(crate) fn check_own_write(&self, process: usize, table: TableId, reply: &Reply) -> Checked {
        let Reply::Executed(done) = reply else { return Ok(()) };
        let Some(dot) = done.dot.or(done.read).filter(|dot| !self.procs[process].has(table, *dot))
        else {
            return Ok(());
        };
        let text = format!("{dot:?} is reported, and has not arrived");
        let involved = vec![self.procs[process].node_index];
        Err(Violation { invariant: Invariant::OwnWrites, involved, text })
    }

    /// For scripts: checks that the latest request of a process has got the reply `Done`, or
    /// `Uncertain` if `is_done` is false.
    pub(crate) fn check_last_reply(&self, process: usize, is_done: bool) -> Checked {
        let mut request_state =
            self.requests.values().filter(|request_state| request_state.process == process);
        let reply =
            request_state.next_back().and_then(|request_state| request_state.reply.as_ref());
        match reply {
            Some(Reply::Executed(_)) if is_done => Ok(()),
            Some(Reply::Uncertain) if !is_done => Ok(()),
            _ => Err(Violation {
                invariant: Invariant::Script,
                involved: vec![self.procs[process].node_index],
                text: format!("the reply to the last request is {reply:?}"),
            }),
        }
    }
}
