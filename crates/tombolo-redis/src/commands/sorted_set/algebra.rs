//! Unions, intersections and differences of sorted sets. Plain sets can take part: each of their
//! members has the score 1.

use std::collections::BTreeMap;

use tombolo_data::{CollectionType::SortedSet, Member, Members, Transaction, Value};

use super::scores::{begin_pairs, reply_pair, store};
use crate::{
    commands::arguments::parse_intercard,
    protocol::{Args, Failure, Reply, parse_float, parse_i64},
    spec::Done,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// Function that combines the scores of a member in several sets.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn of(self, one: f64, other: f64) -> f64 {
        match self {
            // The sum of opposite infinities is NaN, which counts as 0, as in Redis.
            Aggregate::Sum if (one + other).is_nan() => 0.0,
            Aggregate::Sum => one + other,
            Aggregate::Min => one.min(other),
            Aggregate::Max => one.max(other),
        }
    }
}

/// The sets that a command combines, with their weights and its options.
struct Request {
    sets: Vec<(Members, f64)>,
    aggregate: Aggregate,
    with_scores: bool,
}

fn no_keys(command: &str) -> Failure {
    Failure::Other(format!("ERR at least 1 input key is needed for '{command}' command"))
}

/// Returns the members of the set or sorted set under a key.
fn held(at: &mut Transaction<'_>, key: &[u8]) -> Result<Members, Failure> {
    at.value(key, |value| match value {
        Value::Missing => Ok(Members::none(SortedSet)),
        Value::Set(members) | Value::SortedSet(members) => Ok(members),
        _ => Err(Failure::WrongType),
    })
}

impl Request {
    /// Parses the words from the number of keys on, at the index `first`.
    fn parse(
        at: &mut Transaction<'_>,
        args: Args<'_>,
        first: usize,
        operation: Operation,
        name: &str,
    ) -> Result<Request, Failure> {
        let count = parse_i64(args.at(first)).ok_or(Failure::NotInteger)?;
        let count = usize::try_from(count).ok().filter(|count| *count > 0);
        let count = count.ok_or_else(|| no_keys(name))?;
        if count > args.len() - first - 1 {
            return Err(Failure::Syntax);
        }
        let keys = args.from(first + 1).take(count);
        let sets = keys.map(|key| Ok((held(at, key)?, 1.0))).collect::<Result<_, Failure>>()?;
        let mut request = Request { sets, aggregate: Aggregate::Sum, with_scores: false };
        // ZDIFF takes neither weights nor a function, because its result has the scores of the
        // first set.
        let has_scores = operation != Operation::Difference;
        // In the STORE variants, the destination precedes the number of keys.
        let is_stored = first > 1;
        let mut words = args.from(first + 1 + count);
        while let Some(word) = words.next() {
            match word.to_ascii_lowercase().as_slice() {
                b"weights" if has_scores && words.len() >= count => {
                    for (_, weight) in &mut request.sets {
                        let text = words.next().unwrap_or_default();
                        let refusal = || Failure::other("ERR weight value is not a float");
                        *weight = parse_float(text).ok_or_else(refusal)?;
                    }
                }
                b"aggregate" if has_scores => {
                    let function = words.next().ok_or(Failure::Syntax)?;
                    request.aggregate = match function.to_ascii_lowercase().as_slice() {
                        b"sum" => Aggregate::Sum,
                        b"min" => Aggregate::Min,
                        b"max" => Aggregate::Max,
                        _ => return Err(Failure::Syntax),
                    };
                }
                b"withscores" if !is_stored => request.with_scores = true,
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(request)
    }

    /// The result, in the order of the scores and names.
    fn combine(&self, operation: Operation) -> Vec<(&[u8], f64)> {
        let mut all: BTreeMap<&[u8], f64> = BTreeMap::new();
        match operation {
            Operation::Union => {
                for (set, weight) in &self.sets {
                    for member in set.iter() {
                        let score = weighted(set, member, *weight);
                        // No score is ever NaN, so NaN can mark a member that was not seen before.
                        let sum = all.entry(member.name()).or_insert(f64::NAN);
                        *sum = if sum.is_nan() { score } else { self.aggregate.of(*sum, score) };
                    }
                }
            }
            Operation::Intersection => {
                let smallest = self.sets.iter().min_by_key(|(set, _)| set.len());
                for name in smallest.iter().flat_map(|(set, _)| set.iter()).map(Member::name) {
                    let scores = self.sets.iter().map(|(set, weight)| {
                        set.get(name).map(|member| weighted(set, member, *weight))
                    });
                    let scores: Option<Vec<f64>> = scores.collect();
                    let scores = scores.into_iter().flatten();
                    let sum = scores.reduce(|one, other| self.aggregate.of(one, other));
                    all.extend(sum.map(|sum| (name, sum)));
                }
            }
            Operation::Difference => {
                let Some(((first, _), others)) = self.sets.split_first() else {
                    return Vec::new();
                };
                let is_alone = |member: &Member<'_>| {
                    others.iter().all(|(set, _)| set.get(member.name()).is_none())
                };
                let left = first.iter().filter(is_alone);
                all.extend(left.map(|member| (member.name(), weighted(first, member, 1.0))));
            }
        }
        let mut all: Vec<(&[u8], f64)> = all.into_iter().collect();
        // Adding 0.0 turns -0 into 0, because both must compare as equal scores.
        all.sort_by(|one, other| (one.1 + 0.0).total_cmp(&(other.1 + 0.0)));
        all
    }
}

/// The score of a member times the weight of its set.
fn weighted(set: &Members, member: Member<'_>, weight: f64) -> f64 {
    let score = if set.of() == SortedSet { member.score() } else { 1.0 };
    let product = score * weight;
    // Infinity times zero is NaN, which counts as 0, as in Redis.
    if product.is_nan() { 0.0 } else { product }
}

fn reply_with(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    operation: Operation,
    name: &str,
) -> Done {
    let request = Request::parse(at, args, 1, operation, name)?;
    let members = request.combine(operation);
    begin_pairs(members.len(), request.with_scores, reply);
    for (name, score) in members {
        reply_pair(name, score, request.with_scores, reply);
    }
    Ok(())
}

fn store_with(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    operation: Operation,
    name: &str,
) -> Done {
    let request = Request::parse(at, args, 2, operation, name)?;
    let members = request.combine(operation);
    reply.count(members.len());
    store(at, args.at(1), members.into_iter())
}

pub(super) fn zunion(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply_with(at, args, reply, Operation::Union, "zunion")
}

pub(super) fn zinter(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply_with(at, args, reply, Operation::Intersection, "zinter")
}

pub(super) fn zdiff(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply_with(at, args, reply, Operation::Difference, "zdiff")
}

pub(super) fn zunionstore(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    store_with(at, args, reply, Operation::Union, "zunionstore")
}

pub(super) fn zinterstore(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    store_with(at, args, reply, Operation::Intersection, "zinterstore")
}

pub(super) fn zdiffstore(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    store_with(at, args, reply, Operation::Difference, "zdiffstore")
}

pub(super) fn zintercard(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    // Redis words this error differently for ZINTERCARD than for SINTERCARD.
    if parse_i64(args.at(1)).is_some_and(|keys| keys < 1) {
        return Err(no_keys("zintercard"));
    }
    let (keys, most) = parse_intercard(args)?;
    let sets = args.from(2).take(keys).map(|key| Ok((held(at, key)?, 1.0)));
    let sets = sets.collect::<Result<_, Failure>>()?;
    let request = Request { sets, aggregate: Aggregate::Sum, with_scores: false };
    reply.count(request.combine(Operation::Intersection).len().min(most));
    Ok(())
}
