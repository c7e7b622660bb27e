//! RENAME, RENAMENX, COPY and MOVE.

use tombolo_data::Transaction;

use crate::{
    commands::arguments::parse_database,
    protocol::{Args, Failure, Reply},
    spec::{Done, Route, Scope, Transfer},
};

pub(super) fn rename(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    if !at.rename(args.at(1), args.at(2))? {
        return Err(no_such_key());
    }
    announce_rename(at, args);
    reply.ok();
    Ok(())
}

pub(super) fn renamenx(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    if !at.exists(args.at(1)) {
        return Err(no_such_key());
    }
    let moved = !at.exists(args.at(2)) && at.rename(args.at(1), args.at(2))?;
    if moved {
        announce_rename(at, args);
    }
    reply.integer(moved.into());
    Ok(())
}

fn announce_rename(at: &mut Transaction<'_>, args: Args<'_>) {
    if args.at(1) != args.at(2) {
        at.announce(b'n', "new", args.at(2));
        at.announce(b'g', "rename_from", args.at(1));
        at.announce(b'g', "rename_to", args.at(2));
    }
}

fn no_such_key() -> Failure {
    Failure::other("ERR no such key")
}

/// Options of COPY.
#[derive(Default)]
struct Options {
    database: Option<u8>,
    replaces: bool,
}

impl Options {
    fn parse(args: Args<'_>) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut words = args.from(3);
        while let Some(word) = words.next() {
            match word.to_ascii_lowercase().as_slice() {
                b"replace" => options.replaces = true,
                b"db" => {
                    options.database = Some(parse_database(words.next().ok_or(Failure::Syntax)?)?)
                }
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}

pub(super) fn copy_route(args: Args<'_>) -> Route {
    let Ok(Options { database: Some(database), replaces }) = Options::parse(args) else {
        return Route::Leader;
    };
    Route::Transfer(Transfer { to: 2, database, replaces, moves: false })
}

pub(super) fn copy_scope(args: Args<'_>) -> Scope {
    if args.has_option(3, "db") { Scope::All } else { Scope::Selected }
}

pub(super) fn copy(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let Options { database, replaces } = Options::parse(args)?;
    // The option DB gets here only in a script, which is limited to one table.
    if database.is_some() {
        return Err(Failure::other(
            "ERR a script can use only one database; call COPY with DB outside of the script",
        ));
    }
    if args.at(1) == args.at(2) {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    let copied = (replaces || !at.exists(args.at(2))) && at.copy(args.at(1), args.at(2))?;
    if copied {
        at.announce(b'n', "new", args.at(2));
        at.announce(b'g', "copy_to", args.at(2));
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
pub(super) fn move_key(_: &mut Transaction<'_>, args: Args<'_>, _: &mut Reply) -> Done {
    parse_database(args.at(2))?;
    Err(Failure::NotInside("move"))
}
