//! RENAME, RENAMENX, COPY and MOVE.

use tombolo_data::Transaction;

use crate::{
    commands::arguments::parse_database,
    protocol::{Args, Failure, Reply},
    spec::{CommandResult, Route, Scope, Transfer},
};

pub(super) fn rename(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    if !txn.rename(args.at(1), args.at(2))? {
        return Err(no_such_key());
    }
    announce_rename(txn, args);
    reply.ok();
    Ok(())
}

pub(super) fn renamenx(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    if !txn.exists(args.at(1)) {
        return Err(no_such_key());
    }
    let moved = !txn.exists(args.at(2)) && txn.rename(args.at(1), args.at(2))?;
    if moved {
        announce_rename(txn, args);
    }
    reply.integer(moved.into());
    Ok(())
}

fn announce_rename(txn: &mut Transaction<'_>, args: Args<'_>) {
    if args.at(1) != args.at(2) {
        txn.announce(b'n', "new", args.at(2));
        txn.announce(b'g', "rename_from", args.at(1));
        txn.announce(b'g', "rename_to", args.at(2));
    }
}

fn no_such_key() -> Failure {
    Failure::other("ERR no such key")
}

/// Options of COPY.
#[derive(Default)]
struct CopyOptions {
    database: Option<u8>,
    replaces: bool,
}

impl CopyOptions {
    fn parse(args: Args<'_>) -> Result<CopyOptions, Failure> {
        let mut options = CopyOptions::default();
        let mut remaining = args.from(3);
        while let Some(arg) = remaining.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"replace" => options.replaces = true,
                b"db" => {
                    options.database =
                        Some(parse_database(remaining.next().ok_or(Failure::Syntax)?)?)
                }
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}

pub(super) fn copy_route(args: Args<'_>) -> Route {
    let Ok(CopyOptions { database: Some(database), replaces }) = CopyOptions::parse(args) else {
        return Route::Leader;
    };
    Route::Transfer(Transfer { to: 2, database, replaces, moves: false })
}

pub(super) fn copy_scope(args: Args<'_>) -> Scope {
    if args.has_option(3, "db") { Scope::All } else { Scope::Selected }
}

pub(super) fn copy(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let CopyOptions { database, replaces } = CopyOptions::parse(args)?;
    // The option DB gets here only in a script, which is limited to one table.
    if database.is_some() {
        return Err(Failure::other(
            "ERR a script can use only one database; call COPY with DB outside of the script",
        ));
    }
    if args.at(1) == args.at(2) {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    let copied = (replaces || !txn.exists(args.at(2))) && txn.copy(args.at(1), args.at(2))?;
    if copied {
        txn.announce(b'n', "new", args.at(2));
        txn.announce(b'g', "copy_to", args.at(2));
    }
    reply.integer(copied.into());
    Ok(())
}

pub(super) fn move_route(args: Args<'_>) -> Route {
    let transfer = |database| Transfer { to: 1, database, replaces: false, moves: true };
    // The function of the command words the refusal of a bad number, without a write.
    parse_database(args.at(2)).map(transfer).map_or(Route::Read, Route::Transfer)
}

/// MOVE in a script, which is limited to one table.
pub(super) fn move_key(_: &mut Transaction<'_>, args: Args<'_>, _: &mut Reply) -> CommandResult {
    parse_database(args.at(2))?;
    Err(Failure::NotInside("move"))
}
