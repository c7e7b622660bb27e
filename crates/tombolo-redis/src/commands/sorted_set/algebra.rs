//! Unions, intersections and differences of sorted sets. Plain sets can take part: each of their
//! members has the score 1.

use std::collections::BTreeMap;

use tombolo_data::{Bytes, CollectionType::SortedSet, Member, Members, Transaction, Value};

use super::scores::{begin_pairs, reply_pair, store_sorted_set};
use crate::commands::set::Operation;
use crate::{
    commands::arguments::parse_intercard,
    protocol::{Args, Failure, Reply, parse_float, parse_i64},
    spec::CommandResult,
};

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
struct CombineRequest {
    sets: Vec<Members>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
}

fn no_keys(args: Args<'_>) -> Failure {
    Failure::Other(format!("ERR at least 1 input key is needed for '{}' command", args.name()))
}

/// Returns the members of the set or sorted set under a key.
fn set_or_sorted_set(txn: &mut Transaction<'_>, key: &[u8]) -> Result<Members, Failure> {
    txn.value(key, |value| match value {
        Value::Missing => Ok(Members::none(SortedSet)),
        Value::Set(members) | Value::SortedSet(members) => Ok(members),
        _ => Err(Failure::WrongType),
    })
}

impl CombineRequest {
    /// Parses the words from the number of keys on, at the index `first`.
    fn parse(
        txn: &mut Transaction<'_>,
        args: Args<'_>,
        first: usize,
        operation: Operation,
    ) -> Result<CombineRequest, Failure> {
        let count = parse_i64(args.at(first)).ok_or(Failure::NotInteger)?;
        let count = usize::try_from(count).ok().filter(|count| *count > 0);
        let count = count.ok_or_else(|| no_keys(args))?;
        if count > args.len() - first - 1 {
            return Err(Failure::Syntax);
        }
        let keys = args.from(first + 1).take(count);
        let sets = keys.map(|key| set_or_sorted_set(txn, key)).collect::<Result<_, _>>()?;
        let weights = vec![1.0; count];
        let mut request =
            CombineRequest { sets, weights, aggregate: Aggregate::Sum, with_scores: false };
        // ZDIFF takes neither weights nor a function, because its result has the scores of the
        // first set.
        let has_scores = operation != Operation::Difference;
        // In the STORE variants, the destination precedes the number of keys.
        let is_stored = first > 1;
        let mut remaining = args.from(first + 1 + count);
        while let Some(arg) = remaining.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"weights" if has_scores && remaining.len() >= count => {
                    for weight in &mut request.weights {
                        let text = remaining.next().unwrap_or_default();
                        let refusal = || Failure::other("ERR weight value is not a float");
                        *weight = parse_float(text).ok_or_else(refusal)?;
                    }
                }
                b"aggregate" if has_scores => {
                    let function = remaining.next().ok_or(Failure::Syntax)?;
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
    fn combine(&self, txn: &Transaction<'_>, operation: Operation) -> Vec<(Bytes<'_>, f64)> {
        let mut all: BTreeMap<Bytes<'_>, Option<f64>> = operation
            .apply(txn, &self.sets, usize::MAX)
            .into_iter()
            .map(|name| (name, None))
            .collect();
        let mut sets: Vec<_> = self.sets.iter().zip(&self.weights).collect();
        // Redis adds the smallest set first, which decides the last digit of a sum.
        if !matches!(operation, Operation::Difference) {
            sets.sort_by_key(|(set, _)| set.len());
        }
        for (set, weight) in sets {
            if txn.charge(16 * set.len().min(all.len()) as u64, 0).is_err() {
                break;
            }
            let add = |member: &Member<'_>, sum: &mut Option<f64>| {
                let score = weighted(set, member, *weight);
                *sum = Some(sum.map_or(score, |sum| self.aggregate.of(sum, score)));
            };
            // Walk the smaller side: a union has many small sets, and an intersection few names.
            if set.len() < all.len() {
                set.iter().for_each(|it| {
                    all.get_mut(it.name()).into_iter().for_each(|sum| add(&it, sum))
                });
            } else {
                all.iter_mut()
                    .for_each(|(name, sum)| set.get(name).into_iter().for_each(|it| add(&it, sum)));
            }
        }
        let mut all: Vec<_> =
            all.into_iter().filter_map(|(name, sum)| Some((name, sum?))).collect();
        // Adding 0.0 turns -0 into 0, because both must compare as equal scores.
        all.sort_by(|one, other| (one.1 + 0.0).total_cmp(&(other.1 + 0.0)));
        all
    }
}

/// The score of a member times the weight of its set.
fn weighted(set: &Members, member: &Member<'_>, weight: f64) -> f64 {
    let score = if set.of() == SortedSet { member.score() } else { 1.0 };
    let product = score * weight;
    // Infinity times zero is NaN, which counts as 0, as in Redis.
    if product.is_nan() { 0.0 } else { product }
}

pub(super) fn combine_and_reply(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    operation: Operation,
) -> CommandResult {
    let request = CombineRequest::parse(txn, args, 1, operation)?;
    let members = request.combine(txn, operation);
    begin_pairs(members.len(), request.with_scores, reply);
    for (name, score) in members {
        reply_pair(&name, score, request.with_scores, reply);
    }
    Ok(())
}

pub(super) fn combine_and_store(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    operation: Operation,
) -> CommandResult {
    let request = CombineRequest::parse(txn, args, 2, operation)?;
    let members = request.combine(txn, operation);
    reply.count(members.len());
    store_sorted_set(
        txn,
        args.at(1),
        &args.name(),
        members.iter().map(|(name, score)| (&**name, *score)),
    )
}

pub(super) fn zintercard(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // Redis words this error differently for ZINTERCARD than for SINTERCARD.
    if parse_i64(args.at(1)).is_some_and(|keys| keys < 1) {
        return Err(no_keys(args));
    }
    let (keys, max) = parse_intercard(args)?;
    let sets = args
        .from(2)
        .take(keys)
        .map(|key| set_or_sorted_set(txn, key))
        .collect::<Result<Vec<_>, _>>()?;
    reply.count(Operation::Intersection.apply(txn, &sets, max).len());
    Ok(())
}
