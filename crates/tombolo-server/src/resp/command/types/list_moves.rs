//! LMOVE, LMPOP and the other list commands on several keys, and their blocking forms.

use tombolo::raw::{CollectionType::List, Transaction};

use super::super::super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply};
use super::{
    Done, held,
    lists::{End, pop, push},
};

pub(crate) fn lmove(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let from = End::parse(args.at(3))?;
    let to = End::parse(args.at(4))?;
    if !move_element(at, [args.at(1), args.at(2)], from, to, reply)? {
        reply.null();
    }
    Ok(())
}

pub(crate) fn rpoplpush(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    if !move_element(at, [args.at(1), args.at(2)], End::Right, End::Left, reply)? {
        reply.null();
    }
    Ok(())
}

/// Moves an element, and replies with it. Returns false if the source is empty.
fn move_element(
    at: &mut Transaction,
    [source, destination]: [&[u8]; 2],
    from: End,
    to: End,
    reply: &mut Reply,
) -> Result<bool, Failure> {
    let list = held(at, source, List)?;
    if list.is_empty() {
        return Ok(false);
    }
    // Check the destination's type before popping: in a transaction, a failed command's writes are
    // not undone.
    held(at, destination, List)?;
    if source == destination && list.len() == 1 {
        // Rotating a single element changes nothing. Popping it would delete the list and its
        // expiry.
        list.iter().for_each(|element| reply.bulk(element.value()));
        return Ok(true);
    }
    let taken = pop(at, source, from, 1)?;
    push(at, destination, to, taken.iter().map(|element| &element[..]))?;
    taken.iter().for_each(|element| reply.bulk(element));
    Ok(true)
}

/// The keys, the end and the count of LMPOP, which begin at the word `first`.
struct Pops<'a> {
    keys: Vec<&'a [u8]>,
    end: End,
    count: usize,
}

impl<'a> Pops<'a> {
    fn parse(args: Args<'a>, first: usize) -> Result<Pops<'a>, Failure> {
        let (keys, rest) = parse_keys(args, first)?;
        let end = End::parse(args.get(rest).ok_or(Failure::Syntax)?)?;
        Ok(Pops { keys, end, count: parse_pop_count(args, rest + 1)? })
    }
}

/// Parses a number of keys and the keys. Returns the index of the next word, too.
pub(super) fn parse_keys(args: Args<'_>, first: usize) -> Result<(Vec<&[u8]>, usize), Failure> {
    let count = parse_i64(args.at(first)).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    let count = count.ok_or_else(|| Failure::other("ERR numkeys should be greater than 0"))?;
    let rest = first.saturating_add(1).saturating_add(count);
    if rest >= args.len() {
        return Err(Failure::Syntax);
    }
    Ok((args.from(first + 1).take(count).collect(), rest))
}

/// Parses the option COUNT, which may be given once.
pub(super) fn parse_pop_count(args: Args<'_>, from: usize) -> Result<usize, Failure> {
    let Some(word) = args.get(from) else { return Ok(1) };
    let is_option = word.eq_ignore_ascii_case(b"count") && args.len() == from + 2;
    let count = args.get(from + 1).filter(|_| is_option).ok_or(Failure::Syntax)?;
    let count = parse_i64(count).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    count.ok_or_else(|| Failure::other("ERR count should be greater than 0"))
}

/// Pops from the first list that has elements. Returns false if none has any.
fn pop_first(at: &mut Transaction, pops: &Pops<'_>, reply: &mut Reply) -> Result<bool, Failure> {
    for key in &pops.keys {
        let elements = pop(at, key, pops.end, pops.count)?;
        // Only the first list that has elements is changed.
        if !elements.is_empty() {
            reply.array(2);
            reply.bulk(key);
            reply.array(elements.len());
            elements.iter().for_each(|element| reply.bulk(element));
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn lmpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    if !pop_first(at, &Pops::parse(args, 1)?, reply)? {
        reply.null_array();
    }
    Ok(())
}

/// Pops for BLPOP and BRPOP. Writes nothing if no list has elements.
fn pop_pair(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, end: End) -> Done {
    // The last word is the timeout.
    for key in args.from(1).take(args.len() - 2) {
        let taken = pop(at, key, end, 1)?;
        if let [element] = &taken[..] {
            reply.array(2);
            reply.bulk(key);
            reply.bulk(element);
            break;
        }
    }
    Ok(())
}

pub(crate) fn blpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_pair(at, args, reply, End::Left)
}

pub(crate) fn brpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_pair(at, args, reply, End::Right)
}

pub(crate) fn blmove(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let from = End::parse(args.at(3))?;
    let to = End::parse(args.at(4))?;
    move_element(at, [args.at(1), args.at(2)], from, to, reply)?;
    Ok(())
}

pub(crate) fn brpoplpush(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    move_element(at, [args.at(1), args.at(2)], End::Right, End::Left, reply)?;
    Ok(())
}

pub(crate) fn blmpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_first(at, &Pops::parse(args, 2)?, reply)?;
    Ok(())
}
