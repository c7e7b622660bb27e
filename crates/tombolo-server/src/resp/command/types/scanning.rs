//! HSCAN, SSCAN and ZSCAN.

use tombolo::raw::{CollectionType, Member, Transaction, glob::Matcher};

use super::super::{
    super::{failure::Failure, number::precise, parser::Args, reply::Reply},
    scan::{begin_page, parse_cursor, parse_page_size},
};
use super::{Done, hashes::ORDERED, held};

/// Default of COUNT, as in Redis.
const DEFAULT_COUNT: usize = 10;

pub(crate) fn hscan(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    scan(at, args, reply, CollectionType::Hash)
}

pub(crate) fn sscan(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    scan(at, args, reply, CollectionType::Set)
}

pub(crate) fn zscan(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    scan(at, args, reply, CollectionType::SortedSet)
}

fn scan(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, of: CollectionType) -> Done {
    let cursor = parse_cursor(args.at(2))?;
    let mut matcher = None;
    let mut count = DEFAULT_COUNT;
    let mut with_values = of != CollectionType::Set;
    let mut words = args.from(3);
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"match" => matcher = Some(Matcher::new(words.next().ok_or(Failure::Syntax)?)),
            b"count" => count = parse_page_size(words.next().ok_or(Failure::Syntax)?)?,
            b"novalues" if of == CollectionType::Hash => with_values = false,
            _ => return Err(Failure::Syntax),
        }
    }
    let members = held(at, args.at(1), of)?;
    let now = at.now();
    let start = reply.len();
    let mut written = 0;
    let show = |member: Member<'_>| {
        let fits = matcher.as_mut().is_none_or(|matcher| matcher.matches(member.name()));
        if !fits || !member.is_visible(now) {
            return;
        }
        reply.bulk(member.name());
        // Names and values are items of one array, also in RESP3.
        written += 1;
        if with_values {
            match of {
                CollectionType::SortedSet => reply.text(&precise(member.score())),
                _ => reply.bulk(member.value()),
            }
            written += 1;
        }
    };
    // As in Redis, a small hash is returned in one page, in the order of HGETALL.
    let next = if of == CollectionType::Hash && cursor == 0 && members.len() <= ORDERED {
        members.by_age().into_iter().for_each(show);
        0
    } else {
        members.scan(cursor, count, show)
    };
    if matcher.is_some_and(|matcher| matcher.gave_up()) {
        return Err(Failure::Pattern);
    }
    reply.put_before(start, |reply| begin_page(next, written, reply));
    Ok(())
}
