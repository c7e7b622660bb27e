//! Neighbouring commands of a pipeline that the leader executes on members, such as HINCRBY. They
//! travel as one call. Otherwise each would cost a round trip of its own.

use super::super::{
    super::{parser::Args, reply::Reply, session::Session},
    call::{Call, Commands},
    lookup, refuse,
};

/// Commands that write and reply no more than they name, so that many fit into one transaction.
const SMALL: [&str; 6] = ["hincrby", "hincrbyfloat", "hsetnx", "zadd", "zincrby", "zrem"];
/// Limits of such a command: its words, and their bytes.
const WORDS: usize = 16;
const BYTES: usize = 2 * 1024;
/// Limit of the commands in a run.
const COMMANDS: usize = 128;

/// Commands that the leader executes together, in their order.
#[derive(Default)]
pub(crate) struct Run {
    commands: Commands,
    numbers: Vec<u16>,
}

impl Run {
    /// Begins a run with a command that was checked. `None` if it has to travel alone.
    pub(super) fn begin(args: Args<'_>) -> Option<Run> {
        let mut run = Run::default();
        run.add(args).then_some(run)
    }

    pub(crate) fn numbers(&self) -> Vec<u16> {
        self.numbers.clone()
    }

    /// Adds the next command of the client. Returns false, and has done nothing, if the command has
    /// to wait for the others.
    pub(crate) fn take(&mut self, session: &mut Session, args: Args<'_>) -> bool {
        let Some((number, spec)) = lookup::find(args.at(0)) else { return false };
        // A command that is refused has to run by itself, which replies and logs the refusal.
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
        // This node has checked the rights, and a table with collections has one fragment.
        let call =
            Call::new(session, reply.protocol, &[], session.number, &[], &self.commands, &[]);
        match async { call?.ask_leader(session).await }.await {
            Ok(answers) => answers.iter().flatten().for_each(|answer| reply.raw(answer)),
            Err(failure) => {
                for _ in &self.numbers {
                    refuse(session, &failure, reply.len(), reply);
                }
            }
        }
    }
}
