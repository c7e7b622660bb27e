//! Batching of consecutive pipelined commands on collections, such as HINCRBY, into one call to the
//! leader. Otherwise each command would cost its own round trip.

use super::super::{
    super::{parser::Args, reply::Reply, session::Session},
    call::{Call, Commands},
    lookup, refuse,
};

/// Commands whose writes and replies are bounded by their arguments, so that many fit into one
/// transaction.
const SMALL: [&str; 6] = ["hincrby", "hincrbyfloat", "hsetnx", "zadd", "zincrby", "zrem"];
/// Maximum number of words in a batched command. `BYTES` limits their total size.
const WORDS: usize = 16;
const BYTES: usize = 2 * 1024;
/// Maximum number of commands in a run.
const COMMANDS: usize = 128;

/// Commands that the leader executes together, in their order.
#[derive(Default)]
pub(crate) struct Run {
    commands: Commands,
    numbers: Vec<u16>,
}

impl Run {
    /// Begins a run with an already checked command. Returns `None` if the command must be sent
    /// alone.
    pub(super) fn begin(args: Args<'_>) -> Option<Run> {
        let mut run = Run::default();
        run.add(args).then_some(run)
    }

    pub(crate) fn numbers(&self) -> Vec<u16> {
        self.numbers.clone()
    }

    /// Adds the client's next command to the run. Returns false and changes nothing if the command
    /// cannot join it.
    pub(crate) fn take(&mut self, session: &mut Session, args: Args<'_>) -> bool {
        let Some((number, spec)) = lookup::find(args.at(0)) else { return false };
        // A forbidden command must take the normal path, which replies with the refusal and logs
        // it.
        let taken = spec.takes(args.len())
            && session.permits(spec, args).is_ok()
            && !session.shared.large.holds(&session.table, spec, args)
            && self.add(args);
        if taken {
            session.show_to_monitors(spec, args);
            session.command = number;
        }
        taken
    }

    fn add(&mut self, args: Args<'_>) -> bool {
        let Some((number, spec)) = lookup::find(args.at(0)) else { return false };
        let fits = self.numbers.len() < COMMANDS
            && SMALL.contains(&spec.name)
            && args.len() <= WORDS
            && args.from(0).map(<[u8]>::len).sum::<usize>() <= BYTES
            && self.commands.push(args.from(0)).is_ok();
        self.numbers.extend(fits.then_some(number));
        fits
    }

    /// Asks the leader, and writes a reply for each command.
    pub(crate) async fn finish(self, session: &mut Session, reply: &mut Reply) {
        // The call needs no rights and no key: this node has checked the rights, and the table has
        // one fragment.
        let call =
            Call::new(session, reply.protocol, &[], session.number, &[], &self.commands, &[]);
        match async { call?.ask_leader(session).await }.await {
            Ok(answers) => answers.iter().flatten().for_each(|answer| reply.raw(answer)),
            Err(failure) => {
                // The client expects one reply per pipelined command, so the error is repeated.
                for _ in &self.numbers {
                    refuse(session, &failure, reply.len(), reply);
                }
            }
        }
    }
}
