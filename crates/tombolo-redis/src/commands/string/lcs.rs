//! LCS: the longest common subsequence of two values.

use std::ops::Range;

use tombolo_data::Transaction;

use crate::{
    protocol::{Args, Failure, Reply, parse_i64},
    spec::Done,
};

/// Limit of the product of both lengths. The comparison then takes some hundredths of a second.
const WORK: usize = 16 << 20;

#[derive(Default)]
struct Options {
    only_length: bool,
    indexes: bool,
    least: usize,
    with_lengths: bool,
}

impl Options {
    fn parse(args: Args<'_>) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut words = args.from(3);
        while let Some(word) = words.next() {
            match word.to_ascii_lowercase().as_slice() {
                b"len" => options.only_length = true,
                b"idx" => options.indexes = true,
                b"withmatchlen" => options.with_lengths = true,
                b"minmatchlen" => {
                    let least = words.next().ok_or(Failure::Syntax)?;
                    let least = parse_i64(least).ok_or(Failure::NotInteger)?;
                    options.least = usize::try_from(least).unwrap_or(0);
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

pub(super) fn lcs(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let options = Options::parse(args)?;

    let one = &at.get(args.at(1))?.unwrap_or_default()[..];
    let other = &at.get(args.at(2))?.unwrap_or_default()[..];
    // Time and memory grow with the product of the lengths, and the comparison never yields.
    if one.len().saturating_mul(other.len()) > WORK {
        return Err(Failure::Other(format!(
            "ERR the values are too long to compare: the product of their lengths must not exceed \
             {WORK}"
        )));
    }
    let cells = (one.len() + 1) * (other.len() + 1);
    at.charge(cells as u64 / 8, cells * size_of::<u32>())?;
    let common = Common::of(one, other);
    if options.only_length {
        reply.count(common.length());
    } else if options.indexes {
        write_indexes(&common, &options, reply);
    } else {
        // The matches are stored last to first, so reverse them.
        let parts = common.matches.iter().rev().map(|(place, _)| &one[place.clone()]);
        reply.bulk(&parts.collect::<Vec<_>>().concat());
    }
    Ok(())
}

fn write_indexes(common: &Common, options: &Options, reply: &mut Reply) {
    let shown: Vec<_> =
        common.matches.iter().filter(|(place, _)| place.len() >= options.least).collect();
    reply.map(2);
    reply.text("matches");
    reply.array(shown.len());
    for (place, other) in shown {
        reply.array(2 + usize::from(options.with_lengths));
        for range in [place, other] {
            reply.array(2);
            reply.count(range.start);
            // Redis reports the end of a range inclusively.
            reply.count(range.end - 1);
        }
        if options.with_lengths {
            reply.count(place.len());
        }
    }
    reply.text("len");
    reply.count(common.length());
}

/// Longest common subsequence of two strings.
struct Common {
    /// Pairs of equal parts, the last first.
    matches: Vec<(Range<usize>, Range<usize>)>,
}

impl Common {
    fn of(one: &[u8], other: &[u8]) -> Common {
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
                Some((place, with)) if place.start == i && with.start == j => {
                    place.start -= 1;
                    with.start -= 1;
                }
                _ => matches.push((i - 1..i, j - 1..j)),
            }
            i -= 1;
            j -= 1;
        }
        Common { matches }
    }

    fn length(&self) -> usize {
        self.matches.iter().map(|(place, _)| place.len()).sum()
    }
}
