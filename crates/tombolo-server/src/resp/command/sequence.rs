//! Sequences: consecutive commands of a pipeline that travel to the leader as one call. Otherwise
//! each command that needs the leader would cost its own round trip.
//!
//! Unlike a [`Group`](super::Group), a sequence keeps its order. So it can hold several commands on
//! one key, commands on collections, and the EXPIRE after each INCR.

use std::collections::HashMap;

use tombolo::Kind;

use super::{
    super::{acl::key_positions, parser::Args, reply::Reply, session::Session},
    call::{Call, Commands, Header},
    lookup, refuse,
    spec::Spec,
    types,
};

/// Maximum size of a command in a sequence, in bytes. A longer one gains little from batching.
const BYTES: usize = 2 * 1024;
/// Maximum size of all replies of a sequence, in bytes. A client that does not read holds this
/// memory.
const REPLIES: usize = 256 * 1024;
/// Commands that need no leader, but may join a sequence. They need no memory, and reply with a
/// number.
const COMPANIONS: [&str; 8] =
    ["expire", "pexpire", "expireat", "pexpireat", "persist", "ttl", "pttl", "del"];

/// Answer of a batch to the next command of a pipeline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The command cannot join the batch, which therefore ends before it.
    Refused,
    /// The command joins only if a later one does. On its own it is faster on this node.
    IfFollowed,
    /// The command joins, and so do those before it.
    Admitted,
}

/// Commands that the leader executes together, in their order.
#[derive(Default)]
pub(crate) struct Sequence {
    commands: Commands,
    /// Companions that follow the last command that needs the leader.
    trailing: Commands,
    /// Command-table numbers of `commands`, and then of `trailing`.
    numbers: Vec<u16>,
    /// Number of the command on each key. Empty unless keyspace notifications are on.
    notified: HashMap<Vec<u8>, u16>,
}

impl Sequence {
    /// Maximum number of commands in a sequence.
    pub(crate) const LONGEST: usize = 128;

    /// Begins a sequence with a command that needs the leader. Returns `None` if the command must
    /// be sent alone.
    pub(crate) fn begin(session: &Session, args: Args<'_>) -> Option<Sequence> {
        // A call is a transaction. Bags have none, and none spans several fragments.
        if session.kind == Kind::Bag || session.table.declaration().fragments > 1 {
            return None;
        }
        let mut sequence = Sequence::default();
        (sequence.take(session, args) == Admission::Admitted).then_some(sequence)
    }

    /// Offers the client's next command to the sequence.
    pub(crate) fn take(&mut self, session: &Session, args: Args<'_>) -> Admission {
        let Some((number, spec)) = lookup::find(args.at(0)) else { return Admission::Refused };
        if self.numbers.len() >= Sequence::LONGEST || !may_travel(session, spec, args) {
            return Admission::Refused;
        }
        let is_atomic = spec.atomic.is_some_and(|parse| parse(args).is_ok());
        let needs_leader = is_atomic || types::needs_leader(spec, args);
        // Tracking of reads and of the client's own writes is done on this node.
        let is_companion = COMPANIONS.contains(&spec.name) && session.tracking.is_none();
        let is_taken = (needs_leader || is_companion)
            && !self.hides_event(session, number, spec, args)
            && self.trailing.push(args.from(0)).is_ok();
        if !is_taken {
            return Admission::Refused;
        }
        self.numbers.push(number);
        if !needs_leader {
            return Admission::IfFollowed;
        }
        self.commands.append(&mut self.trailing);
        Admission::Admitted
    }

    /// Notes the keys of a command. Returns true if another kind of command in the sequence has one
    /// of them: notifications would then tell only the result of both.
    fn hides_event(&mut self, session: &Session, number: u16, spec: &Spec, args: Args<'_>) -> bool {
        let mut keys = key_positions(spec, args).map(|at| args.at(at).to_vec());
        session.shared.changes.notices.classes().any()
            && keys.any(|key| *self.notified.entry(key).or_insert(number) != number)
    }

    /// Asks the leader, writes a reply for each command, and returns their numbers. Returns `None`
    /// and changes nothing if the leader refuses the sequence as a whole, for example because its
    /// replies are too large together. Each command may still succeed alone.
    pub(crate) async fn finish(self, session: &mut Session, reply: &mut Reply) -> Option<Vec<u16>> {
        let Sequence { commands, mut numbers, .. } = self;
        numbers.truncate(commands.len());
        let limit = REPLIES.min(session.shared.settings.max_reply);
        let header = Header { limit, ..Header::of(session, reply.protocol) };
        // The call needs no key, because the table has one fragment.
        let call = Call::new(session, header, &commands, &[]);
        match call.ok()?.offer(session).await {
            Ok(answers) => {
                for (number, answer) in numbers.iter().zip(answers?) {
                    session.counts_for(*number);
                    session.count_error_in(&answer);
                    reply.raw(&answer);
                }
            }
            // The client expects one reply for each command, so the error is repeated.
            Err(failure) => {
                for number in &numbers {
                    session.counts_for(*number);
                    refuse(session, &failure, reply.len(), reply);
                }
            }
        }
        Some(numbers)
    }
}

/// True if the leader would execute a command just as this node would. Any other command takes the
/// normal path, which also words all refusals.
fn may_travel(session: &Session, spec: &'static Spec, args: Args<'_>) -> bool {
    spec.is_for_scripts()
        && spec.takes(args.len())
        && (spec.typed.is_none() || session.table.takes_collections())
        && args.from(0).map(|word| word.len() + 1).sum::<usize>() <= BYTES
        && session.may_batch(spec, args)
}
