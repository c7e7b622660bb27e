//! LMOVE, LMPOP and the other list commands on several keys, and their blocking forms.

use tombolo_data::{Bytes, CollectionType::List, End, Transaction};

use super::elements::{announce_pop, announce_push};
use crate::{
    commands::{
        arguments::{Keyword, parse_keys, parse_pop_count},
        waits::Popped,
    },
    protocol::{Args, Failure, Reply},
    spec::{Done, Executed},
};

fn parse_end(word: &[u8]) -> Result<End, Failure> {
    match Keyword::of(word).as_slice() {
        b"left" => Ok(End::Left),
        b"right" => Ok(End::Right),
        _ => Err(Failure::Syntax),
    }
}

pub(super) fn lmove(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    if blmove(at, args, reply)? == Executed::Nothing {
        reply.null();
    }
    Ok(())
}

pub(super) fn rpoplpush(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    if brpoplpush(at, args, reply)? == Executed::Nothing {
        reply.null();
    }
    Ok(())
}

pub(super) fn blmove(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Popped {
    move_element(at, args, reply, parse_end(args.at(3))?, parse_end(args.at(4))?)
}

pub(super) fn brpoplpush(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Popped {
    move_element(at, args, reply, End::Right, End::Left)
}

/// Moves an element from the first key to the second, and replies with it.
fn move_element(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    from: End,
    to: End,
) -> Popped {
    let source = args.at(1);
    let destination = args.at(2);
    let list = at.members(source, List)?;
    if source == destination && list.len() == 1 {
        // Rotating a single element changes nothing. Popping it would delete the list and its
        // expiry.
        list.iter().for_each(|element| reply.bulk(element.value()));
        announce_push(at, destination, to);
        announce_pop(at, source, from);
        return Ok(Executed::Replied);
    }
    if list.is_empty() {
        return Ok(Executed::Nothing);
    }
    drop(list);
    // Refuse a wrong destination before the pop, because undoing a write is costly in a long
    // script.
    at.members(destination, List)?;
    let mut taken = Bytes::new();
    at.list_mut(source)?.pop(from, 1, |element| taken = Bytes::copied(element))?;
    at.list_mut(destination)?.push(to, [&taken[..]].into_iter())?;
    announce_push(at, destination, to);
    announce_pop(at, source, from);
    reply.bulk(&taken);
    Ok(Executed::Replied)
}

pub(super) fn lmpop(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    if pop_several(at, args, reply, 1)? == Executed::Nothing {
        reply.null_array();
    }
    Ok(())
}

pub(super) fn blmpop(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Popped {
    pop_several(at, args, reply, 2)
}

/// Pops from the first list that has elements. The number of keys is the word `first`.
fn pop_several(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    first: usize,
) -> Popped {
    let (keys, rest) = parse_keys(args, first)?;
    let end = parse_end(args.at(rest))?;
    let count = parse_pop_count(args, rest + 1)?;
    for key in keys {
        let mut list = at.list_mut(key)?;
        let count = count.min(list.count()?);
        if count > 0 {
            reply.array(2);
            reply.bulk(key);
            reply.array(count);
            list.pop(end, count, |element| reply.bulk(element))?;
            announce_pop(at, key, end);
            return Ok(Executed::Replied);
        }
    }
    Ok(Executed::Nothing)
}

/// Pops one element of the first list that has any.
pub(super) fn pop_one(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    end: End,
) -> Popped {
    // The last word is the timeout.
    for key in args.from(1).take(args.len() - 2) {
        let see = |element: &[u8]| {
            reply.array(2);
            reply.bulk(key);
            reply.bulk(element);
        };
        if at.list_mut(key)?.pop(end, 1, see)? > 0 {
            announce_pop(at, key, end);
            return Ok(Executed::Replied);
        }
    }
    Ok(Executed::Nothing)
}
