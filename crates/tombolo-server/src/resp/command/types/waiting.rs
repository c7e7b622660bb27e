//! Commands that the leader executes, and blocking commands that wait for an element.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tombolo::raw::Transaction;

use super::super::{
    super::{
        failure::Failure,
        number::parse_float,
        parser::{Args, Command},
        registry::Unblock,
        reply::Reply,
        session::Session,
    },
    CommandResult, Flow, Slow,
    call::{Call, Commands, Header},
    inside, lookup, pause,
    spec::{self, Spec},
};
use super::list_moves::parse_keys;

/// A command that could not be finished at once.
pub(crate) struct Request {
    command: Command,
    /// The keys that the command waits for; empty for a non-blocking command.
    keys: Vec<Vec<u8>>,
    /// Timeout of the wait. `None` means no timeout.
    patience: Option<Duration>,
}

impl Request {
    fn parse(spec: &Spec, args: Args<'_>) -> Result<Request, Failure> {
        let command = args.from(0).collect();
        if !spec.has(spec::BLOCKING) {
            return Ok(Request { command, keys: Vec::new(), patience: None });
        }
        let (keys, timeout) = match spec.name {
            "blmpop" | "bzmpop" => (parse_keys(args, 2)?.0, args.at(1)),
            // A blocking move waits only for its source, not for its destination.
            "blmove" | "brpoplpush" => (vec![args.at(1)], args.at(args.len() - 1)),
            _ => (spec.keys_of(args).collect(), args.at(args.len() - 1)),
        };
        let text = "ERR timeout is not a float or out of range";
        let seconds = parse_float(timeout).filter(|seconds| *seconds < f64::INFINITY);
        let seconds = seconds.ok_or_else(|| Failure::other(text))?;
        if seconds < 0.0 {
            return Err(Failure::other("ERR timeout is negative"));
        }
        // Redis counts milliseconds in an `i64`, and a longer timeout could overflow the deadline.
        if seconds * 1e3 >= i64::MAX as f64 {
            return Err(Failure::other("ERR timeout is out of range"));
        }
        let patience = Duration::try_from_secs_f64(seconds).map_err(|_| Failure::other(text))?;
        // As in Redis, a timeout of 0 means waiting for ever.
        let patience = Some(patience).filter(|patience| !patience.is_zero());
        Ok(Request { command, keys: keys.into_iter().map(<[u8]>::to_vec).collect(), patience })
    }

    /// True if the command may wait for other clients.
    pub(crate) fn waits(&self) -> bool {
        !self.keys.is_empty()
    }
}

/// Writes the reply of a blocking command that finds nothing inside a transaction, where it does
/// not wait.
pub(crate) fn reply_nothing(spec: &Spec, reply: &mut Reply) {
    match spec.name {
        "blmove" | "brpoplpush" => reply.null(),
        _ => reply.null_array(),
    }
}

/// Executes a leader-only command if this node is the leader. If another node leads or the command
/// must block, the connection continues with [`finish`].
pub(super) fn execute(
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // Parse the timeout first: an invalid one is an error even if an element is available.
    let request = spec.has(spec::BLOCKING).then(|| Request::parse(spec, args)).transpose()?;
    if execute_here(session, spec, args, reply)? == Some(true) {
        return Ok(Flow::Next);
    }
    let request = request.map_or_else(|| Request::parse(spec, args), Ok)?;
    Ok(Flow::Slow(Slow::Typed(Box::new(request))))
}

/// Executes a command if this node is the leader. Returns `None` if another node leads, and false
/// if there was nothing to pop.
fn execute_here(
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Option<bool>, Failure> {
    let start = reply.len();
    let limit = session.shared.settings.max_reply;
    let run = |transaction: &mut Transaction| {
        // A client may pop or restore more members than one batch holds.
        transaction.allow_batches();
        inside::alone(spec, transaction, args, reply, limit)
    };
    // The result is `None` if another node leads. The caller then asks that node.
    let Some((receipt, _)) = session.table.transact_as_leader(run)? else { return Ok(None) };
    session.wrote(receipt);
    Ok(Some(reply.len() > start))
}

pub(crate) async fn finish(
    session: &mut Session,
    request: Request,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let spec = lookup::by_number(session.command).ok_or(Failure::Syntax)?;
    let Request { command, keys, patience } = request;
    let deadline = patience.map(|patience| Instant::now() + patience);
    // Register as a waiter before the first attempt, so that no new member is missed.
    let waiting = (!keys.is_empty()).then(|| session.table.wait_for_members(keys));
    let mut unblocked = session.client.expect_unblock();
    let mut blocked = None;
    loop {
        pause::wait_for_end(session).await?;
        // A large command's first members wake this client early, so wait until that command is
        // complete.
        if session.shared.large.holds(&session.table, spec, command.args()) {
            session.shared.large.ended().await;
            continue;
        }
        if session.table.is_withdrawn() {
            return Err(session.dropped());
        }
        // The client may have lost its rights during any of the waits.
        session.authorize_again(spec, command.args())?;
        let done = match execute_here(session, spec, command.args(), reply) {
            // The table was paused again after the wait.
            Err(Failure::Paused) => continue,
            done => done?,
        };
        let done = match done {
            Some(done) => done,
            None => ask_leader(session, spec, command.args(), reply).await?,
        };
        let Some(waiting) = waiting.as_ref().filter(|_| !done) else { return Ok(()) };
        // The client counts as blocked only now, when no attempt of it is on its way to the leader.
        blocked.get_or_insert_with(|| session.shared.blocked.enter());
        let woken = async {
            match deadline {
                None => {
                    waiting.woken().await;
                    true
                }
                Some(deadline) => timeout_at(deadline, waiting.woken()).await.is_ok(),
            }
        };
        let is_woken = tokio::select! {
            is_woken = woken => is_woken,
            Ok(unblock) = &mut unblocked => match unblock {
                Unblock::AsTimeout => false,
                Unblock::WithError => {
                    let text = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
                    return Err(Failure::other(text));
                }
            },
        };
        if !is_woken {
            // Redis answers every timed-out blocking command with a null array, even BLMOVE.
            reply.null_array();
            return Ok(());
        }
    }
}

/// Lets the leader execute a command. Returns false if there was nothing to pop.
async fn ask_leader(
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<bool, Failure> {
    let mut commands = Commands::default();
    commands.push(args.from(0))?;
    let call = Call::new(session, Header::of(session, reply.protocol), &commands, args.at(1))?;
    let answer = call.ask_leader(session).await?.unwrap_or_default();
    let answer = answer.first().map_or(&[][..], |answer| answer);
    // These are the forms of `reply_nothing` in both versions of the protocol.
    let is_nothing = [&b"*-1\r\n"[..], b"$-1\r\n", b"_\r\n"].contains(&answer);
    if spec.has(spec::BLOCKING) && is_nothing {
        return Ok(false);
    }
    session.count_error_in(answer);
    reply.raw(answer);
    Ok(true)
}
