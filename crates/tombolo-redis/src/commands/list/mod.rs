//! Commands on lists.

mod elements;
mod moves;

use tombolo_data::End;

use crate::{
    commands::waits::{self, blocking},
    protocol::Reply,
    spec::{
        Access, BOTH, BUT_LAST, FAST, LEADER, NONE, ONE, READ, Run::Data, Spec, WRITE, command,
    },
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("lpush", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Prepends elements to a list.",
        Data(|txn, args, reply| elements::push(txn, args, reply, End::Left))),
    command("rpush", -3, WRITE | FAST, ONE, "key element [element ...]", "Appends elements to a list.",
        Data(|txn, args, reply| elements::push(txn, args, reply, End::Right))),
    command("lpushx", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Prepends elements to a list if the list exists.",
        Data(|txn, args, reply| elements::push_if_present(txn, args, reply, End::Left))),
    command("rpushx", -3, WRITE | FAST, ONE, "key element [element ...]",
        "Appends elements to a list if the list exists.",
        Data(|txn, args, reply| elements::push_if_present(txn, args, reply, End::Right))),
    command("lpop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the first elements, and returns them.",
        Data(|txn, args, reply| elements::pop(txn, args, reply, End::Left)))
        .reveals_content().removes(),
    command("rpop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the last elements, and returns them.",
        Data(|txn, args, reply| elements::pop(txn, args, reply, End::Right)))
        .reveals_content().removes(),
    command("llen", 2, READ | FAST, ONE, "key", "Returns the number of elements.", Data(elements::llen))
        .reveals_no_content(),
    command("lrange", 4, READ, ONE, "key start stop",
        "Returns a range of elements.", Data(elements::lrange)),
    command("lindex", 3, READ, ONE, "key index",
        "Returns the element at an index.", Data(elements::lindex)),
    command("lset", 4, WRITE, ONE, "key index element", "Replaces the element at an index.",
        Data(elements::lset)),
    command("linsert", 5, WRITE, ONE, "key BEFORE|AFTER pivot element",
        "Inserts an element before or after another element.", Data(elements::linsert)),
    command("lrem", 4, WRITE | LEADER, ONE, "key count element",
        "Removes elements that equal the given element.",
        Data(elements::lrem)).removes(),
    command("ltrim", 4, WRITE, ONE, "key start stop", "Removes the elements outside of a range.",
        Data(elements::ltrim)).removes_in_chunks(elements::split_ltrim),
    command("lpos", -3, READ, ONE, "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
        "Returns the indexes of elements that equal the given element.", Data(elements::lpos)),
    command("lmove", 5, WRITE | LEADER, BOTH, "source destination LEFT|RIGHT LEFT|RIGHT",
        "Moves an element to another list.", Data(moves::lmove))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("rpoplpush", 3, WRITE | LEADER, BOTH, "source destination",
        "Moves the last element to the beginning of another list.", Data(moves::rpoplpush))
        .takes_elements()
        .needs(Access::BOTH, Access::WRITE),
    command("lmpop", -4, WRITE | LEADER, NONE, "numkeys key [key ...] LEFT|RIGHT [COUNT count]",
        "Pops elements from the first non-empty list.", Data(moves::lmpop))
        .numkeys_at(1)
        .reveals_content().removes(),
    command("blpop", -3, WRITE | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the first element of a list, blocking until there is one.",
        blocking(|txn, args, reply| moves::pop_one(txn, args, reply, End::Left),
            waits::wait_for_all_keys, Reply::null_array))
        .reveals_content().removes(),
    command("brpop", -3, WRITE | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the last element of a list, blocking until there is one.",
        blocking(|txn, args, reply| moves::pop_one(txn, args, reply, End::Right),
            waits::wait_for_all_keys, Reply::null_array))
        .reveals_content().removes(),
    command("blmove", 6, WRITE | LEADER, BOTH, "source destination LEFT|RIGHT LEFT|RIGHT timeout",
        "Moves an element to another list, blocking until there is one.",
        blocking(moves::blmove, waits::wait_for_source, Reply::null))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("brpoplpush", 4, WRITE | LEADER, BOTH, "source destination timeout",
        "Moves the last element to another list, blocking until there is one.",
        blocking(moves::brpoplpush, waits::wait_for_source, Reply::null))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("blmpop", -5, WRITE | LEADER, NONE,
        "timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]",
        "Pops elements from the first non-empty list, blocking until there is one.",
        blocking(moves::blmpop, waits::wait_for_counted_keys, Reply::null_array))
        .numkeys_at(2)
        .reveals_content().removes(),
];
