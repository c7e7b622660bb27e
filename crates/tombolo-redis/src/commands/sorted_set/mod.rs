//! Commands on sorted sets.

mod algebra;
mod ranges;
mod scores;

use tombolo_data::{CollectionType::SortedSet, End};

use super::set::Operation;
use crate::{
    commands::{
        paging,
        waits::{self, pop},
    },
    protocol::Reply,
    spec::{Access, BOTH, BUT_LAST, FAST, LEADER, NONE, ONE, READ, Run::Data, Spec, WRITE, row},
};
use ranges::By;

pub(super) use scores::{store, zadd};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("zadd", -4, WRITE | FAST, ONE,
        "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
        "Adds members, or changes their scores.", Data(scores::zadd)).routed_by(scores::zadd_route)
        .needs_by(scores::zadd_needs),
    row("zincrby", 4, WRITE | FAST | LEADER, ONE, "key increment member",
        "Adds to the score of a member.", Data(scores::zincrby)).shows_content(),
    row("zrem", -3, WRITE | FAST, ONE, "key member [member ...]", "Deletes members.",
        Data(scores::zrem)).routed_by(scores::zrem_route).removes(),
    row("zcard", 2, READ | FAST, ONE, "key", "Returns the number of members.", Data(scores::zcard))
        .shows_no_content(),
    row("zscore", 3, READ | FAST, ONE, "key member", "Returns the score of a member.",
        Data(scores::zscore)),
    row("zmscore", -3, READ | FAST, ONE, "key member [member ...]",
        "Returns the scores of several members.", Data(scores::zmscore)),
    row("zrank", -3, READ | FAST, ONE, "key member [WITHSCORE]",
        "Returns the number of members with a lower score.",
        Data(|at, args, reply| scores::rank(at, args, reply, End::Left))),
    row("zrevrank", -3, READ | FAST, ONE, "key member [WITHSCORE]",
        "Returns the number of members with a higher score.",
        Data(|at, args, reply| scores::rank(at, args, reply, End::Right))),
    row("zcount", 4, READ | FAST, ONE, "key min max",
        "Returns the number of members within a range of scores.",
        Data(|at, args, reply| ranges::count(at, args, reply, By::Score))),
    row("zlexcount", 4, READ | FAST, ONE, "key min max",
        "Counts the members within a lexicographical range.",
        Data(|at, args, reply| ranges::count(at, args, reply, By::Name))),
    row("zrange", -4, READ, ONE,
        "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
        "Returns the members within a range of ranks or scores, or a lexicographical \
         range.", Data(ranges::zrange)),
    row("zrevrange", -4, READ, ONE, "key start stop [WITHSCORES]",
        "Returns the members within a range of ranks, the highest score first.",
        Data(|at, args, reply| ranges::range(at, args, reply, By::Rank, End::Right))),
    row("zrangebyscore", -4, READ, ONE, "key min max [WITHSCORES] [LIMIT offset count]",
        "Returns the members within a range of scores.",
        Data(|at, args, reply| ranges::range(at, args, reply, By::Score, End::Left))),
    row("zrevrangebyscore", -4, READ, ONE, "key max min [WITHSCORES] [LIMIT offset count]",
        "Returns the members within a range of scores, the highest first.",
        Data(|at, args, reply| ranges::range(at, args, reply, By::Score, End::Right))),
    row("zrangebylex", -4, READ, ONE, "key min max [LIMIT offset count]",
        "Returns the members within a lexicographical range.",
        Data(|at, args, reply| ranges::range(at, args, reply, By::Name, End::Left))),
    row("zrevrangebylex", -4, READ, ONE, "key max min [LIMIT offset count]",
        "Returns the members within a lexicographical range, in reverse order.",
        Data(|at, args, reply| ranges::range(at, args, reply, By::Name, End::Right))),
    row("zrangestore", -5, WRITE, BOTH,
        "dst src min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]", "Stores a range of members.",
        Data(ranges::zrangestore)).needs(Access::WRITE, Access::READ),
    row("zremrangebyrank", 4, WRITE, ONE, "key start stop",
        "Deletes the members within a range of ranks.",
        Data(|at, args, reply| ranges::remove(at, args, reply, By::Rank)))
        .removes_in_portions(|at, args| ranges::divide_removal(at, args, By::Rank)),
    row("zremrangebyscore", 4, WRITE, ONE, "key min max",
        "Deletes the members within a range of scores.",
        Data(|at, args, reply| ranges::remove(at, args, reply, By::Score)))
        .removes_in_portions(|at, args| ranges::divide_removal(at, args, By::Score)),
    row("zremrangebylex", 4, WRITE, ONE, "key min max",
        "Deletes the members within a lexicographical range.",
        Data(|at, args, reply| ranges::remove(at, args, reply, By::Name)))
        .removes_in_portions(|at, args| ranges::divide_removal(at, args, By::Name)),
    row("zpopmin", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the members with the lowest scores, and returns them.",
        Data(|at, args, reply| scores::pop_some(at, args, reply, End::Left)))
        .shows_content().removes(),
    row("zpopmax", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the members with the highest scores, and returns them.",
        Data(|at, args, reply| scores::pop_some(at, args, reply, End::Right)))
        .shows_content().removes(),
    row("zmpop", -4, WRITE | LEADER, NONE, "numkeys key [key ...] MIN|MAX [COUNT count]",
        "Pops members from the first non-empty sorted set.", Data(scores::zmpop))
        .counted_at(1)
        .shows_content().removes(),
    row("bzpopmin", -3, WRITE | FAST | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the member with the lowest score, blocking until there is one.",
        pop(|at, args, reply| scores::pop_first(at, args, reply, End::Left),
            waits::all_keys, Reply::null_array))
        .shows_content().removes(),
    row("bzpopmax", -3, WRITE | FAST | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the member with the highest score, blocking until there is one.",
        pop(|at, args, reply| scores::pop_first(at, args, reply, End::Right),
            waits::all_keys, Reply::null_array))
        .shows_content().removes(),
    row("bzmpop", -5, WRITE | LEADER, NONE, "timeout numkeys key [key ...] MIN|MAX [COUNT count]",
        "Pops members from the first non-empty sorted set, blocking until there is one.",
        pop(scores::bzmpop, waits::counted_keys, Reply::null_array))
        .counted_at(2)
        .shows_content().removes(),
    row("zrandmember", -2, READ, ONE, "key [count [WITHSCORES]]", "Random members.",
        Data(scores::zrandmember)),
    row("zunion", -3, READ, NONE,
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
        "Returns the union of sorted sets.",
        Data(|at, args, reply| algebra::reply_with(at, args, reply, Operation::Union)))
        .counted_at(1),
    row("zinter", -3, READ, NONE,
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
        "Returns the intersection of sorted sets.",
        Data(|at, args, reply| algebra::reply_with(at, args, reply, Operation::Intersection)))
        .counted_at(1),
    row("zdiff", -3, READ, NONE, "numkeys key [key ...] [WITHSCORES]",
        "Returns the members that only the first sorted set has.",
        Data(|at, args, reply| algebra::reply_with(at, args, reply, Operation::Difference)))
        .counted_at(1),
    row("zunionstore", -4, WRITE, ONE,
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
        "Stores the union of sorted sets.",
        Data(|at, args, reply| algebra::store_with(at, args, reply, Operation::Union)))
        .counted_at(2)
        .needs(Access::WRITE, Access::READ),
    row("zinterstore", -4, WRITE, ONE,
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
        "Stores the intersection of sorted sets.",
        Data(|at, args, reply| algebra::store_with(at, args, reply, Operation::Intersection)))
        .counted_at(2)
        .needs(Access::WRITE, Access::READ),
    row("zdiffstore", -4, WRITE, ONE, "destination numkeys key [key ...]",
        "Stores the members that only the first sorted set has.",
        Data(|at, args, reply| algebra::store_with(at, args, reply, Operation::Difference)))
        .counted_at(2)
        .needs(Access::WRITE, Access::READ),
    row("zintercard", -3, READ, NONE, "numkeys key [key ...] [LIMIT limit]",
        "Counts the members of the intersection of sorted sets.", Data(algebra::zintercard))
        .counted_at(1),
    row("zscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
        "Iterates over the members and scores of a sorted set with a cursor.",
        Data(|at, args, reply| paging::scan(at, args, reply, SortedSet))),
];
