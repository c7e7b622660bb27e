//! Lists: elements in the order that their writers chose.

use tombolo::raw::{CollectionType::List, Member, PartKey, Transaction};

use super::super::super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply};
use super::{
    Done, Held, held, held_to_add,
    numbers::{parse_count, parse_integer, ranks},
};

/// End of a list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Left,
    Right,
}

impl End {
    pub(super) fn parse(word: &[u8]) -> Result<End, Failure> {
        match word.to_ascii_lowercase().as_slice() {
            b"left" => Ok(End::Left),
            b"right" => Ok(End::Right),
            _ => Err(Failure::Syntax),
        }
    }

    /// The element at this end.
    fn of(self, list: &Held) -> Option<Member<'_>> {
        match self {
            End::Left => list.range(0..1).next(),
            End::Right => list.range_back(0..list.len()).next(),
        }
    }
}

/// Pushes elements one after the other.
pub(super) fn push<'a>(
    at: &mut Transaction,
    key: &[u8],
    end: End,
    elements: impl Iterator<Item = &'a [u8]>,
) -> Done {
    let list = held_to_add(at, key, List)?;
    let mut last = end.of(&list).map(|member| member.name().to_vec());
    for element in elements {
        // Element names determine the list's order, so each name is derived from the previous one.
        let name = at.pushed_name(last.as_deref(), end == End::Right);
        at.put_part(PartKey::member(List, key, &name), element, None)?;
        last = Some(name);
    }
    Ok(())
}

fn push_all(
    at: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
    end: End,
    only_present: bool,
) -> Done {
    let key = args.at(1);
    let before = held(at, key, List)?.len();
    if before == 0 && only_present {
        reply.integer(0);
        return Ok(());
    }
    push(at, key, end, args.from(2))?;
    // Compute the new length without reading the list again.
    reply.count(before + args.len() - 2);
    Ok(())
}

pub(crate) fn lpush(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    push_all(at, args, reply, End::Left, false)
}

pub(crate) fn rpush(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    push_all(at, args, reply, End::Right, false)
}

pub(crate) fn lpushx(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    push_all(at, args, reply, End::Left, true)
}

pub(crate) fn rpushx(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    push_all(at, args, reply, End::Right, true)
}

/// Removes elements from an end of a list. Returns them in the order of their removal.
pub(super) fn pop(
    at: &mut Transaction,
    key: &[u8],
    end: End,
    count: usize,
) -> Result<Vec<Vec<u8>>, Failure> {
    let list = held(at, key, List)?;
    let count = count.min(list.len());
    let taken: Vec<Member<'_>> = match end {
        End::Left => list.range(0..count).collect(),
        End::Right => list.range_back(list.len() - count..list.len()).collect(),
    };
    let mut elements = Vec::with_capacity(count);
    for member in taken {
        at.remove_part(PartKey::member(List, key, member.name()), None)?;
        elements.push(member.value().to_vec());
    }
    Ok(elements)
}

fn pop_some(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, end: End) -> Done {
    if args.len() > 3 {
        return Err(Failure::Arity(if end == End::Left { "lpop" } else { "rpop" }));
    }
    let count = args.get(2).map(parse_count).transpose()?;
    let is_there = !held(at, args.at(1), List)?.is_empty();
    let elements = pop(at, args.at(1), end, count.unwrap_or(1))?;
    match count {
        // Redis distinguishes a missing list (null) from a count of 0 (empty array).
        Some(_) if !is_there => reply.null_array(),
        Some(_) => reply.array(elements.len()),
        None if elements.is_empty() => reply.null(),
        None => {}
    }
    elements.iter().for_each(|element| reply.bulk(element));
    Ok(())
}

pub(crate) fn lpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_some(at, args, reply, End::Left)
}

pub(crate) fn rpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_some(at, args, reply, End::Right)
}

pub(crate) fn llen(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.count(held(at, args.at(1), List)?.len());
    Ok(())
}

pub(crate) fn lrange(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let start = parse_integer(args.at(2))?;
    let stop = parse_integer(args.at(3))?;
    let list = held(at, args.at(1), List)?;
    let ranks = ranks(start, stop, list.len());
    reply.array(ranks.len());
    list.range(ranks).for_each(|member| reply.bulk(member.value()));
    Ok(())
}

/// The element with an index, which counts from the end if it is negative.
fn element(list: &Held, index: i64) -> Option<Member<'_>> {
    let ranks = ranks(index, index, list.len());
    // `ranks` would clamp an index before the list's beginning to the first element.
    let is_inside = index >= -(list.len() as i64);
    list.range(ranks).next().filter(|_| is_inside)
}

pub(crate) fn lindex(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let list = held(at, args.at(1), List)?;
    // Redis validates the index only if the list exists.
    if list.is_empty() {
        reply.null();
        return Ok(());
    }
    match element(&list, parse_integer(args.at(2))?) {
        Some(member) => reply.bulk(member.value()),
        None => reply.null(),
    }
    Ok(())
}

pub(crate) fn lset(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let list = held(at, key, List)?;
    // Redis validates the index only if the list exists.
    if list.is_empty() {
        return Err(Failure::other("ERR no such key"));
    }
    let found = element(&list, parse_integer(args.at(2))?);
    let member = found.ok_or_else(|| Failure::other("ERR index out of range"))?;
    at.put_part(PartKey::member(List, key, member.name()), args.at(3), None)?;
    reply.ok();
    Ok(())
}

pub(crate) fn linsert(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let pivot = args.at(3);
    let is_after = match args.at(2).to_ascii_lowercase().as_slice() {
        b"after" => true,
        b"before" => false,
        _ => return Err(Failure::Syntax),
    };
    let list = held(at, key, List)?;
    let Some(rank) = list.iter().position(|member| member.value() == pivot) else {
        reply.integer(if list.is_empty() { 0 } else { -1 });
        return Ok(());
    };
    // The new element is named after its predecessor. At the head there is none, so push instead.
    match rank + usize::from(is_after) {
        0 => push(at, key, End::Left, [args.at(4)].into_iter())?,
        next => {
            let mut around = list.range(next - 1..list.len().min(next + 1)).map(Member::name);
            let before = around.next().unwrap_or_default();
            let name = at.inserted_name(before, around.next());
            at.put_part(PartKey::member(List, key, &name), args.at(4), None)?;
        }
    }
    reply.count(list.len() + 1);
    Ok(())
}

pub(crate) fn lrem(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let element = args.at(3);
    let count = parse_integer(args.at(2))?;
    let list = held(at, key, List)?;
    // As in Redis, a count of 0 removes all matches.
    let most = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
    let is_equal = |member: &Member<'_>| member.value() == element;
    let gone: Vec<Member<'_>> = match count < 0 {
        false => list.iter().filter(is_equal).take(most).collect(),
        true => list.range_back(0..list.len()).filter(is_equal).take(most).collect(),
    };
    for member in &gone {
        at.remove_part(PartKey::member(List, key, member.name()), None)?;
    }
    reply.count(gone.len());
    Ok(())
}

pub(crate) fn ltrim(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let start = parse_integer(args.at(2))?;
    let stop = parse_integer(args.at(3))?;
    let list = held(at, key, List)?;
    let kept = ranks(start, stop, list.len());
    // Deletes what is outside of the range. Elements that stay are not written.
    for member in list.range(0..kept.start).chain(list.range(kept.end..list.len())) {
        at.remove_part(PartKey::member(List, key, member.name()), None)?;
    }
    reply.ok();
    Ok(())
}

/// Options of LPOS.
struct Search {
    /// Number of the match to begin with. If negative, the search goes from the end.
    first: i64,
    /// Number of matches to return, 0 for all. `None` asks for a single match instead of an array.
    count: Option<usize>,
    /// Number of elements to compare.
    most: usize,
}

impl Search {
    fn parse(args: Args<'_>) -> Result<Search, Failure> {
        let mut search = Search { first: 1, count: None, most: usize::MAX };
        let mut words = args.from(3);
        while let Some(word) = words.next() {
            let value = words.next().ok_or(Failure::Syntax)?;
            let count = |name| {
                let refusal = || Failure::Other(format!("ERR {name} can't be negative"));
                let count = parse_i64(value).and_then(|count| usize::try_from(count).ok());
                count.ok_or_else(refusal)
            };
            match word.to_ascii_lowercase().as_slice() {
                b"rank" => search.first = parse_rank(value)?,
                b"count" => search.count = Some(count("COUNT")?),
                // A MAXLEN of 0 means no limit.
                b"maxlen" => {
                    search.most =
                        Some(count("MAXLEN")?).filter(|most| *most > 0).unwrap_or(usize::MAX);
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

pub(crate) fn lpos(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let search = Search::parse(args)?;
    let list = held(at, args.at(1), List)?;
    let element = args.at(2);
    // The rank is not 0, which `parse_rank` refuses.
    let skipped = search.first.unsigned_abs() as usize - 1;
    let wanted = match search.count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let found: Vec<usize> = if search.first > 0 {
        let compared = list.iter().take(search.most).enumerate();
        let matches = compared.filter(|(_, member)| member.value() == element);
        matches.skip(skipped).take(wanted).map(|(rank, _)| rank).collect()
    } else {
        let compared = list.range_back(0..list.len()).take(search.most).enumerate();
        let matches = compared.filter(|(_, member)| member.value() == element);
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
