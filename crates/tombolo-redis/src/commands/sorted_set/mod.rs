//! Commands on sorted sets.

mod algebra;
mod ranges;
mod scores;

use tombolo_data::{CollectionType::SortedSet, End};

use super::set::Operation;
use crate::{
    commands::{
        paging,
        waits::{self, blocking},
    },
    protocol::Reply,
    spec::{
        Access, BOTH, BUT_LAST, FAST, LEADER, NONE, ONE, READ, Run::Data, Spec, WRITE, command,
    },
};
use ranges::RangeBy;

pub(super) use scores::{store_sorted_set, zadd};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("zadd", -4, WRITE | FAST, ONE,
        "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
        "Adds members, or changes their scores.", Data(scores::zadd)).routed_by(scores::zadd_route)
        .needs_by(scores::zadd_needs),
    command("zincrby", 4, WRITE | FAST | LEADER, ONE, "key increment member",
        "Adds to the score of a member.", Data(scores::zincrby)).reveals_content(),
    command("zrem", -3, WRITE | FAST, ONE, "key member [member ...]", "Deletes members.",
        Data(scores::zrem)).routed_by(scores::zrem_route).removes(),
    command("zcard", 2, READ | FAST, ONE, "key", "Returns the number of members.", Data(scores::zcard))
        .reveals_no_content(),
    command("zscore", 3, READ | FAST, ONE, "key member", "Returns the score of a member.",
        Data(scores::zscore)),
    command("zmscore", -3, READ | FAST, ONE, "key member [member ...]",
        "Returns the scores of several members.", Data(scores::zmscore)),
    command("zrank", -3, READ | FAST, ONE, "key member [WITHSCORE]",
        "Returns the number of members with a lower score.",
        Data(|txn, args, reply| scores::zrank(txn, args, reply, End::Left))),
    command("zrevrank", -3, READ | FAST, ONE, "key member [WITHSCORE]",
        "Returns the number of members with a higher score.",
        Data(|txn, args, reply| scores::zrank(txn, args, reply, End::Right))),
    command("zcount", 4, READ | FAST, ONE, "key min max",
        "Returns the number of members within a range of scores.",
        Data(|txn, args, reply| ranges::count_range(txn, args, reply, RangeBy::Score))),
    command("zlexcount", 4, READ | FAST, ONE, "key min max",
        "Counts the members within a lexicographical range.",
        Data(|txn, args, reply| ranges::count_range(txn, args, reply, RangeBy::Name))),
    command("zrange", -4, READ, ONE,
        "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
        "Returns the members within a range of ranks or scores, or a lexicographical \
         range.", Data(ranges::zrange)),
    command("zrevrange", -4, READ, ONE, "key start stop [WITHSCORES]",
        "Returns the members within a range of ranks, the highest score first.",
        Data(|txn, args, reply| ranges::range_by(txn, args, reply, RangeBy::Rank, End::Right))),
    command("zrangebyscore", -4, READ, ONE, "key min max [WITHSCORES] [LIMIT offset count]",
        "Returns the members within a range of scores.",
        Data(|txn, args, reply| ranges::range_by(txn, args, reply, RangeBy::Score, End::Left))),
    command("zrevrangebyscore", -4, READ, ONE, "key max min [WITHSCORES] [LIMIT offset count]",
        "Returns the members within a range of scores, the highest first.",
        Data(|txn, args, reply| ranges::range_by(txn, args, reply, RangeBy::Score, End::Right))),
    command("zrangebylex", -4, READ, ONE, "key min max [LIMIT offset count]",
        "Returns the members within a lexicographical range.",
        Data(|txn, args, reply| ranges::range_by(txn, args, reply, RangeBy::Name, End::Left))),
    command("zrevrangebylex", -4, READ, ONE, "key max min [LIMIT offset count]",
        "Returns the members within a lexicographical range, in reverse order.",
        Data(|txn, args, reply| ranges::range_by(txn, args, reply, RangeBy::Name, End::Right))),
    command("zrangestore", -5, WRITE, BOTH,
        "dst src min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]", "Stores a range of members.",
        Data(ranges::zrangestore)).needs(Access::WRITE, Access::READ),
    command("zremrangebyrank", 4, WRITE, ONE, "key start stop",
        "Deletes the members within a range of ranks.",
        Data(|txn, args, reply| ranges::remove_range(txn, args, reply, RangeBy::Rank)))
        .removes_in_chunks(|txn, args| ranges::split_range_removal(txn, args, RangeBy::Rank)),
    command("zremrangebyscore", 4, WRITE, ONE, "key min max",
        "Deletes the members within a range of scores.",
        Data(|txn, args, reply| ranges::remove_range(txn, args, reply, RangeBy::Score)))
        .removes_in_chunks(|txn, args| ranges::split_range_removal(txn, args, RangeBy::Score)),
    command("zremrangebylex", 4, WRITE, ONE, "key min max",
        "Deletes the members within a lexicographical range.",
        Data(|txn, args, reply| ranges::remove_range(txn, args, reply, RangeBy::Name)))
        .removes_in_chunks(|txn, args| ranges::split_range_removal(txn, args, RangeBy::Name)),
    command("zpopmin", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the members with the lowest scores, and returns them.",
        Data(|txn, args, reply| scores::pop_some(txn, args, reply, End::Left)))
        .reveals_content().removes(),
    command("zpopmax", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the members with the highest scores, and returns them.",
        Data(|txn, args, reply| scores::pop_some(txn, args, reply, End::Right)))
        .reveals_content().removes(),
    command("zmpop", -4, WRITE | LEADER, NONE, "numkeys key [key ...] MIN|MAX [COUNT count]",
        "Pops members from the first non-empty sorted set.", Data(scores::zmpop))
        .numkeys_at(1)
        .reveals_content().removes(),
    command("bzpopmin", -3, WRITE | FAST | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the member with the lowest score, blocking until there is one.",
        blocking(|txn, args, reply| scores::pop_first(txn, args, reply, End::Left),
            waits::wait_for_all_keys, Reply::null_array))
        .reveals_content().removes(),
    command("bzpopmax", -3, WRITE | FAST | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the member with the highest score, blocking until there is one.",
        blocking(|txn, args, reply| scores::pop_first(txn, args, reply, End::Right),
            waits::wait_for_all_keys, Reply::null_array))
        .reveals_content().removes(),
    command("bzmpop", -5, WRITE | LEADER, NONE, "timeout numkeys key [key ...] MIN|MAX [COUNT count]",
        "Pops members from the first non-empty sorted set, blocking until there is one.",
        blocking(scores::bzmpop, waits::wait_for_counted_keys, Reply::null_array))
        .numkeys_at(2)
        .reveals_content().removes(),
    command("zrandmember", -2, READ, ONE, "key [count [WITHSCORES]]", "Random members.",
        Data(scores::zrandmember)),
    command("zunion", -3, READ, NONE,
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
        "Returns the union of sorted sets.",
        Data(|txn, args, reply| algebra::combine_and_reply(txn, args, reply, Operation::Union)))
        .numkeys_at(1),
    command("zinter", -3, READ, NONE,
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
        "Returns the intersection of sorted sets.",
        Data(|txn, args, reply| algebra::combine_and_reply(txn, args, reply, Operation::Intersection)))
        .numkeys_at(1),
    command("zdiff", -3, READ, NONE, "numkeys key [key ...] [WITHSCORES]",
        "Returns the members that only the first sorted set has.",
        Data(|txn, args, reply| algebra::combine_and_reply(txn, args, reply, Operation::Difference)))
        .numkeys_at(1),
    command("zunionstore", -4, WRITE, ONE,
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
        "Stores the union of sorted sets.",
        Data(|txn, args, reply| algebra::combine_and_store(txn, args, reply, Operation::Union)))
        .numkeys_at(2)
        .needs(Access::WRITE, Access::READ),
    command("zinterstore", -4, WRITE, ONE,
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
        "Stores the intersection of sorted sets.",
        Data(|txn, args, reply| algebra::combine_and_store(txn, args, reply, Operation::Intersection)))
        .numkeys_at(2)
        .needs(Access::WRITE, Access::READ),
    command("zdiffstore", -4, WRITE, ONE, "destination numkeys key [key ...]",
        "Stores the members that only the first sorted set has.",
        Data(|txn, args, reply| algebra::combine_and_store(txn, args, reply, Operation::Difference)))
        .numkeys_at(2)
        .needs(Access::WRITE, Access::READ),
    command("zintercard", -3, READ, NONE, "numkeys key [key ...] [LIMIT limit]",
        "Counts the members of the intersection of sorted sets.", Data(algebra::zintercard))
        .numkeys_at(1),
    command("zscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
        "Iterates over the members and scores of a sorted set with a cursor.",
        Data(|txn, args, reply| paging::scan_collection(txn, args, reply, SortedSet))),
];
