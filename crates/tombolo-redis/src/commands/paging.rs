//! Cursors and pages of SCAN, and the commands HSCAN, SSCAN and ZSCAN.

use tombolo_core::glob::Matcher;
use tombolo_data::{CollectionType, Member, Transaction};

use crate::{
    protocol::{Args, Failure, Reply, parse_i64, precise},
    spec::Done,
};

/// Default of COUNT, as in Redis.
pub(super) const DEFAULT_COUNT: usize = 10;
/// Limit of SCAN's COUNT. Longer steps would delay other connections, and COUNT is only a hint.
pub(super) const MAX_COUNT: usize = 4096;
/// Hash size up to which Redis keeps fields in insertion order. Programs rely on that order.
pub(super) const ORDERED: usize = 128;

pub(super) fn hscan(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    scan(at, args, reply, CollectionType::Hash)
}

pub(super) fn sscan(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    scan(at, args, reply, CollectionType::Set)
}

pub(super) fn zscan(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    scan(at, args, reply, CollectionType::SortedSet)
}

fn scan(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply, of: CollectionType) -> Done {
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
    let members = at.members(args.at(1), of)?;

    let start = reply.len();
    let mut written = 0;
    let show = |member: Member<'_>| {
        let fits = matcher.as_mut().is_none_or(|matcher| matcher.matches(member.name()));
        if !fits {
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

/// Parses the option COUNT.
pub(super) fn parse_page_size(text: &[u8]) -> Result<usize, Failure> {
    let count = parse_i64(text).ok_or(Failure::NotInteger)?;
    let count = usize::try_from(count).ok().filter(|count| *count > 0);
    Ok(count.ok_or(Failure::Syntax)?.min(MAX_COUNT))
}

pub(super) fn parse_cursor(text: &[u8]) -> Result<u64, Failure> {
    // Rust's parser would accept a leading `+`, which no cursor of this server has.
    let digits = std::str::from_utf8(text).ok().filter(|text| !text.starts_with('+'));
    let cursor = digits.and_then(|text| text.parse().ok());
    cursor.ok_or_else(|| Failure::other("ERR invalid cursor"))
}

/// Begins a reply of SCAN: the next cursor, and `count` keys that have to follow.
pub(super) fn begin_page(next: u64, count: usize, reply: &mut Reply) {
    reply.array(2);
    reply.text(&next.to_string());
    reply.array(count);
}
