//! The conditions under which SET and DELEX change a key, and the digests that they compare.

use tombolo_data::{Text, Transaction};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    protocol::{Args, Failure, Reply},
    spec::CommandResult,
};

/// Number of the hexadecimal digits of a digest.
const DIGEST_DIGITS: usize = 16;

/// A comparison with the string under a key: IFEQ, IFNE, IFDEQ or IFDNE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Comparison {
    pub(super) wants_equal: bool,
    pub(super) is_of_digests: bool,
}

impl Comparison {
    pub(super) fn from_arg(arg: &[u8]) -> Option<Comparison> {
        let index = [&b"ifeq"[..], b"ifne", b"ifdeq", b"ifdne"]
            .iter()
            .position(|it| arg.eq_ignore_ascii_case(it))?;
        Some(Comparison { wants_equal: index % 2 == 0, is_of_digests: index >= 2 })
    }

    /// Returns true if `value` compares with `other` as is wanted.
    pub(super) fn is_met(self, value: &[u8], other: &[u8]) -> Result<bool, Failure> {
        if !self.is_of_digests {
            return Ok((value == other) == self.wants_equal);
        }
        if other.len() != DIGEST_DIGITS {
            return Err(Failure::Other(format!(
                "ERR must be exactly {DIGEST_DIGITS} hexadecimal characters"
            )));
        }
        Ok(digest_of(value).as_bytes().eq_ignore_ascii_case(other) == self.wants_equal)
    }
}

fn digest_of(value: &[u8]) -> String {
    format!("{:0DIGEST_DIGITS$x}", xxh3_64(value))
}

pub(super) fn digest(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let digest = txn.string(args.at(1), |text| text.map(Text::bytes).map(digest_of))?;
    reply.bulk_or_null(digest.as_ref().map(String::as_bytes));
    Ok(())
}
