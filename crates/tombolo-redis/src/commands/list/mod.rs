//! Commands on lists.

mod elements;
mod moves;

use tombolo_data::End;

use crate::{
    commands::waits::{self, pop},
    protocol::Reply,
    spec::{Access, BOTH, BUT_LAST, FAST, LEADER, NONE, ONE, READ, Run::Data, Spec, WRITE, row},
};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("lpush", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Prepends elements to a list.",
        Data(|at, args, reply| elements::push(at, args, reply, End::Left))),
    row("rpush", -3, WRITE | FAST, ONE, "key element [element ...]", "Appends elements to a list.",
        Data(|at, args, reply| elements::push(at, args, reply, End::Right))),
    row("lpushx", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Prepends elements to a list if the list exists.",
        Data(|at, args, reply| elements::push_if_present(at, args, reply, End::Left))),
    row("rpushx", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Appends elements to a list if the list exists.",
        Data(|at, args, reply| elements::push_if_present(at, args, reply, End::Right))),
    row("lpop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the first elements, and returns them.",
        Data(|at, args, reply| elements::pop(at, args, reply, End::Left)))
        .shows_content().removes(),
    row("rpop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the last elements, and returns them.",
        Data(|at, args, reply| elements::pop(at, args, reply, End::Right)))
        .shows_content().removes(),
    row("llen", 2, READ | FAST, ONE, "key", "Returns the number of elements.", Data(elements::llen))
        .shows_no_content(),
    row("lrange", 4, READ, ONE, "key start stop",
        "Returns a range of elements.", Data(elements::lrange)),
    row("lindex", 3, READ, ONE, "key index",
        "Returns the element at an index.", Data(elements::lindex)),
    row("lset", 4, WRITE, ONE, "key index element", "Replaces the element at an index.",
        Data(elements::lset)),
    row("linsert", 5, WRITE, ONE, "key BEFORE|AFTER pivot element",
        "Inserts an element before or after another element.", Data(elements::linsert)),
    row("lrem", 4, WRITE | LEADER, ONE, "key count element",
        "Removes elements that equal the given element.",
        Data(elements::lrem)).removes(),
    row("ltrim", 4, WRITE, ONE, "key start stop", "Removes the elements outside of a range.",
        Data(elements::ltrim)).removes_in_portions(elements::divide_ltrim),
    row("lpos", -3, READ, ONE, "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
        "Returns the indexes of elements that equal the given element.", Data(elements::lpos)),
    row("lmove", 5, WRITE | LEADER, BOTH, "source destination LEFT|RIGHT LEFT|RIGHT",
        "Moves an element to another list.", Data(moves::lmove))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    row("rpoplpush", 3, WRITE | LEADER, BOTH, "source destination",
        "Moves the last element to the beginning of another list.", Data(moves::rpoplpush))
        .takes_elements()
        .needs(Access::BOTH, Access::WRITE),
    row("lmpop", -4, WRITE | LEADER, NONE, "numkeys key [key ...] LEFT|RIGHT [COUNT count]",
        "Pops elements from the first non-empty list.", Data(moves::lmpop))
        .counted_at(1)
        .shows_content().removes(),
    row("blpop", -3, WRITE | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the first element of a list, blocking until there is one.",
        pop(|at, args, reply| moves::pop_one(at, args, reply, End::Left),
            waits::all_keys, Reply::null_array))
        .shows_content().removes(),
    row("brpop", -3, WRITE | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the last element of a list, blocking until there is one.",
        pop(|at, args, reply| moves::pop_one(at, args, reply, End::Right),
            waits::all_keys, Reply::null_array))
        .shows_content().removes(),
    row("blmove", 6, WRITE | LEADER, BOTH, "source destination LEFT|RIGHT LEFT|RIGHT timeout",
        "Moves an element to another list, blocking until there is one.",
        pop(moves::blmove, waits::source, Reply::null))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    row("brpoplpush", 4, WRITE | LEADER, BOTH, "source destination timeout",
        "Moves the last element to another list, blocking until there is one.",
        pop(moves::brpoplpush, waits::source, Reply::null))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    row("blmpop", -5, WRITE | LEADER, NONE,
        "timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]",
        "Pops elements from the first non-empty list, blocking until there is one.",
        pop(moves::blmpop, waits::counted_keys, Reply::null_array))
        .counted_at(2)
        .shows_content().removes(),
];
