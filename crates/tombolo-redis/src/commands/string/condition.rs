//! The conditions under which SET and DELEX change a key, and the digests that they compare.

use tombolo_data::{Text, Transaction};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    protocol::{Args, Failure, Reply},
    spec::Done,
};

/// Number of the hexadecimal digits of a digest.
const DIGITS: usize = 16;

/// A comparison with the string under a key: IFEQ, IFNE, IFDEQ or IFDNE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Comparison {
    pub(super) wants_equal: bool,
    pub(super) is_of_digests: bool,
}

impl Comparison {
    pub(super) fn from_word(word: &[u8]) -> Option<Comparison> {
        let place = [&b"ifeq"[..], b"ifne", b"ifdeq", b"ifdne"]
            .iter()
            .position(|it| word.eq_ignore_ascii_case(it))?;
        Some(Comparison { wants_equal: place % 2 == 0, is_of_digests: place >= 2 })
    }

    /// Returns true if `value` compares with `other` as is wanted.
    pub(super) fn holds(self, value: &[u8], other: &[u8]) -> Result<bool, Failure> {
        if !self.is_of_digests {
            return Ok((value == other) == self.wants_equal);
        }
        if other.len() != DIGITS {
            return Err(Failure::Other(format!(
                "ERR must be exactly {DIGITS} hexadecimal characters"
            )));
        }
        Ok(digest_of(value).as_bytes().eq_ignore_ascii_case(other) == self.wants_equal)
    }
}

fn digest_of(value: &[u8]) -> String {
    format!("{:0DIGITS$x}", xxh3_64(value))
}

pub(super) fn digest(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let digest = at.string(args.at(1), |text| text.map(Text::bytes).map(digest_of))?;
    reply.bulk_or_null(digest.as_ref().map(String::as_bytes));
    Ok(())
}
