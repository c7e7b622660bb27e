//! `FLUSHALL` and `SYNC`: the commands that act on all numbered databases.

use tombolo_redis::check_flush_mode;
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, quoted};
use tombolo_redis::spec::{
    ADMIN, Access, Category, CommandResult, Group, NOT_QUEUED, Scope, Spec, WRITE,
};

use super::entry::{CommandEntry, boxed, later, now};
use crate::resp::execute::flush;
use crate::resp::session::Session;
use crate::resp::{export, failure};

#[rustfmt::skip]
pub(super) const FLUSH_COMMANDS: &[CommandEntry] = &[
    later(boxed!(flushall), Spec::server("flushall", -1, WRITE, Group::Server, "[ASYNC|SYNC]",
        "Deletes every key of the selected table and of all tables with a database number.")
        .listed_in(&[Category::Keyspace, Category::Dangerous]).scope(|_| Scope::All)),
];

/// Empties the selected table and all tables with a database number, one after the other. Other
/// tables stay, because they may belong to applications that do not use the Redis protocol.
async fn flushall(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    check_flush_mode(args)?;
    session.server().databases_known().await?;
    let others =
        session.server().databases().into_iter().filter(|name| name != session.table().name());
    let others = others.filter_map(|name| session.server().node().raw_table(&name));
    let mut tables: Vec<_> =
        others.chain([session.table().clone()]).filter(|table| !table.is_typed()).collect();
    // Flush the strict tables first. A node without a majority then fails before it has emptied
    // anything.
    tables.sort_by_key(|table| !table.backend().needs_majority());
    if tables.iter().any(|table| session.has_paused(table)) {
        // This connection has paused a table, so the flush would wait for itself.
        return Err(Failure::Paused);
    }
    for (emptied, table) in tables.iter().enumerate() {
        let flushed = match table.unpaused().await.map(drop) {
            Ok(()) => flush(session, table).await,
            Err(error) => Err(failure::of_write(error)),
        };
        match flushed {
            Err(failure) if emptied > 0 => return Err(incomplete(table.name(), &failure)),
            flushed => flushed?,
        }
    }
    reply.ok();
    Ok(())
}

/// Returns the reply to a FLUSHALL that has emptied some tables, and has failed at another.
fn incomplete(table: &str, failure: &Failure) -> Failure {
    Failure::Other(format!(
        "ERR FLUSHALL has emptied only some databases; send it again. It failed on the table \
         {table} with: {failure}"
    ))
}

/// True for ASYNC or SYNC, the modes of a FLUSH command. Both behave the same here.
pub(super) fn is_mode(arg: &[u8]) -> bool {
    arg.eq_ignore_ascii_case(b"async") || arg.eq_ignore_ascii_case(b"sync")
}

// `SYNC` and `REPLCONF`, as far as `redis-cli --rdb` and `tombolo export` need them.

#[rustfmt::skip]
pub(super) const SYNC_COMMANDS: &[CommandEntry] = &[
    now(replconf, Spec::server("replconf", -1, ADMIN, Group::Server, "[option value ...]",
        "Sets the options of SYNC.")),
    later(boxed!(sync), Spec::server("sync", 1, ADMIN | NOT_QUEUED, Group::Server, "",
        "Sends the numbered databases and the functions as an RDB file, and disconnects.")
        .scope(|_| Scope::All).needs_on_all(|_| Some(Access::READ))),
];

fn replconf(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Syntax);
    }
    let request = session.export_mut();
    for at in (1..args.len()).step_by(2) {
        let option = args.at(at).to_ascii_lowercase();
        match (&option[..], &args.at(at + 1).to_ascii_lowercase()[..]) {
            (b"capa", ability) => request.accepts_end_mark |= ability == b"eof",
            (b"rdb-only", flag @ (b"0" | b"1")) => request.wants_only_file = flag == b"1",
            (b"rdb-filter-only", b"functions") => request.wants_only_functions = true,
            (b"rdb-for", server) => {
                let dialect = quoted(server, 128).parse();
                request.dialect = dialect.map_err(|why| Failure::Other(format!("ERR {why}")))?;
            }
            _ => {
                let option = quoted(&option, 128);
                return Err(Failure::Other(format!("ERR Unrecognized REPLCONF option: {option}")));
            }
        }
    }
    reply.ok();
    Ok(())
}

/// Executes `SYNC`, which starts an export. It writes no reply: the connection streams the RDB file
/// afterwards.
async fn sync(session: &mut Session, _: Args<'_>, _: &mut ReplyBuffer) -> CommandResult {
    if session.queue().is_some() {
        return Err(Failure::NotInside("sync"));
    }
    // Refuse real replicas. One would load the file, see the connection close, and start again for
    // ever.
    if !session.export().accepts_end_mark || !session.export().wants_only_file {
        return Err(Failure::other(
            "ERR this server has no replicas, and SYNC only sends a file after REPLCONF capa eof \
             rdb-only 1; use `tombolo export`, or `redis-cli --rdb` of Redis 6.2 or later",
        ));
    }
    let export::ExportRequest { wants_only_functions, dialect, .. } = *session.export();
    let chunks = export::begin(session.server(), wants_only_functions, dialect).await?;
    session.export_mut().chunks = Some(chunks);
    Ok(())
}
