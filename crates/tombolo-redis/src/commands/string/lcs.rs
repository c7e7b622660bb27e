//! LCS: the longest common subsequence of two values.

use std::ops::Range;

use tombolo_data::Transaction;

use crate::{
    protocol::{Args, Failure, Reply, parse_i64},
    spec::CommandResult,
};

/// Limit of the product of both lengths. The comparison then takes some hundredths of a second.
const MAX_LCS_CELLS: usize = 16 << 20;

#[derive(Default)]
struct LcsOptions {
    only_length: bool,
    indexes: bool,
    min_match_len: usize,
    with_lengths: bool,
}

impl LcsOptions {
    fn parse(args: Args<'_>) -> Result<LcsOptions, Failure> {
        let mut options = LcsOptions::default();
        let mut remaining = args.from(3);
        while let Some(arg) = remaining.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"len" => options.only_length = true,
                b"idx" => options.indexes = true,
                b"withmatchlen" => options.with_lengths = true,
                b"minmatchlen" => {
                    let min_match_len = remaining.next().ok_or(Failure::Syntax)?;
                    let min_match_len = parse_i64(min_match_len).ok_or(Failure::NotInteger)?;
                    options.min_match_len = usize::try_from(min_match_len).unwrap_or(0);
                }
                _ => return Err(Failure::Syntax),
            }
        }
        if options.only_length && options.indexes {
            let refusal = "ERR If you want both the length and indexes, please just use IDX.";
            return Err(Failure::other(refusal));
        }
        Ok(options)
    }
}

pub(super) fn lcs(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let options = LcsOptions::parse(args)?;

    let one = &txn.get(args.at(1))?.unwrap_or_default()[..];
    let other = &txn.get(args.at(2))?.unwrap_or_default()[..];
    // Time and memory grow with the product of the lengths, and the comparison never yields.
    if one.len().saturating_mul(other.len()) > MAX_LCS_CELLS {
        return Err(Failure::Other(format!(
            "ERR the values are too long to compare: the product of their lengths must not exceed \
             {MAX_LCS_CELLS}"
        )));
    }
    let cells = (one.len() + 1) * (other.len() + 1);
    txn.charge(cells as u64 / 8, cells * size_of::<u32>())?;
    let common = CommonSubsequence::of(one, other);
    if options.only_length {
        reply.count(common.length());
    } else if options.indexes {
        write_indexes(&common, &options, reply);
    } else {
        // The matches are stored last to first, so reverse them.
        let parts = common.matches.iter().rev().map(|(span, _)| &one[span.clone()]);
        reply.bulk(&parts.collect::<Vec<_>>().concat());
    }
    Ok(())
}

fn write_indexes(common: &CommonSubsequence, options: &LcsOptions, reply: &mut Reply) {
    let shown: Vec<_> =
        common.matches.iter().filter(|(span, _)| span.len() >= options.min_match_len).collect();
    reply.map(2);
    reply.text("matches");
    reply.array(shown.len());
    for (span, other) in shown {
        reply.array(2 + usize::from(options.with_lengths));
        for range in [span, other] {
            reply.array(2);
            reply.count(range.start);
            // Redis reports the end of a range inclusively.
            reply.count(range.end - 1);
        }
        if options.with_lengths {
            reply.count(span.len());
        }
    }
    reply.text("len");
    reply.count(common.length());
}

/// Longest common subsequence of two strings.
struct CommonSubsequence {
    /// Pairs of equal parts, the last first.
    matches: Vec<(Range<usize>, Range<usize>)>,
}

impl CommonSubsequence {
    fn of(one: &[u8], other: &[u8]) -> CommonSubsequence {
        let width = other.len() + 1;
        // Cell (i, j) holds the LCS length of the first i bytes of `one` and the first j bytes of
        // `other`.
        let mut lengths = vec![0_u32; (one.len() + 1) * width];
        for (i, byte) in one.iter().enumerate() {
            for (j, with) in other.iter().enumerate() {
                let above = i * width + j;
                lengths[above + width + 1] = if byte == with {
                    lengths[above] + 1
                } else {
                    lengths[above + 1].max(lengths[above + width])
                };
            }
        }
        let mut matches: Vec<(Range<usize>, Range<usize>)> = Vec::new();
        let mut i = one.len();
        let mut j = other.len();
        while i > 0 && j > 0 {
            if one[i - 1] != other[j - 1] {
                // On a tie, Redis steps back in the second string.
                if lengths[(i - 1) * width + j] > lengths[i * width + j - 1] {
                    i -= 1;
                } else {
                    j -= 1;
                }
                continue;
            }
            match matches.last_mut() {
                Some((span, with)) if span.start == i && with.start == j => {
                    span.start -= 1;
                    with.start -= 1;
                }
                _ => matches.push((i - 1..i, j - 1..j)),
            }
            i -= 1;
            j -= 1;
        }
        CommonSubsequence { matches }
    }

    fn length(&self) -> usize {
        self.matches.iter().map(|(span, _)| span.len()).sum()
    }
}
