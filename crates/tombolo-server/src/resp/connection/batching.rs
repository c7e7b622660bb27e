//! Batching of the pipelined commands that have to travel to the leader.
//!
//! The connection looks ahead in its input, and consumes a batch only once the leader has taken it.
//! So the commands of a refused batch take the normal path afterwards.

use super::{
    super::{
        command::{self, Admission, Group, Sequence, Slow},
        parser::{Advance, Args, Outcome},
        session::Session,
    },
    Connection,
};

/// Number of commands by which a sequence must be longer than a group to be chosen. A sequence is a
/// transaction, which waits behind the scripts of other clients; a group does not.
const MIN_GAIN: usize = 8;

/// Commands at the beginning of the unread input.
#[derive(Clone, Copy, Default)]
struct Ahead {
    commands: usize,
    bytes: usize,
}

impl Connection {
    /// Sends `first` to the leader together with the commands that follow it, and writes their
    /// replies. Returns false and changes nothing if `first` has to travel alone.
    pub(super) async fn batch_for_leader(
        &mut self,
        first: &Slow,
        sequence: Option<Box<Sequence>>,
    ) -> bool {
        let mut group = match first {
            Slow::Atomic(first) => Some(Group::new(self.session.command, (**first).clone())),
            _ => None,
        };
        let in_group = group.as_mut().map(|group| self.look_ahead(|at, args| group.take(at, args)));
        let in_group = in_group.unwrap_or_default();
        self.without_sequence = self.without_sequence.saturating_sub(1);
        let least = if group.is_some() { in_group.commands + MIN_GAIN } else { 1 };
        let may_gain = self.without_sequence == 0 && least < Sequence::LONGEST;
        if let Some(mut sequence) = sequence.filter(|_| may_gain) {
            let in_sequence = self.look_ahead(|at, args| sequence.take(at, args));
            if in_sequence.commands >= least {
                if let Some(numbers) = sequence.finish(&mut self.session, &mut self.reply).await {
                    self.ended_together(in_sequence, numbers);
                    return true;
                }
                self.without_sequence = in_sequence.commands;
            }
        }
        let Some(group) = group.filter(|_| in_group.commands > 0) else { return false };
        let numbers = group.finish(&mut self.session, &mut self.reply).await;
        self.ended_together(in_group, numbers);
        true
    }

    /// Offers the complete commands of the input to `take`, and returns those that it has taken.
    /// Consumes nothing.
    fn look_ahead(&mut self, mut take: impl FnMut(&Session, Args<'_>) -> Admission) -> Ahead {
        let mut seen = Ahead::default();
        let mut taken = seen;
        loop {
            let input = &self.read_buffer.unread()[seen.bytes..];
            // Parse as authenticated, because the preceding command has passed its checks.
            let Ok(Advance { used, outcome: Outcome::Command }) = self.parser.advance(input, true)
            else {
                // The same input is parsed again in its turn, and an error is reported then.
                self.parser.restart();
                return taken;
            };
            seen = Ahead { commands: seen.commands + 1, bytes: seen.bytes + used };
            match take(&self.session, self.parser.args(input)) {
                Admission::Refused => return taken,
                Admission::IfFollowed => {}
                Admission::Admitted => taken = seen,
            }
        }
    }

    /// Consumes and counts the commands of a batch whose replies are written.
    fn ended_together(&mut self, batch: Ahead, numbers: Vec<u16>) {
        if self.session.shared.monitors.are_there() {
            let mut left = batch.commands;
            self.look_ahead(|session, args| {
                command::show_batched(session, args);
                left -= 1;
                if left > 0 { Admission::Admitted } else { Admission::Refused }
            });
        }
        self.read_buffer.consume(batch.bytes);
        self.session.client.touch(self.session.command);
        self.session.count_batch(numbers.len());
        self.session.ended_late(numbers);
    }
}
