//! The commands on lists, including the blocking ones.
//!
//! Each element is a record of its own. Its *name* encodes its position, and stays the same when
//! other elements come and go. So a command that works by index or by value, such as `LSET` or
//! `LREM`, takes two steps. It finds the names in a snapshot of the list, drops the snapshot, and
//! then changes the elements by name. The snapshot is dropped first because it shares the list's
//! memory, which a write would otherwise have to copy.
//!
//! Concurrent pushes merge, so they need no leader in an `eventual` table. Pops do, so that no
//! element is returned twice.

use tombolo_data::CollectionType::List;
use tombolo_data::{Bytes, Element, Elements, End, Transaction};

use super::arguments::{
    BlockingResult, Keyword, blocking, parse_count, parse_integer, parse_keys, parse_pop_count,
    ranks, wait_for_all_keys, wait_for_counted_keys, wait_for_source, with_ranks,
};
use crate::protocol::{Args, Failure, ReplyBuffer, parse_i64};
use crate::spec::Run::Data;
use crate::spec::{
    Access, BOTH, BUT_LAST, CommandResult, Executed, FAST, LEADER, NONE, ONE, READ,
    REMOVAL_CHUNK_LEN, RemovalSplit, Spec, WRITE, command,
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("lpush", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Prepends elements to a list.", Data(|txn, args, reply| push(txn, args, reply, End::Left))),
    command("rpush", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Appends elements to a list.", Data(|txn, args, reply| push(txn, args, reply, End::Right))),
    command("lpushx", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Prepends elements to a list if the list exists.",
        Data(|txn, args, reply| push_if_present(txn, args, reply, End::Left))),
    command("rpushx", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Appends elements to a list if the list exists.",
        Data(|txn, args, reply| push_if_present(txn, args, reply, End::Right))),
    command("lpop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the first elements, and returns them.",
        Data(|txn, args, reply| pop(txn, args, reply, End::Left)))
        .reveals_content().removes(),
    command("rpop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the last elements, and returns them.",
        Data(|txn, args, reply| pop(txn, args, reply, End::Right)))
        .reveals_content().removes(),
    command("llen", 2, READ | FAST, ONE, "key",
        "Returns the number of elements.", Data(llen))
        .reveals_no_content(),
    command("lrange", 4, READ, ONE, "key start stop",
        "Returns a range of elements.", Data(lrange)),
    command("lindex", 3, READ, ONE, "key index",
        "Returns the element at an index.", Data(lindex)),
    command("lset", 4, WRITE, ONE, "key index element",
        "Replaces the element at an index.", Data(lset)),
    command("linsert", 5, WRITE, ONE, "key BEFORE|AFTER pivot element",
        "Inserts an element before or after another element.", Data(linsert)),
    command("lrem", 4, WRITE | LEADER, ONE, "key count element",
        "Removes elements that equal the given element.", Data(lrem))
        .removes(),
    command("ltrim", 4, WRITE, ONE, "key start stop",
        "Removes the elements outside of a range.", Data(ltrim))
        .removes_in_chunks(split_ltrim),
    command("lpos", -3, READ, ONE, "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
        "Returns the indexes of elements that equal the given element.", Data(lpos)),
    command("lmove", 5, WRITE | LEADER, BOTH, "source destination LEFT|RIGHT LEFT|RIGHT",
        "Moves an element to another list.", Data(lmove))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("rpoplpush", 3, WRITE | LEADER, BOTH, "source destination",
        "Moves the last element to the beginning of another list.", Data(rpoplpush))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("lmpop", -4, WRITE | LEADER, NONE, "numkeys key [key ...] LEFT|RIGHT [COUNT count]",
        "Pops elements from the first non-empty list.", Data(lmpop))
        .numkeys_at(1).reveals_content().removes(),
    command("blpop", -3, WRITE | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the first element of a list, blocking until there is one.",
        blocking(|txn, args, reply| pop_one(txn, args, reply, End::Left),
            wait_for_all_keys, ReplyBuffer::null_array))
        .reveals_content().removes(),
    command("brpop", -3, WRITE | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the last element of a list, blocking until there is one.",
        blocking(|txn, args, reply| pop_one(txn, args, reply, End::Right),
            wait_for_all_keys, ReplyBuffer::null_array))
        .reveals_content().removes(),
    command("blmove", 6, WRITE | LEADER, BOTH, "source destination LEFT|RIGHT LEFT|RIGHT timeout",
        "Moves an element to another list, blocking until there is one.",
        blocking(blmove, wait_for_source, ReplyBuffer::null))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("brpoplpush", 4, WRITE | LEADER, BOTH, "source destination timeout",
        "Moves the last element to another list, blocking until there is one.",
        blocking(brpoplpush, wait_for_source, ReplyBuffer::null))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("blmpop", -5, WRITE | LEADER, NONE,
        "timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]",
        "Pops elements from the first non-empty list, blocking until there is one.",
        blocking(blmpop, wait_for_counted_keys, ReplyBuffer::null_array))
        .numkeys_at(2).reveals_content().removes(),
];

// ---- Commands on one list -----------------------------------------------------------------------

/// LPUSH and RPUSH.
fn push(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    end: End,
) -> CommandResult {
    reply.count(txn.list_mut(args.at(1))?.push(end, args.from(2))?);
    announce_push(txn, args.at(1), end);
    Ok(())
}

#[inline]
fn announce_push(txn: &mut Transaction<'_>, key: &[u8], end: End) {
    txn.announce(b'l', if end == End::Left { "lpush" } else { "rpush" }, key);
}

#[inline]
fn announce_pop(txn: &mut Transaction<'_>, key: &[u8], end: End) {
    txn.announce(b'l', if end == End::Left { "lpop" } else { "rpop" }, key);
}

/// LPUSHX and RPUSHX.
fn push_if_present(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    end: End,
) -> CommandResult {
    if txn.exists(args.at(1)) {
        return push(txn, args, reply, end);
    }
    reply.integer(0);
    Ok(())
}

/// LPOP and RPOP.
fn pop(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    end: End,
) -> CommandResult {
    if args.len() > 3 {
        return Err(Failure::Arity(if end == End::Left { "lpop" } else { "rpop" }));
    }
    let count = args.get(2).map(parse_count).transpose()?;
    let mut list = txn.list_mut(args.at(1))?;
    match (count, list.count()?) {
        // Redis distinguishes a missing list (null) from a count of 0 (empty array).
        (Some(_), 0) => reply.null_array(),
        (Some(count), len) => reply.array(count.min(len)),
        (None, 0) => reply.null(),
        (None, _) => {}
    }
    if list.pop(end, count.unwrap_or(1), |element| reply.bulk(element))? > 0 {
        announce_pop(txn, args.at(1), end);
    }
    Ok(())
}

fn llen(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.read_elements(args.at(1), List, |members| members.len())?);
    Ok(())
}

fn lrange(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let start = parse_integer(args.at(2))?;
    let stop = parse_integer(args.at(3))?;
    Ok(txn.read_elements(args.at(1), List, |list| {
        let ranks = ranks(start, stop, list.len());
        reply.array(ranks.len());
        list.values(ranks, |value| reply.bulk(value));
    })?)
}

/// The element with an index, which counts from the end if it is negative.
fn element(list: &Elements, index: i64) -> Option<Element<'_>> {
    let ranks = ranks(index, index, list.len());
    // `ranks` would clamp an index before the list's beginning to the first element.
    let is_inside = index >= -(list.len() as i64);
    list.range(ranks).next().filter(|_| is_inside)
}

/// Returns a copy of an element's *name*, the stable identifier of its position in the list. The
/// copy does not borrow the list's snapshot, so the snapshot can be dropped before a write.
fn copy_name(element: Element<'_>) -> Bytes<'static> {
    Bytes::copied(element.name())
}

fn lindex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let list = txn.elements(args.at(1), List)?;
    // Redis validates the index only if the list exists.
    if list.is_empty() {
        reply.null();
        return Ok(());
    }
    match element(&list, parse_integer(args.at(2))?) {
        Some(item) => reply.bulk(item.value()),
        None => reply.null(),
    }
    Ok(())
}

fn lset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let key = args.at(1);
    let list = txn.elements(key, List)?;
    // Redis validates the index only if the list exists.
    if list.is_empty() {
        return Err(Failure::other("ERR no such key"));
    }
    let found = element(&list, parse_integer(args.at(2))?).map(copy_name);
    let name = found.ok_or_else(|| Failure::other("ERR index out of range"))?;
    drop(list);
    txn.list_mut(key)?.replace(&name, args.at(3))?;
    txn.announce(b'l', "lset", key);
    reply.ok();
    Ok(())
}

fn linsert(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let key = args.at(1);
    let pivot = args.at(3);
    let is_after = match args.at(2).to_ascii_lowercase().as_slice() {
        b"after" => true,
        b"before" => false,
        _ => return Err(Failure::Syntax),
    };
    let list = txn.elements(key, List)?;
    let Some(rank) = list.iter().position(|item| item.value() == pivot) else {
        reply.integer(if list.is_empty() { 0 } else { -1 });
        return Ok(());
    };
    let len = list.len();
    drop(list);
    txn.list_mut(key)?.insert(rank + usize::from(is_after), args.at(4))?;
    txn.announce(b'l', "linsert", key);
    reply.count(len + 1);
    Ok(())
}

fn lrem(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let key = args.at(1);
    let element = args.at(3);
    let count = parse_integer(args.at(2))?;
    let list = txn.elements(key, List)?;
    // As in Redis, a count of 0 removes all matches.
    let max = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
    let is_equal = |item: &Element<'_>| item.value() == element;
    let gone: Vec<_> = match count < 0 {
        false => list.iter().filter(is_equal).take(max).map(copy_name).collect(),
        true => list.range_back(0..list.len()).filter(is_equal).take(max).map(copy_name).collect(),
    };
    drop(list);
    let mut changed = txn.list_mut(key)?;
    gone.iter().try_for_each(|name| changed.remove(name))?;
    if !gone.is_empty() {
        txn.announce(b'l', "lrem", key);
    }
    reply.count(gone.len());
    Ok(())
}

fn ltrim(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let key = args.at(1);
    let start = parse_integer(args.at(2))?;
    let stop = parse_integer(args.at(3))?;
    let list = txn.elements(key, List)?;
    let kept = ranks(start, stop, list.len());
    let len = list.len();
    // Remove only the elements outside of the range. The others are not written again.
    let gone: Vec<_> =
        list.range(0..kept.start).chain(list.range(kept.end..len)).map(copy_name).collect();
    drop(list);
    let mut changed = txn.list_mut(key)?;
    gone.iter().try_for_each(|name| changed.remove(name))?;
    if len > 0 {
        txn.announce(b'l', "ltrim", key);
    }
    reply.ok();
    Ok(())
}

/// Splits a large `LTRIM` into two commands: the first removes one chunk, and the second removes
/// the rest.
///
/// In the second command, each index still counts from the same end of the list as in the original
/// command. That matters if another client pushes between the two commands. If the trim removes
/// elements only at the head, for example, elements that are pushed at the tail meanwhile are kept.
fn split_ltrim(txn: &mut Transaction<'_>, args: Args<'_>) -> Result<RemovalSplit, Failure> {
    let start = parse_integer(args.at(2))?;
    let stop = parse_integer(args.at(3))?;
    let len = txn.elements(args.at(1), List)?.len();
    if len - ranks(start, stop, len).len() <= REMOVAL_CHUNK_LEN {
        return Ok(None);
    }
    let trim = |start, stop| with_ranks("ltrim", args.at(1), start, stop);
    let chunk_len = REMOVAL_CHUNK_LEN as i64;
    let head = if start < 0 { start + len as i64 } else { start }.min(chunk_len);
    if head <= 0 {
        let moved = |rank| if rank < 0 { rank + chunk_len } else { rank };
        return Ok(Some([trim(0, -chunk_len - 1), trim(moved(start), moved(stop))]));
    }
    let moved = |rank| if rank < 0 { rank } else { rank - head };
    let keeps_nothing = (0..head).contains(&stop);
    let rest = if keeps_nothing { trim(i64::MAX, -1) } else { trim(moved(start), moved(stop)) };
    Ok(Some([trim(head, -1), rest]))
}

/// Options of LPOS.
struct LposOptions {
    /// The option `RANK`: the number of the first match to return. If negative, the search begins
    /// at the end.
    first: i64,
    /// The option `COUNT`: the number of matches to return, 0 for all. With `None`, the reply is a
    /// single index instead of an array.
    count: Option<usize>,
    /// The option `MAXLEN`: the maximum number of elements to compare.
    max: usize,
}

impl LposOptions {
    fn parse(args: Args<'_>) -> Result<LposOptions, Failure> {
        let mut search = LposOptions { first: 1, count: None, max: usize::MAX };
        let mut remaining = args.from(3);
        while let Some(arg) = remaining.next() {
            let value = remaining.next().ok_or(Failure::Syntax)?;
            let count = |name| {
                let refusal = || Failure::Other(format!("ERR {name} can't be negative"));
                let count = parse_i64(value).and_then(|count| usize::try_from(count).ok());
                count.ok_or_else(refusal)
            };
            match arg.to_ascii_lowercase().as_slice() {
                b"rank" => search.first = parse_rank(value)?,
                b"count" => search.count = Some(count("COUNT")?),
                // A MAXLEN of 0 means no limit.
                b"maxlen" => {
                    search.max =
                        Some(count("MAXLEN")?).filter(|max| *max > 0).unwrap_or(usize::MAX);
                }
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(search)
    }
}

fn parse_rank(value: &[u8]) -> Result<i64, Failure> {
    let text = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                or use negative to start from the end of the list";
    match parse_i64(value) {
        Some(0) => Err(Failure::other(text)),
        Some(i64::MIN) => Err(Failure::other("ERR value is out of range")),
        Some(rank) => Ok(rank),
        None => Err(Failure::NotInteger),
    }
}

fn lpos(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let search = LposOptions::parse(args)?;
    let list = txn.elements(args.at(1), List)?;
    let element = args.at(2);
    // The rank is not 0, which `parse_rank` refuses.
    let skipped = search.first.unsigned_abs() as usize - 1;
    let wanted = match search.count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let found: Vec<usize> = if search.first > 0 {
        let compared = list.iter().take(search.max).enumerate();
        let matches = compared.filter(|(_, item)| item.value() == element);
        matches.skip(skipped).take(wanted).map(|(rank, _)| rank).collect()
    } else {
        let compared = list.range_back(0..list.len()).take(search.max).enumerate();
        let matches = compared.filter(|(_, item)| item.value() == element);
        matches.skip(skipped).take(wanted).map(|(back, _)| list.len() - 1 - back).collect()
    };
    match (search.count, found.first()) {
        (Some(_), _) => {
            reply.array(found.len());
            found.iter().for_each(|rank| reply.count(*rank));
        }
        (None, Some(rank)) => reply.count(*rank),
        (None, None) => reply.null(),
    }
    Ok(())
}

// ---- Commands on several lists, and the blocking commands ---------------------------------------

fn parse_end(arg: &[u8]) -> Result<End, Failure> {
    match Keyword::of(arg).as_slice() {
        b"left" => Ok(End::Left),
        b"right" => Ok(End::Right),
        _ => Err(Failure::Syntax),
    }
}

fn lmove(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if blmove(txn, args, reply)? == Executed::WouldBlock {
        reply.null();
    }
    Ok(())
}

fn rpoplpush(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if brpoplpush(txn, args, reply)? == Executed::WouldBlock {
        reply.null();
    }
    Ok(())
}

fn blmove(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> BlockingResult {
    move_element(txn, args, reply, parse_end(args.at(3))?, parse_end(args.at(4))?)
}

fn brpoplpush(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> BlockingResult {
    move_element(txn, args, reply, End::Right, End::Left)
}

/// Moves an element from the first key to the second, and replies with it.
fn move_element(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    from: End,
    to: End,
) -> BlockingResult {
    let source = args.at(1);
    let destination = args.at(2);
    let list = txn.elements(source, List)?;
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
    txn.elements(destination, List)?;
    let mut taken = Bytes::new();
    txn.list_mut(source)?.pop(from, 1, |element| taken = Bytes::copied(element))?;
    txn.list_mut(destination)?.push(to, [&taken[..]].into_iter())?;
    announce_push(txn, destination, to);
    announce_pop(txn, source, from);
    reply.bulk(&taken);
    Ok(Executed::Replied)
}

fn lmpop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if pop_from_first_list(txn, args, reply, 1)? == Executed::WouldBlock {
        reply.null_array();
    }
    Ok(())
}

fn blmpop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> BlockingResult {
    pop_from_first_list(txn, args, reply, 2)
}

/// `LMPOP` and `BLMPOP`: pops from the first list that has elements. `first` is the position of
/// `numkeys`.
fn pop_from_first_list(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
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

/// `BLPOP` and `BRPOP`: pops one element from the first list that has any.
fn pop_one(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    end: End,
) -> BlockingResult {
    // The last argument is the timeout.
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
