//! The names by which nodes identify tables to each other.
//!
//! A table that is dropped and created again is a new table, and must not receive the records of
//! the old one (rule 14). So each name has a *generation*: the number of times that it was dropped.
//! Nodes exchange the *full name*, which includes the generation, and a [`TableId`] is its hash.
//!
//! For example, the first table `carts` has the full name `carts`. After one drop, the next table
//! of that name has the full name `carts\u{2}1`.

use crate::id::TableId;
use alloc::format;
use alloc::string::String;

/// Separator between a table name and a generation number. Names that users choose have no control
/// characters, so they cannot collide with the full name of another table.
const GENERATION_SEPARATOR: char = '\u{2}';

/// Lowest generation of a table that the log of the strict tables creates. The generations of all
/// other tables are lower, so the two kinds never share an id (rule 17).
pub const FIRST_STRICT_GENERATION: u32 = 1 << 31;

/// Longest name of a table, in bytes.
const MAX_NAME_BYTES: usize = 255;

/// Returns true if `name` is a valid table name for users.
pub fn is_table_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// Returns true if `name` is a valid full name.
pub fn is_full_name(name: &str) -> bool {
    is_table_name(split_name(name).0)
}

/// Returns the full name of one generation of the table that users call `base`.
pub fn full_name(base: &str, generation: u32) -> String {
    if generation == 0 { base.into() } else { format!("{base}{GENERATION_SEPARATOR}{generation}") }
}

/// Splits a full name into table name and generation: the inverse of [`full_name`].
pub fn split_name(name: &str) -> (&str, u32) {
    let Some((base, number)) = name.rsplit_once(GENERATION_SEPARATOR) else { return (name, 0) };
    let generation = number.parse().unwrap_or(0);
    // Accept only the canonical spelling of the number, so that each table has one full name.
    if full_name(base, generation) == name { (base, generation) } else { (name, 0) }
}

impl TableId {
    /// Returns the id of one generation of the table that users call `base`.
    pub fn of_generation(base: &str, generation: u32) -> TableId {
        TableId::of(&full_name(base, generation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        for generation in [0, 1, u32::MAX] {
            let name = full_name("carts", generation);
            assert_eq!(split_name(&name), ("carts", generation));
            assert!(is_full_name(&name));
        }
        assert_eq!(TableId::of_generation("carts", 0), TableId::of("carts"));
        for odd in ["", "\u{1}1", "\u{2}", "\u{2}0", "\u{2}01", "\u{2}+1"] {
            let name = format!("carts{odd}");
            assert_eq!(split_name(&name), (&name[..], 0));
            assert_eq!(is_full_name(&name), odd.is_empty());
        }
    }
}
