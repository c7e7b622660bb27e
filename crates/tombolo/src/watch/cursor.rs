//! Positions from which a watch can continue later.

use std::fmt;
use std::str::FromStr;
use tombolo_core::{Incarnation, TableId, UnknownWord};

/// A position in the changes of a table on one node, from
/// [`TableWatch::cursor`](crate::TableWatch::cursor). It is valid until the node's process ends.
///
/// You can store a cursor as a string. [`Table::watch_from`](crate::Table::watch_from) resumes from
/// it without a gap, if the later changes are still buffered.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Cursor {
    pub(super) process: Incarnation,
    pub(super) table: TableId,
    /// Number of the last change; `None` until the watch has emitted the whole content.
    pub(super) number: Option<u64>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}", self.process.0, self.table.0)?;
        self.number.iter().try_for_each(|number| write!(f, "-{number}"))
    }
}

impl FromStr for Cursor {
    type Err = UnknownWord;

    fn from_str(text: &str) -> Result<Cursor, UnknownWord> {
        let parse = || {
            let mut parts = text.splitn(3, '-');
            let process = Incarnation(u64::from_str_radix(parts.next()?, 16).ok()?);
            let table = TableId(u64::from_str_radix(parts.next()?, 16).ok()?);
            let number = parts.next().map(str::parse).transpose().ok()?;
            Some(Cursor { process, table, number })
        };
        parse().ok_or_else(|| {
            let known = "use the text of a cursor that a watch has returned".to_owned();
            UnknownWord { word: text.to_owned(), what: "cursor of a watch", known }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_round_trips_through_text() {
        for number in [None, Some(0), Some(u64::MAX)] {
            let cursor = Cursor { process: Incarnation(u64::MAX), table: TableId(1), number };
            assert_eq!(cursor.to_string().parse(), Ok(cursor));
        }
        for wrong in ["", "1", "x-1", "1-x", "1-1-", "1-1--1", "1-1-x", "1-1-1-1"] {
            assert_eq!(wrong.parse::<Cursor>().unwrap_err().word, wrong);
        }
    }
}
