//! HyperLogLogs: estimates of the number of distinct elements, in strings of at most 12 KB.
//!
//! The hash of an element selects one of 16,384 registers. The register keeps the longest run of
//! zero bits that any of its hashes has had. Long runs are rare, so the registers reveal roughly
//! how many distinct elements there were.
//!
//! The strings have Redis's encodings, so they can be exchanged with Redis. The *sparse* encoding
//! lists runs of equal registers, and serves for few elements. The *dense* one has six bits for
//! each register, and takes over at about 1,700 elements. Redis caches the count in the header.
//! Tombolo never uses that cache, and marks it as invalid when it writes.

use std::cmp::Reverse;
use std::time::SystemTime;

use tombolo_data::{StringValue, Transaction};

use crate::{
    protocol::{Args, Failure, ReplyBuffer},
    spec::{
        ALL, Access, CommandResult, FAST, LEADER, MAY_REPLICATE, ONE, READ, Run::Data, Spec, WRITE,
        command,
    },
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("pfadd", -2, WRITE | FAST | LEADER, ONE, "key [element [element ...]]",
        "Adds elements to a HyperLogLog.", Data(pfadd)),
    command("pfcount", -2, READ | MAY_REPLICATE, ALL, "key [key ...]",
        "Estimates the number of distinct elements.", Data(pfcount)),
    command("pfmerge", -2, WRITE | LEADER, ALL, "destkey [sourcekey [sourcekey ...]]",
        "Adds the elements of other HyperLogLogs.", Data(pfmerge))
        .needs(Access::BOTH, Access::READ),
];

/// Number of registers. Each has six bits.
const REGISTERS: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 14;
const REGISTER_BITS: usize = 6;
/// Length of the header in bytes: `HYLL`, the encoding, three unused bytes, and eight bytes of a
/// cached count.
const HEADER: usize = 16;
/// Position of the cached count.
const COUNT: usize = 8;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

const INVALID: &str = "WRONGTYPE Key is not a valid HyperLogLog string value.";

/// Length of a dense string.
const DENSE_LENGTH: usize = HEADER + REGISTERS * REGISTER_BITS / 8;

/// Maximum length of a sparse string: Redis's default for `hll-sparse-max-bytes`.
const SPARSE_LENGTH: usize = 3_000;

/// Marks the cached count as not valid, in the last byte of the header.
const STALE: u8 = 0x80;

/// One of the counters of a HyperLogLog, as its index and its value. The value is the longest run
/// of trailing zero bits among the hashes that have selected this register, plus one.
type Register = (u16, u8);

/// The registers of a HyperLogLog that are not 0, by ascending index.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct Registers(Vec<Register>);

impl Registers {
    /// Reads the string of a HyperLogLog.
    fn parse(value: &[u8]) -> Option<Registers> {
        if let Some(dense) = as_dense(value) {
            let all = (0..REGISTERS as u16).map(|index| (index, read(dense, index)));
            return Some(Registers(all.filter(|(_, count)| *count > 0).collect()));
        }
        let is_sparse = value.starts_with(b"HYLL") && value.get(4) == Some(&SPARSE);
        Registers::parse_sparse(value.get(HEADER..).filter(|_| is_sparse)?)
    }

    /// Parses the sparse encoding. Returns `None` unless its runs cover each register exactly once.
    fn parse_sparse(mut codes: &[u8]) -> Option<Registers> {
        let mut registers = Vec::with_capacity(codes.len().min(REGISTERS));
        let mut next = 0;
        while let Some(first) = codes.split_off_first().filter(|_| next < REGISTERS as u16) {
            // The highest two bits tell three codes apart: up to 64 zeros, up to 16,384 zeros, and
            // up to four registers with one value.
            let length = 1 + match first >> 6 {
                0 => u16::from(first & 0x3f),
                1 => u16::from_be_bytes([first & 0x3f, *codes.split_off_first()?]),
                _ => u16::from(first & 3),
            };
            if first >> 7 == 1 {
                registers
                    .extend((next..next + length).map(|index| (index, (first >> 2 & 0x1f) + 1)));
            }
            next += length;
            if codes.is_empty() {
                return (next == REGISTERS as u16).then_some(Registers(registers));
            }
        }
        None
    }

    fn to_bytes(&self) -> Vec<u8> {
        self.to_sparse().unwrap_or_else(|| {
            let mut value = header(DENSE);
            value.resize(DENSE_LENGTH, 0);
            self.0.iter().for_each(|register| raise(&mut value[HEADER..], *register));
            value
        })
    }

    /// Returns the sparse encoding, or `None` if it would be too long, or a register exceeds 32.
    fn to_sparse(&self) -> Option<Vec<u8>> {
        let zeros = |value: &mut Vec<u8>, count: u16| match count {
            0 => {}
            1..=64 => value.push(count as u8 - 1),
            _ => value.extend((0x4000 | (count - 1)).to_be_bytes()),
        };
        let mut value = header(SPARSE);
        let mut next = 0;
        let runs = self.0.chunk_by(|one, other| (one.0 + 1, one.1) == *other);
        for run in runs.flat_map(|run| run.chunks(4)) {
            let (index, count) = run[0];
            if count > 32 || value.len() > SPARSE_LENGTH {
                return None;
            }
            zeros(&mut value, index - next);
            value.push(0x80 | (count - 1) << 2 | (run.len() as u8 - 1));
            next = index + run.len() as u16;
        }
        zeros(&mut value, REGISTERS as u16 - next);
        Some(value).filter(|value| value.len() <= SPARSE_LENGTH)
    }

    /// Raises each register to its value in `others`, if that is higher. Returns true if any
    /// register has changed.
    fn merge(&mut self, others: impl IntoIterator<Item = Register>) -> bool {
        let sum = |all: &[Register]| all.iter().map(|(_, count)| u32::from(*count)).sum::<u32>();
        let before = sum(&self.0);
        self.0.extend(others);
        self.0.sort_by_key(|(index, count)| (*index, Reverse(*count)));
        self.0.dedup_by_key(|(index, _)| *index);
        sum(&self.0) > before
    }

    /// Estimates the number of distinct elements, by the method of Otmar Ertl, "New cardinality
    /// estimation algorithms for HyperLogLog sketches", 2017.
    fn count(&self) -> u64 {
        let max = (64 - INDEX_BITS) as usize;
        let mut histogram = vec![0_u32; max + 2];
        // Clients can write strings whose registers have greater values than any element gives.
        histogram[0] = (REGISTERS - self.0.len()) as u32;
        self.0.iter().for_each(|(_, count)| histogram[usize::from(*count).min(max + 1)] += 1);
        let size = REGISTERS as f64;
        let mut z = size * tau((size - f64::from(histogram[max + 1])) / size);
        for count in histogram[1..=max].iter().rev() {
            z = 0.5 * (z + f64::from(*count));
        }
        z += size * sigma(f64::from(histogram[0]) / size);
        (0.5 / std::f64::consts::LN_2 * size * size / z).round() as u64
    }
}

/// Returns a header with this encoding, whose cached count is marked as invalid.
fn header(encoding: u8) -> Vec<u8> {
    [&b"HYLL"[..], &[encoding], &[0; HEADER - 6], &[STALE]].concat()
}

/// If the string has the dense encoding, with six bits for each register, returns its bytes after
/// the header.
fn as_dense(value: &[u8]) -> Option<&[u8]> {
    let is_dense = value.len() == DENSE_LENGTH && value.starts_with(b"HYLL") && value[4] == DENSE;
    is_dense.then(|| &value[HEADER..])
}

/// Returns the register that an element's hash selects, and the value that the hash gives it.
fn register_of(element: &[u8]) -> Register {
    let hash = murmur(element);
    // A sentinel bit above the hash bounds the count of trailing zeros.
    let count = ((hash >> INDEX_BITS) | 1 << (64 - INDEX_BITS)).trailing_zeros() as u8 + 1;
    ((hash as usize % REGISTERS) as u16, count)
}

/// Reads one of the dense registers.
fn read(dense: &[u8], index: u16) -> u8 {
    let bit = usize::from(index) * REGISTER_BITS;
    let next = dense.get(bit / 8 + 1).copied().unwrap_or(0);
    (u16::from_le_bytes([dense[bit / 8], next]) >> (bit % 8)) as u8 & 0x3f
}

/// Raises one of the dense registers to `count`, unless it is higher already.
fn raise(dense: &mut [u8], (index, count): Register) {
    let bit = usize::from(index) * REGISTER_BITS;
    let before = read(dense, index);
    let flipped = u16::from(before ^ before.max(count)) << (bit % 8);
    dense[bit / 8..].iter_mut().zip(flipped.to_le_bytes()).for_each(|(byte, bits)| *byte ^= bits);
}

fn sigma(mut x: f64) -> f64 {
    // This series of Ertl's estimator is summed until it converges. At 1, when all registers are
    // empty, it diverges.
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut y = 1.0;
    let mut z = x;
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if z == before {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    // This series is also summed until it converges. At 0 and 1 its value is 0.
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut y = 1.0;
    let mut z = 1.0 - x;
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x) * (1.0 - x) * y;
        if z == before {
            return z / 3.0;
        }
    }
}

/// MurmurHash64A by Austin Appleby, with the seed that Redis uses for HyperLogLogs.
fn murmur(text: &[u8]) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SEED: u64 = 0xadc8_3b19;
    let mix = |word: u64| {
        let word = word.wrapping_mul(FACTOR);
        (word ^ word >> 47).wrapping_mul(FACTOR)
    };
    let mut hash = SEED ^ (text.len() as u64).wrapping_mul(FACTOR);
    let (words, rest) = text.as_chunks::<8>();
    for word in words {
        hash = (hash ^ mix(u64::from_le_bytes(*word))).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let mut word = [0; 8];
        word[..rest.len()].copy_from_slice(rest);
        hash = (hash ^ u64::from_le_bytes(word)).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> 47).wrapping_mul(FACTOR);
    hash ^ hash >> 47
}

/// Returns the registers under a key with its expiry. `None` if there is no such key.
fn registers(
    txn: &mut Transaction<'_>,
    key: &[u8],
) -> Result<Option<(Registers, Option<SystemTime>)>, Failure> {
    let parse = |text: StringValue<'_>| {
        let parsed = Registers::parse(text.bytes()).ok_or_else(|| Failure::other(INVALID))?;
        Ok::<_, Failure>((parsed, text.expires()))
    };
    let found = txn.string(key, |text| text.map(parse).transpose())??;
    txn.charge(found.as_ref().map_or(0, |(registers, _)| registers.0.len() as u64), 0)?;
    Ok(found)
}

fn pfadd(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let key = args.at(1);
    let added: Vec<Register> = args.from(2).map(register_of).collect();
    let grows = |dense: &[u8]| added.iter().any(|(index, count)| read(dense, *index) < *count);
    let changed = match txn.string_part(key, |_| 0, |text| as_dense(text?.bytes()).map(grows))? {
        Some(false) => false,
        Some(true) => txn.update(
            key,
            |length| 0..length,
            |value| {
                value[HEADER - 1] |= STALE;
                added.iter().for_each(|register| raise(&mut value[HEADER..], *register));
                true
            },
        )?,
        None => {
            let found = registers(txn, key)?;
            // As in Redis, PFADD without an element creates the key.
            let is_new = found.is_none();
            let (mut registers, expires) = found.unwrap_or_default();
            let changed = registers.merge(added) || is_new;
            if changed {
                let mut value = registers.to_bytes();
                // Redis keeps the bytes of the invalid cached count. Do the same, so that both
                // produce identical strings.
                let count = COUNT..HEADER - 1;
                txn.string(key, |old| {
                    old.map(|old| value[count.clone()].copy_from_slice(&old.bytes()[count.clone()]))
                })?;
                txn.put(key, &value, expires)?;
            }
            changed
        }
    };
    if changed {
        txn.announce(b'$', "pfadd", key);
    }
    reply.integer(changed.into());
    Ok(())
}

/// Returns the union of the HyperLogLogs under several keys.
fn merged<'a>(
    txn: &mut Transaction<'_>,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<Registers, Failure> {
    let mut all = Registers::default();
    for key in keys {
        // A missing key is an empty set.
        if let Some((found, _)) = registers(txn, key)? {
            txn.charge(all.0.len() as u64, 0)?;
            all.merge(found.0);
        }
    }
    Ok(all)
}

fn pfcount(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let count = merged(txn, args.from(1))?.count();
    reply.integer(count as i64);
    Ok(())
}

fn pfmerge(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let expires = registers(txn, args.at(1))?.and_then(|(_, expires)| expires);
    let all = merged(txn, args.from(1))?;
    txn.put(args.at(1), &all.to_bytes(), expires)?;
    txn.announce(b'$', "pfadd", args.at(1));
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{DENSE_LENGTH, Registers, register_of};

    fn of(elements: u64) -> Registers {
        let mut registers = Registers::default();
        registers.merge((0..elements).map(|number| register_of(&number.to_le_bytes())));
        registers
    }

    #[test]
    fn counts_are_close() {
        assert_eq!([of(0).count(), of(10).count()], [0, 10]);
        assert!(of(100_000).count().abs_diff(100_000) < 3_000);
    }

    #[test]
    fn few_elements_take_few_bytes_and_both_encodings_keep_the_registers() {
        for (elements, max) in [(0, 18), (10, 50), (1_000, 2_100), (100_000, DENSE_LENGTH)] {
            let bytes = of(elements).to_bytes();
            assert!(bytes.len() <= max, "{elements}: {}", bytes.len());
            assert_eq!(Registers::parse(&bytes), Some(of(elements)));
        }
    }

    #[test]
    fn a_sparse_string_must_cover_each_register_once() {
        let bytes = of(10).to_bytes();
        assert_eq!(Registers::parse(&bytes[..bytes.len() - 2]), None);
        assert_eq!(Registers::parse(&[&bytes[..], &[0x80]].concat()), None);
    }
}
