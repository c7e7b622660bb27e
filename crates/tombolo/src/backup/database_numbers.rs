//! Carries the database number of a table along with that table.
//!
//! Most Redis clients select a table by a number. If `rooms` were restored without its number 4,
//! `SELECT 4` would give them an empty table with other settings. The daemons keep the numbers in
//! the table [`DATABASE_NUMBERS`], which a backup of all tables saves like any other.
//!
//! A backup of one table has only that table's records of [`DATABASE_NUMBERS`]. A restore of one
//! table does not write these records, because another table may have the number by now. It reports
//! them in [`RestoredTable::numbers`](super::RestoredTable::numbers), and the daemon then assigns
//! the numbers that are free.

use crate::node::Node;
use tombolo_core::TableConfig;
use tombolo_data::saved::{Piece, Saving};

/// Name of the table of the assigned database numbers. Its keys are decimal numbers, and its values
/// are table names.
pub const DATABASE_NUMBERS: &str = "tombolo:databases";

/// Returns the declaration of [`DATABASE_NUMBERS`], and the saved form of each number that `table`
/// has. `None` if it has no number.
pub(super) fn saved_numbers(node: &Node, table: &str) -> Option<(TableConfig, Vec<Vec<u8>>)> {
    let numbers = node.raw_table(DATABASE_NUMBERS).filter(|_| table != DATABASE_NUMBERS)?;
    let mut keys = Vec::new();
    numbers.for_each(|key, record| {
        if record.value == table.as_bytes() {
            keys.push(key.to_vec());
        }
    });
    let save = |key: &Vec<u8>| {
        numbers.look(|at| {
            at.value(key, |name| {
                let mut piece = Vec::new();
                Saving::begin(key, name, &mut piece);
                piece
            })
        })
    };
    (!keys.is_empty()).then(|| (numbers.declaration(), keys.iter().map(save).collect()))
}

/// Returns the number and the table's name from a saved record of [`DATABASE_NUMBERS`].
pub(super) fn parse_number<'a>(piece: &Piece<'a>) -> Option<(u8, &'a [u8])> {
    Some((str::from_utf8(piece.key).ok()?.parse().ok()?, piece.string()?))
}
