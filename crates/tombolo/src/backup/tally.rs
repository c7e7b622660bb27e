//! Counting the records of a backup while it is transferred.

use super::format::{self, Header, Item};
use crate::model::debug_as;
use crate::snapshot::{Content, Damage, Reader, content};

/// Counts the records in the bytes of a backup: strings, and the members of collections.
pub struct Tally {
    reader: Reader,
    has_header: bool,
}

debug_as!(Tally, tally, held: tally.reader.held());

impl Default for Tally {
    fn default() -> Tally {
        Tally { reader: Reader::new(Content::Backup), has_header: false }
    }
}

impl Tally {
    /// Takes the next bytes of the file. Returns the number of records in the blocks that they end.
    ///
    /// # Errors
    ///
    /// If the bytes are no backup that this release reads.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<u64, Damage> {
        self.reader.push(bytes);
        let mut records = 0;
        while let Some(block) = self.reader.next()? {
            let mut rest = &block[..];
            if !std::mem::replace(&mut self.has_header, true) {
                rest = postcard::take_from_bytes::<Header>(rest).map_err(content)?.1;
            }
            while !rest.is_empty() {
                let (item, after) = format::read(rest)?;
                rest = after;
                if let Item::Piece(_, piece, _) = item {
                    records += piece.records() as u64;
                }
            }
        }
        Ok(records)
    }
}
