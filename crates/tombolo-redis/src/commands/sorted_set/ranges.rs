//! Ranges of sorted sets: by rank, by score, and by the bytes of members with equal scores.

use std::ops::Range;

use tombolo_data::{CollectionType::SortedSet, End, Member, Members, MembersRef};
use tombolo_data::{Transaction, TransactionError};

use super::scores::{begin_pairs, reply_pair, store_sorted_set};
use crate::{
    commands::{
        arguments::{Keyword, parse_integer, ranks, with_ranks},
        small::MAX_LISTPACK_LEN,
    },
    protocol::{Args, Failure, Reply, parse_float},
    spec::{CommandResult, REMOVAL_CHUNK_LEN, RemovalSplit},
};

/// Meaning of the two ends of a range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RangeBy {
    Rank,
    Score,
    Name,
}

/// An end of a range of scores.
struct ScoreBound {
    score: f64,
    is_inclusive: bool,
}

impl ScoreBound {
    fn parse(text: &[u8]) -> Result<ScoreBound, Failure> {
        let (text, is_inclusive) = match text {
            [b'(', rest @ ..] => (rest, false),
            _ => (text, true),
        };
        // Redis reads a bound with C's `strtod`, which skips spaces and reads no text as 0.
        let score = if text.is_empty() { Some(0.0) } else { parse_float(text.trim_ascii_start()) };
        let score = score.ok_or_else(|| Failure::other("ERR min or max is not a float"))?;
        Ok(ScoreBound { score, is_inclusive })
    }

    /// Returns the number of members below this bound. With `above`, members with exactly this
    /// score count too.
    fn rank(&self, members: &MembersRef<'_>, above: bool) -> usize {
        match above {
            false => members.count_before(self.score, &[]),
            // Counting up to the next float includes this score. Infinity has no next float.
            true if self.score == f64::INFINITY => members.len(),
            true => members.count_before((self.score + 0.0).next_up(), &[]),
        }
    }
}

/// An end of a range of names.
enum LexBound<'a> {
    Lowest,
    Greatest,
    At { name: &'a [u8], is_inclusive: bool },
}

impl<'a> LexBound<'a> {
    fn parse(text: &'a [u8]) -> Result<LexBound<'a>, Failure> {
        match text {
            b"-" => Ok(LexBound::Lowest),
            b"+" => Ok(LexBound::Greatest),
            [b'[', name @ ..] => Ok(LexBound::At { name, is_inclusive: true }),
            [b'(', name @ ..] => Ok(LexBound::At { name, is_inclusive: false }),
            _ => Err(Failure::other("ERR min or max not valid string range item")),
        }
    }

    /// True if a member's name satisfies this bound.
    fn admits(&self, member: &[u8], is_lower: bool) -> bool {
        match self {
            LexBound::Lowest => is_lower,
            LexBound::Greatest => !is_lower,
            LexBound::At { name, is_inclusive } if member == *name => *is_inclusive,
            LexBound::At { name, .. } => (member > *name) == is_lower,
        }
    }

    /// Returns the number of members before this bound. All members should have the same score.
    fn rank(&self, members: &MembersRef<'_>, is_lower: bool) -> usize {
        let score = members.range(0..1).next().map_or(0.0, |first| first.score());
        match self {
            LexBound::Lowest => 0,
            LexBound::Greatest => members.len(),
            LexBound::At { name, is_inclusive } => {
                let before = members.count_before(score, name);
                let next = members.range(before..before + 1).next();
                let is_there = next.is_some_and(|next| next.name() == *name);
                // A member equal to the bound counts as before an exclusive lower or an inclusive
                // upper bound.
                before + usize::from(is_there && is_lower != *is_inclusive)
            }
        }
    }
}

/// The ranks between two scores.
fn by_score(members: &MembersRef<'_>, min: &[u8], max: &[u8]) -> Result<Range<usize>, Failure> {
    let min = ScoreBound::parse(min)?;
    let max = ScoreBound::parse(max)?;
    let start = min.rank(members, !min.is_inclusive);
    Ok(start..max.rank(members, max.is_inclusive).max(start))
}

/// The ranks between two names.
fn by_name(members: &MembersRef<'_>, min: &[u8], max: &[u8]) -> Result<Range<usize>, Failure> {
    let min = LexBound::parse(min)?;
    let max = LexBound::parse(max)?;
    let first = members.range(0..1).next();
    let last = members.range_back(0..members.len()).next();
    let (Some(first), Some(last)) = (first, last) else { return Ok(0..0) };
    // In a large sorted set with several scores, Redis's result is arbitrary.
    if first.score() == last.score() || members.len() > MAX_LISTPACK_LEN {
        let start = min.rank(members, true);
        return Ok(start..max.rank(members, false).max(start));
    }
    // Redis expects equal scores. If they differ, it returns the first consecutive members within
    // the bounds.
    if !min.admits(last.name(), true) || !max.admits(first.name(), false) {
        return Ok(0..0);
    }
    let start = members.iter().take_while(|it| !min.admits(it.name(), true)).count();
    let inside = members.range(start..members.len());
    Ok(start..start + inside.take_while(|it| max.admits(it.name(), false)).count())
}

/// A request for a range, as the options of ZRANGE describe it.
struct RangeRequest {
    by: RangeBy,
    reverse: bool,
    with_scores: bool,
    /// Offset and count of LIMIT. A negative count means all remaining members.
    limit: Option<(i64, i64)>,
}

impl RangeRequest {
    fn new(by: RangeBy, reverse: bool) -> RangeRequest {
        RangeRequest { by, reverse, with_scores: false, limit: None }
    }

    /// Parses the options from the word `from` on. Those that choose the form of the range are only
    /// allowed if `any_form` is true.
    fn options(
        mut self,
        args: Args<'_>,
        from: usize,
        any_form: bool,
    ) -> Result<RangeRequest, Failure> {
        let mut remaining = args.from(from);
        while let Some(arg) = remaining.next() {
            match Keyword::of(arg).as_slice() {
                b"withscores" => self.with_scores = true,
                b"limit" => {
                    let skip = remaining.next().ok_or(Failure::Syntax)?;
                    let count = remaining.next().ok_or(Failure::Syntax)?;
                    self.limit = Some((parse_integer(skip)?, parse_integer(count)?));
                }
                // Only ZRANGE and ZRANGESTORE take these options. The older commands imply the form
                // by their name.
                b"rev" if any_form => self.reverse = true,
                b"byscore" if any_form => self.by = RangeBy::Score,
                b"bylex" if any_form => self.by = RangeBy::Name,
                _ => return Err(Failure::Syntax),
            }
        }
        if self.limit.is_some() && self.by == RangeBy::Rank {
            return Err(Failure::other(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or \
                 BYLEX",
            ));
        }
        if self.with_scores && self.by == RangeBy::Name {
            return Err(Failure::other(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        Ok(self)
    }

    /// Returns the sorted set that the word `key` names, and its ranks between the next two words.
    fn find(
        &self,
        txn: &mut Transaction<'_>,
        args: Args<'_>,
        key: usize,
    ) -> Result<(Members, Range<usize>), Failure> {
        let members = txn.members(args.at(key), SortedSet);
        let members = members.map_err(|error| self.refusal(args, key, error))?;
        let ranks = self.ranks(&members.borrowed(), args.at(key + 1), args.at(key + 2))?;
        Ok((members, ranks))
    }

    /// Passes what [`RangeRequest::find`] finds under the first argument to `visit`, without a snapshot.
    fn read(
        &self,
        txn: &mut Transaction<'_>,
        args: Args<'_>,
        visit: impl FnOnce(MembersRef<'_>, Range<usize>),
    ) -> CommandResult {
        let read = txn.read_members(args.at(1), SortedSet, |members| {
            self.ranks(&members, args.at(2), args.at(3)).map(|ranks| visit(members, ranks))
        });
        read.map_err(|error| self.refusal(args, 1, error))?
    }

    /// Returns the reply to a request whose sorted set could not be read. As in Redis, a wrong
    /// bound takes precedence over a wrong type.
    fn refusal(&self, args: Args<'_>, key: usize, error: TransactionError) -> Failure {
        let none = Members::none(SortedSet);
        let ranks = self.ranks(&none.borrowed(), args.at(key + 1), args.at(key + 2));
        ranks.err().unwrap_or_else(|| error.into())
    }

    /// The ranks between two ends, counted from the lowest score.
    fn ranks(
        &self,
        members: &MembersRef<'_>,
        from: &[u8],
        to: &[u8],
    ) -> Result<Range<usize>, Failure> {
        // In a reversed range of scores or names the greater end comes first.
        let (min, max) = if self.reverse { (to, from) } else { (from, to) };
        let found = match self.by {
            RangeBy::Score => by_score(members, min, max)?,
            RangeBy::Name => by_name(members, min, max)?,
            RangeBy::Rank => {
                let found = ranks(parse_integer(from)?, parse_integer(to)?, members.len());
                match self.reverse {
                    true => members.len() - found.end..members.len() - found.start,
                    false => found,
                }
            }
        };
        let Some((skip, count)) = self.limit else { return Ok(found) };
        // As in Redis, a negative offset gives an empty result.
        let Ok(skip) = usize::try_from(skip) else { return Ok(0..0) };
        let skip = skip.min(found.len());
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(found.len() - skip);
        Ok(match self.reverse {
            true => found.end - skip - count..found.end - skip,
            false => found.start + skip..found.start + skip + count,
        })
    }
}

/// Collects the members with these ranks in the order of the request.
fn collect(members: &Members, ranks: Range<usize>, reverse: bool) -> Vec<Member<'_>> {
    if reverse { members.range_back(ranks).collect() } else { members.range(ranks).collect() }
}

/// The commands that imply the form of their range by their name. They list members from `end` on.
pub(super) fn range_by(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    by: RangeBy,
    end: End,
) -> CommandResult {
    reply_range(
        txn,
        args,
        reply,
        &RangeRequest::new(by, end == End::Right).options(args, 4, false)?,
    )
}

fn reply_range(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    request: &RangeRequest,
) -> CommandResult {
    request.read(txn, args, |members, ranks| {
        begin_pairs(ranks.len(), request.with_scores, reply);
        let write = |member: Member<'_>| {
            reply_pair(member.name(), member.score(), request.with_scores, reply)
        };
        match request.reverse {
            true => members.range_back(ranks).for_each(write),
            false => members.range(ranks).for_each(write),
        }
    })
}

pub(super) fn zrange(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reply_range(txn, args, reply, &RangeRequest::new(RangeBy::Rank, false).options(args, 4, true)?)
}

/// ZCOUNT and ZLEXCOUNT.
pub(super) fn count_range(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    by: RangeBy,
) -> CommandResult {
    RangeRequest::new(by, false).read(txn, args, |_, ranks| reply.count(ranks.len()))
}

pub(super) fn zrangestore(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let request = RangeRequest::new(RangeBy::Rank, false).options(args, 5, true)?;
    // ZRANGESTORE always stores the scores, so WITHSCORES is a syntax error.
    if request.with_scores {
        return Err(Failure::Syntax);
    }
    let (members, ranks) = request.find(txn, args, 2)?;
    let found = collect(&members, ranks, request.reverse);
    store_sorted_set(
        txn,
        args.at(1),
        "zrangestore",
        found.iter().map(|member| (member.name(), member.score())),
    )?;
    reply.count(found.len());
    Ok(())
}

pub(super) fn remove_range(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    by: RangeBy,
) -> CommandResult {
    let (members, ranks) = RangeRequest::new(by, false).find(txn, args, 1)?;
    let names = members.into_names(ranks.clone());
    let mut set = txn.sorted_set_mut(args.at(1))?;
    reply.count(ranks.len());
    for name in &names {
        set.remove(name)?;
    }
    if !ranks.is_empty() && txn.is_announcing() {
        txn.announce(b'z', &args.name(), args.at(1));
    }
    Ok(())
}

/// Divides the removal of a range. The lowest members go first.
pub(super) fn split_range_removal(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    by: RangeBy,
) -> Result<RemovalSplit, Failure> {
    let (_, ranks) = RangeRequest::new(by, false).find(txn, args, 1)?;
    if ranks.len() <= REMOVAL_CHUNK_LEN {
        return Ok(None);
    }
    let remove = |start, stop| with_ranks("zremrangebyrank", args.at(1), start, stop);
    let portion = REMOVAL_CHUNK_LEN as i64;
    let first = remove(ranks.start as i64, ranks.start as i64 + portion - 1);
    if by != RangeBy::Rank {
        return Ok(Some([first, args.from(0).collect()]));
    }
    let start = parse_integer(args.at(2))?;
    let stop = parse_integer(args.at(3))?;
    let rest = remove(
        if start < 0 { start + portion } else { start },
        if stop < 0 { stop } else { stop - portion },
    );
    Ok(Some([first, rest]))
}
