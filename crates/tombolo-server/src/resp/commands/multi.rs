//! The entries of `MULTI` and `EXEC`, and the handlers of `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! The dispatch itself runs `MULTI` and `EXEC`, and queues the commands between them.

use tombolo_redis::protocol::{Args, Failure, ReplyBuffer};
use tombolo_redis::spec::{
    Access, CommandResult, FAST, Group, Keys, NOT_QUEUED, READ, Spec, WHILE_JOINING,
};

use super::entry::{CommandEntry, exec, multi, now};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const MULTI_COMMANDS: &[CommandEntry] = &[
    multi(Spec::server("multi", 1, FAST | NOT_QUEUED | WHILE_JOINING, Group::Transactions, "",
        "Starts a transaction.")).keeps_caching(),
    exec(Spec::server("exec", 1, NOT_QUEUED | WHILE_JOINING, Group::Transactions, "",
        "Executes the commands that were queued since MULTI.")),
    now(discard, Spec::server("discard", 1, FAST | NOT_QUEUED | WHILE_JOINING, Group::Transactions,
        "", "Discards the commands that were queued since MULTI.")),
    now(watch, Spec::server("watch", -2, READ | FAST | NOT_QUEUED | WHILE_JOINING,
        Group::Transactions, "key [key ...]",
        "Aborts the next EXEC if one of the keys changes before it.").keys(Keys(1, -1, 1))
        .needs(Access::NEITHER, Access::NEITHER)).takes_mib(16),
    now(unwatch, Spec::server("unwatch", 1, FAST | WHILE_JOINING, Group::Transactions, "",
        "Stops watching all keys.")),
];

fn discard(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (queue, _) =
        session.take_multi().ok_or_else(|| Failure::other("ERR DISCARD without MULTI"))?;
    session.select(queue.original_table);
    unwatch(session, args, reply)
}

fn watch(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if session.queue().is_some() {
        return Err(Failure::other("ERR WATCH inside MULTI is not allowed"));
    }
    session.check_not_typed()?;
    session.watch(args.from(1))?;
    reply.ok();
    Ok(())
}

fn unwatch(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.unwatch();
    reply.ok();
    Ok(())
}
