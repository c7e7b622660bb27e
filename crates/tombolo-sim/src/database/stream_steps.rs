//! The steps of a schedule with streams.
//!
//! Streams are hardest with two leaders, or with a leader that has only a part of a stream. Single
//! random faults seldom cause that. So some steps play an *episode* of many events, such as "cut a
//! node off, and write on both sides".

use crate::clients::{ClientBatch, SendMode};
use crate::violation::Checked;
use crate::world::World;

/// Largest number of events that are played while waiting for a process to be in the middle of a
/// sync.
const MAX_SYNC_EVENTS: usize = 150;

impl World {
    /// Takes the step of a random client of `process`, or plays an episode.
    pub(crate) fn random_stream_step(&mut self, process: usize) {
        let played = match self.rng.below(40) {
            _ if self.config.fault_free => self.random_stream_batch(process),
            // A *run* is a sequence of entries that one leader has added. A new leader starts a new
            // run, and may compact earlier ones.
            0 if self.config.crashes && self.alive().len() > 1 => {
                self.replace(process);
                Ok(())
            }
            1 => self.split_off(process),
            2..4 => self.break_off_sync(),
            _ => self.random_stream_batch(process),
        };
        self.violation = self.violation.take().or(played.err());
    }

    fn random_stream_batch(&mut self, process: usize) -> Checked {
        if !self.procs[process].alive || !self.procs[process].writable.contains(&self.database()) {
            return Ok(());
        }
        let mode = match self.rng.below(40) {
            0..4 => SendMode::Exec,
            4 => SendMode::Script,
            5..9 => SendMode::Proposal,
            _ => SendMode::Pipeline,
        };
        let now = self.refresh_time(process).0;
        let seen = self.streams_at(process, now);
        let count = [1, 1, 2, 3][self.rng.below(4)];
        let draw = |_| self.clients.of_streams.command(&mut self.rng, now, &seen);
        let commands = (0..count).map(draw).collect();
        self.send_batch(process, ClientBatch { mode, commands, watch: None, proposed: None });
        self.settle_step()
    }

    /// Cuts a process off, and lets clients work on both sides.
    fn split_off(&mut self, process: usize) -> Checked {
        self.isolate(process);
        for _ in 0..[1, 2, 8][self.rng.below(3)] {
            self.round()?;
        }
        for _ in 0..6 {
            let other = self.rng.pick(&self.alive()).filter(|_| self.rng.chance(60));
            self.random_stream_batch(other.unwrap_or(process))?;
        }
        Ok(())
    }

    /// Heals all cuts, and then cuts off a process in the middle of its sync.
    fn break_off_sync(&mut self) -> Checked {
        self.network.cut.clear();
        for _ in 0..MAX_SYNC_EVENTS {
            if !self.drain_one() {
                self.now += 20;
                self.alive().into_iter().for_each(|process| self.tick(process, None));
            }
            self.settle_step()?;
            let table = self.database();
            let has_part = |process: &usize| {
                let me = &self.procs[*process];
                me.writable.contains(&table)
                    && me.with_table(table, |t| t.is_consistent()) == Some(false)
            };
            if let Some(process) = self.alive().into_iter().find(has_part)
                && self.rng.chance(5)
            {
                return self.split_off(process);
            }
        }
        Ok(())
    }
}
