//! LMOVE, LMPOP and the other list commands on several keys, and their blocking forms.

use tombolo_data::{Bytes, CollectionType::List, End, Transaction};

use super::elements::{announce_pop, announce_push};
use crate::{
    commands::{
        arguments::{Keyword, parse_keys, parse_pop_count},
        waits::BlockingResult,
    },
    protocol::{Args, Failure, Reply},
    spec::{CommandResult, Executed},
};

fn parse_end(arg: &[u8]) -> Result<End, Failure> {
    match Keyword::of(arg).as_slice() {
        b"left" => Ok(End::Left),
        b"right" => Ok(End::Right),
        _ => Err(Failure::Syntax),
    }
}

pub(super) fn lmove(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if blmove(txn, args, reply)? == Executed::WouldBlock {
        reply.null();
    }
    Ok(())
}

pub(super) fn rpoplpush(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    if brpoplpush(txn, args, reply)? == Executed::WouldBlock {
        reply.null();
    }
    Ok(())
}

pub(super) fn blmove(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> BlockingResult {
    move_element(txn, args, reply, parse_end(args.at(3))?, parse_end(args.at(4))?)
}

pub(super) fn brpoplpush(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> BlockingResult {
    move_element(txn, args, reply, End::Right, End::Left)
}

/// Moves an element from the first key to the second, and replies with it.
fn move_element(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    from: End,
    to: End,
) -> BlockingResult {
    let source = args.at(1);
    let destination = args.at(2);
    let list = txn.members(source, List)?;
    if source == destination && list.len() == 1 {
        // Rotating a single element changes nothing. Popping it would delete the list and its
        // expiry.
        list.iter().for_each(|element| reply.bulk(element.value()));
        announce_push(txn, destination, to);
        announce_pop(txn, source, from);
        return Ok(Executed::Replied);
    }
    if list.is_empty() {
        return Ok(Executed::WouldBlock);
    }
    drop(list);
    // Refuse a wrong destination before the pop, because undoing a write is costly in a long
    // script.
    txn.members(destination, List)?;
    let mut taken = Bytes::new();
    txn.list_mut(source)?.pop(from, 1, |element| taken = Bytes::copied(element))?;
    txn.list_mut(destination)?.push(to, [&taken[..]].into_iter())?;
    announce_push(txn, destination, to);
    announce_pop(txn, source, from);
    reply.bulk(&taken);
    Ok(Executed::Replied)
}

pub(super) fn lmpop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if pop_from_first_list(txn, args, reply, 1)? == Executed::WouldBlock {
        reply.null_array();
    }
    Ok(())
}

pub(super) fn blmpop(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> BlockingResult {
    pop_from_first_list(txn, args, reply, 2)
}

/// Pops from the first list that has elements. The number of keys is the word `first`.
fn pop_from_first_list(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    first: usize,
) -> BlockingResult {
    let (keys, rest) = parse_keys(args, first)?;
    let end = parse_end(args.at(rest))?;
    let count = parse_pop_count(args, rest + 1)?;
    for key in keys {
        let mut list = txn.list_mut(key)?;
        let count = count.min(list.count()?);
        if count > 0 {
            reply.array(2);
            reply.bulk(key);
            reply.array(count);
            list.pop(end, count, |element| reply.bulk(element))?;
            announce_pop(txn, key, end);
            return Ok(Executed::Replied);
        }
    }
    Ok(Executed::WouldBlock)
}

/// Pops one element of the first list that has any.
pub(super) fn pop_one(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    end: End,
) -> BlockingResult {
    // The last word is the timeout.
    for key in args.from(1).take(args.len() - 2) {
        let visit = |element: &[u8]| {
            reply.array(2);
            reply.bulk(key);
            reply.bulk(element);
        };
        if txn.list_mut(key)?.pop(end, 1, visit)? > 0 {
            announce_pop(txn, key, end);
            return Ok(Executed::Replied);
        }
    }
    Ok(Executed::WouldBlock)
}
