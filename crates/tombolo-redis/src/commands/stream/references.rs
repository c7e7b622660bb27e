//! XDELEX and XACKDEL, and their options KEEPREF, DELREF and ACKED.

use tombolo_data::{References, StreamId, Transaction, TransactionError};

use super::ids::{is_keyword, parse_id};
use crate::{
    protocol::{Args, Failure, Reply, parse_i64},
    spec::CommandResult,
};

/// The replies for an id that is unknown, that was removed, and that a group still needs.
const ID_UNKNOWN: i64 = -1;
const ID_REMOVED: i64 = 1;
const ID_STILL_REFERENCED: i64 = 2;

pub(super) fn parse_references(arg: &[u8]) -> Option<References> {
    let all = [
        ("keepref", References::Keep),
        ("delref", References::Delete),
        ("acked", References::Respect),
    ];
    all.into_iter().find(|(name, _)| is_keyword(arg, name)).map(|(_, references)| references)
}

/// Parses the options from the word `first` on. Returns the words of the ids too.
fn parse_delete_options(args: Args<'_>, first: usize) -> Result<(References, Vec<&[u8]>), Failure> {
    let mut references = None;
    let mut ids = None;
    let mut remaining = args.from(first);
    while let Some(arg) = remaining.next() {
        if references.is_none() && parse_references(arg).is_some() {
            references = parse_references(arg);
            continue;
        }
        let count = remaining.next().filter(|_| is_keyword(arg, "ids")).ok_or(Failure::Syntax)?;
        let count = parse_i64(count).filter(|count| *count > 0);
        let count =
            count.ok_or_else(|| Failure::other("ERR Number of IDs must be a positive integer"))?;
        if count as usize > remaining.len() {
            return Err(Failure::other(
                "ERR The `numids` parameter must match the number of arguments",
            ));
        }
        ids = Some(remaining.by_ref().take(count as usize).collect());
    }
    let ids = ids.ok_or_else(|| Failure::other("ERR IDS option is required"))?;
    Ok((references.unwrap_or_default(), ids))
}

fn parse_ids(id_args: &[&[u8]]) -> Result<Vec<StreamId>, Failure> {
    id_args.iter().map(|arg| parse_id(arg)).collect()
}

pub(super) fn xdelex(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut stream = txn.stream_mut(args.at(1))?;
    let (references, id_args) = parse_delete_options(args, 2)?;
    // As in Redis, the ids are not checked if the key is missing.
    let results = match stream.exists() {
        true => stream.remove_each(&parse_ids(&id_args)?, references)?,
        false => vec![Some(false); id_args.len()],
    };
    if results.contains(&Some(true)) {
        txn.announce(b't', "xdel", args.at(1));
    }
    let code = |was_there| if was_there { ID_REMOVED } else { ID_UNKNOWN };
    reply.each(results.into_iter().map(|it| it.map_or(ID_STILL_REFERENCED, code)), Reply::integer);
    Ok(())
}

pub(super) fn xackdel(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut stream = txn.stream_mut(args.at(1))?;
    let (references, id_args) = parse_delete_options(args, 3)?;
    let mut were_pending = vec![false; id_args.len()];
    let mut acknowledged = Vec::new();
    match stream.group_mut(args.at(2)) {
        Ok(mut group) => {
            for (id, was_pending) in parse_ids(&id_args)?.into_iter().zip(&mut were_pending) {
                *was_pending = group.acknowledge(id)?;
                acknowledged.extend(was_pending.then_some(id));
            }
        }
        Err(TransactionError::NoGroup) => {}
        Err(error) => return Err(error.into()),
    }
    let results = stream.remove_each(&acknowledged, references)?;
    if results.contains(&Some(true)) {
        txn.announce(b't', "xdel", args.at(1));
    }
    let mut codes = results.into_iter().map(|it| it.map_or(ID_STILL_REFERENCED, |_| ID_REMOVED));
    let code =
        |was_pending: bool| was_pending.then(|| codes.next()).flatten().unwrap_or(ID_UNKNOWN);
    reply.each(were_pending.into_iter().map(code), Reply::integer);
    Ok(())
}
