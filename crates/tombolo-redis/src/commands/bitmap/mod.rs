//! Commands on strings as arrays of bits.

mod bits;
mod fields;

use crate::spec::{Access, FAST, Keys, LEADER, ONE, READ, Run::Data, Spec, WRITE, command};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("setbit", 4, WRITE | LEADER, ONE, "key offset value",
        "Sets a bit, and returns its old value.", Data(bits::setbit)).reveals_content(),
    command("getbit", 3, READ | FAST, ONE, "key offset",
        "Returns the value of a bit.", Data(bits::getbit)),
    command("bitcount", -2, READ, ONE, "key [start end [BYTE|BIT]]",
        "Counts the bits that are set.", Data(bits::bitcount)),
    command("bitpos", -3, READ, ONE, "key bit [start [end [BYTE|BIT]]]",
        "Returns the position of the first bit with a value.", Data(bits::bitpos)),
    command("bitop", -4, WRITE, Keys(2, -1, 1),
        "AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE destkey key [key ...]",
        "Combines strings bit by bit.", Data(bits::bitop)).needs(Access::WRITE, Access::READ),
    command("bitfield", -2, WRITE | LEADER, ONE,
        "key [GET encoding offset|[OVERFLOW WRAP|SAT|FAIL] SET encoding offset value|INCRBY \
         encoding offset increment ...]", "Reads and writes integers of any width.",
        Data(fields::bitfield)).needs_by(fields::bitfield_access),
    command("bitfield_ro", -2, READ | FAST, ONE, "key [GET encoding offset [GET encoding offset ...]]",
        "Reads integers of any width.", Data(fields::bitfield_ro)),
];
