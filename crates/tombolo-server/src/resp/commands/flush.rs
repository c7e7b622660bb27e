//! FLUSHALL.

use tombolo_redis::check_flush_mode;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{Category, Done, Group, Scope, Spec, WRITE};

use super::row::{CommandEntry, boxed, later};
use crate::resp::data::flush;
use crate::resp::failure;
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const FLUSH_COMMANDS: &[CommandEntry] = &[
    later(boxed!(flushall), Spec::server("flushall", -1, WRITE, Group::Server, "[ASYNC|SYNC]",
        "Deletes every key of the selected table and of all tables with a database number.")
        .listed_in(&[Category::Keyspace, Category::Dangerous]).scope(|_| Scope::All)),
];

/// Empties the selected table and all tables with a database number, each in one transaction. Other
/// tables stay, because they may belong to programs that do not use the Redis protocol.
async fn flushall(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    check_flush_mode(args)?;
    session.server.databases_known().await?;
    let others = session.server.databases().into_iter().filter(|name| name != session.table.name());
    let others = others.filter_map(|name| session.server.node.raw_table(&name));
    let mut tables: Vec<_> =
        others.chain([session.table.clone()]).filter(|table| !table.is_typed()).collect();
    // A node without a majority refuses the first table then, and has done nothing.
    tables.sort_by_key(|table| !table.is_strict());
    if tables.iter().any(|table| session.has_paused(table)) {
        // The deletes would wait for this very connection.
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
pub(super) fn is_mode(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"async") || word.eq_ignore_ascii_case(b"sync")
}
