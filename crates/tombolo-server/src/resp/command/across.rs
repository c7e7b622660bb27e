//! COPY … DB and MOVE, which transfer a key to another database.
//!
//! Each database is replicated separately, so the copy and the delete are separate writes. The copy
//! is acknowledged before the original is deleted. Readers may briefly see both, but a node failure
//! cannot lose the key.

use tombolo::{
    Receipt,
    raw::{RawTable, Transaction},
};

use super::{
    super::{
        databases::DATABASES, failure::Failure, number::parse_i64, parser::Args, rdb::Content,
        reply::Reply, session::Session,
    },
    CommandResult, Flow, Slow,
    call::Watched,
    flush, large, lookup, rename,
    types::{self, content, generic::is_there},
};

/// A request to copy or move a key to another database.
pub(crate) struct Transfer {
    from: Vec<u8>,
    to: Vec<u8>,
    database: u8,
    /// True if an existing destination key is overwritten.
    replaces: bool,
    /// True if the source key is deleted afterwards.
    moves: bool,
}

pub(crate) fn copy(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let mut database = None;
    let mut replaces = false;
    let mut words = args.from(3);
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"replace" => replaces = true,
            b"db" => database = Some(parse_database(words.next().ok_or(Failure::Syntax)?)?),
            _ => return Err(Failure::Syntax),
        }
    }
    let Some(database) = database else {
        let spec = lookup::by_number(session.command).ok_or(Failure::Syntax)?;
        return match types::concerns(session, spec, args) {
            true => types::execute(session, args, reply),
            false => rename::copy(session, args, reply),
        };
    };
    start(session, [args.at(1), args.at(2)], database, replaces, false)
}

/// Executes MOVE.
pub(crate) fn move_key(session: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    let key = args.at(1);
    start(session, [key, key], parse_database(args.at(2))?, false, true)
}

fn start(
    session: &Session,
    [from, to]: [&[u8]; 2],
    database: u8,
    replaces: bool,
    moves: bool,
) -> CommandResult {
    if from == to && session.shared.table_name(database) == session.table.name() {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    let transfer = Transfer { from: from.into(), to: to.into(), database, replaces, moves };
    Ok(Flow::Slow(Slow::Transfer(Box::new(transfer))))
}

fn parse_database(word: &[u8]) -> Result<u8, Failure> {
    let number = parse_i64(word).ok_or(Failure::NotInteger)?;
    let number = u8::try_from(number).ok().filter(|number| *number < DATABASES);
    number.ok_or_else(|| Failure::other("ERR DB index is out of range"))
}

pub(super) async fn transfer(
    session: &mut Session,
    transfer: Transfer,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let Transfer { from, to, database, replaces, moves } = transfer;
    let there = session.shared.open_database(database).await?;
    let here = session.table.clone();
    let key = from.clone();
    // Use a thread: fingerprinting and reading a collection take time in proportion to its size.
    let (original, found) = large::in_thread(move || {
        Ok((Watched::new(&here, &key), here.glance(|at| content::read(at, &key))?))
    })
    .await?;
    let Some((content, expires)) = found else {
        reply.integer(0);
        return Ok(());
    };
    // A string also fits into a table that takes no collections.
    if !matches!(content, Content::String(_)) && !there.takes_collections() {
        return Err(Failure::NeedsDatabase);
    }
    let key = to.clone();
    let write = move |at: &mut Transaction| {
        let is_free = replaces || !is_there(at, &key)?;
        if is_free {
            content::write(at, &key, &content, expires)?;
        }
        Ok(is_free)
    };
    let (receipt, done) = transact(session, &there, to, write).await?;
    // Until other nodes have the copy, the original must stay, because this node could fail.
    flush::acknowledged(session, &there, receipt.into_iter()).await?;
    if done && moves {
        let key = from.clone();
        // Another client may have written the key since it was copied. That write stays.
        let delete = move |at: &mut Transaction| Ok(original.is_current(at)? && at.delete(&key)?);
        let (receipt, _) = transact(session, &session.table, from, delete).await?;
        session.wrote(receipt);
    }
    reply.integer(done.into());
    Ok(())
}

/// Runs a transaction on one key: in one step if its writes fit into a batch, otherwise in several.
async fn transact(
    session: &Session,
    table: &RawTable,
    key: Vec<u8>,
    run: impl Fn(&mut Transaction) -> Result<bool, Failure> + Send + 'static,
) -> Result<(Option<Receipt>, bool), Failure> {
    match table.transact(&key, &run) {
        Err(failure) if large::is_needed(&failure) => {}
        done => return done,
    }
    large::transact(session, table, [key].into(), run).await
}
