//! Commands on strings as arrays of bits.

mod bits;
mod fields;

use crate::spec::{Access, FAST, Keys, LEADER, ONE, READ, Run::Data, Spec, WRITE, row};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("setbit", 4, WRITE | LEADER, ONE, "key offset value",
        "Sets a bit, and returns its old value.", Data(bits::setbit)).shows_content(),
    row("getbit", 3, READ | FAST, ONE, "key offset",
        "Returns the value of a bit.", Data(bits::getbit)),
    row("bitcount", -2, READ, ONE, "key [start end [BYTE|BIT]]",
        "Counts the bits that are set.", Data(bits::bitcount)),
    row("bitpos", -3, READ, ONE, "key bit [start [end [BYTE|BIT]]]",
        "Returns the position of the first bit with a value.", Data(bits::bitpos)),
    row("bitop", -4, WRITE, Keys(2, -1, 1),
        "AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE destkey key [key ...]",
        "Combines strings bit by bit.", Data(bits::bitop)).needs(Access::WRITE, Access::READ),
    row("bitfield", -2, WRITE | LEADER, ONE,
        "key [GET encoding offset|[OVERFLOW WRAP|SAT|FAIL] SET encoding offset value|INCRBY \
         encoding offset increment ...]", "Reads and writes integers of any width.",
        Data(fields::bitfield)).needs_by(fields::needs),
    row("bitfield_ro", -2, READ | FAST, ONE, "key [GET encoding offset [GET encoding offset ...]]",
        "Reads integers of any width.", Data(fields::bitfield_ro)),
];
