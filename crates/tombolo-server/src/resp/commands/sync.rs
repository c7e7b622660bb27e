//! SYNC and REPLCONF, as far as `redis-cli --rdb` and `tombolo export` need them.

use tombolo_redis::protocol::{Args, Failure, Reply, quoted};
use tombolo_redis::spec::{ADMIN, AT_ONCE, Access, Done, Group, Scope, Spec};

use super::row::{CommandEntry, boxed, later, now};
use crate::resp::export;
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const SYNC_COMMANDS: &[CommandEntry] = &[
    now(replconf, Spec::server("replconf", -1, ADMIN, Group::Server, "[option value ...]",
        "Sets the options of SYNC.")),
    later(boxed!(sync), Spec::server("sync", 1, ADMIN | AT_ONCE, Group::Server, "",
        "Sends the numbered databases and the functions as an RDB file, and disconnects.")
        .scope(|_| Scope::All).needs_on_all(|_| Some(Access::READ))),
];

fn replconf(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Syntax);
    }
    let request = &mut session.export;
    for at in (1..args.len()).step_by(2) {
        let option = args.at(at).to_ascii_lowercase();
        match (&option[..], &args.at(at + 1).to_ascii_lowercase()[..]) {
            (b"capa", ability) => request.knows_mark |= ability == b"eof",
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

/// Begins an export. The connection sends it in place of a reply.
async fn sync(session: &mut Session, _: Args<'_>, _: &mut Reply) -> Done {
    if session.queue.is_some() {
        return Err(Failure::NotInside("sync"));
    }
    // A replica would take the file, see the connection end, and ask again for ever.
    if !session.export.knows_mark || !session.export.wants_only_file {
        return Err(Failure::other(
            "ERR this server has no replicas, and SYNC only sends a file after REPLCONF capa eof \
             rdb-only 1; use `tombolo export`, or `redis-cli --rdb` of Redis 6.2 or later",
        ));
    }
    let export::ExportRequest { wants_only_functions, dialect, .. } = session.export;
    let chunks = export::begin(&session.server, wants_only_functions, dialect).await?;
    session.export.chunks = Some(chunks);
    Ok(())
}
