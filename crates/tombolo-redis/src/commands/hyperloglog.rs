//! HyperLogLogs: estimates of the number of distinct elements, in strings of 12 KB.
//!
//! The strings use Redis's dense encoding, so they can be exchanged with Redis. Redis's sparse
//! encoding is read, but never written.

use std::time::SystemTime;

use tombolo_data::{Text, Transaction};

use crate::{
    protocol::{Args, Failure, Reply},
    spec::{
        ALL, Access, Done, FAST, LEADER, MAY_REPLICATE, ONE, READ, Run::Data, Spec, WRITE, row,
    },
};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("pfadd", -2, WRITE | FAST | LEADER, ONE, "key [element [element ...]]",
        "Adds elements to a HyperLogLog.", Data(pfadd)),
    row("pfcount", -2, READ | MAY_REPLICATE, ALL, "key [key ...]",
        "About the number of distinct elements.", Data(pfcount)),
    row("pfmerge", -2, WRITE | LEADER, ALL, "destkey [sourcekey [sourcekey ...]]",
        "Adds the elements of other HyperLogLogs.", Data(pfmerge))
        .needs(Access::BOTH, Access::READ),
];

/// Number of registers. Each has six bits.
const REGISTERS: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 14;
const REGISTER_BITS: usize = 6;
/// Magic bytes, encoding, three unused bytes, and eight bytes of a cached count.
const HEADER: usize = 16;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

const INVALID: &str = "WRONGTYPE Key is not a valid HyperLogLog string value.";

/// Registers of a HyperLogLog. Each holds the longest run of trailing zeros among its hashes, plus
/// one.
struct Registers(Vec<u8>);

impl Registers {
    fn new() -> Registers {
        Registers(vec![0; REGISTERS])
    }

    /// Reads the string of a HyperLogLog.
    fn parse(value: &[u8]) -> Option<Registers> {
        let body = value.strip_prefix(b"HYLL")?;
        let registers = value.get(HEADER..)?;
        match *body.first()? {
            DENSE if registers.len() == REGISTERS * REGISTER_BITS / 8 => {
                Some(Registers((0..REGISTERS).map(|index| read(registers, index)).collect()))
            }
            SPARSE => Registers::parse_sparse(registers),
            _ => None,
        }
    }

    /// Reads runs of equal registers: zeros in one byte or two, or values up to 32.
    fn parse_sparse(mut codes: &[u8]) -> Option<Registers> {
        let mut registers = Vec::with_capacity(REGISTERS);
        while let Some((first, rest)) = codes.split_first() {
            codes = rest;
            // The highest two bits tell three codes apart: up to 64 zeros, up to 16,384 zeros, and
            // up to four registers with one value.
            let (value, count) = match first >> 6 {
                0 => (0, usize::from(first & 0x3f) + 1),
                1 => {
                    let (second, rest) = codes.split_first()?;
                    codes = rest;
                    (0, (usize::from(first & 0x3f) << 8 | usize::from(*second)) + 1)
                }
                _ => ((first >> 2 & 0x1f) + 1, usize::from(first & 3) + 1),
            };
            registers.resize(registers.len() + count, value);
            if registers.len() > REGISTERS {
                return None;
            }
        }
        (registers.len() == REGISTERS).then_some(Registers(registers))
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut value = vec![0; HEADER + REGISTERS * REGISTER_BITS / 8];
        value[..4].copy_from_slice(b"HYLL");
        // The highest bit says that the cached count is not valid.
        value[HEADER - 1] = 0x80;
        let registers = &mut value[HEADER..];
        for (index, count) in self.0.iter().enumerate() {
            let bit = index * REGISTER_BITS;
            let word = u16::from(*count) << (bit % 8);
            registers[bit / 8] |= word as u8;
            // Touch the next byte only if bits spill over: no byte follows the last register.
            if word > 0xff {
                registers[bit / 8 + 1] |= (word >> 8) as u8;
            }
        }
        value
    }

    /// Adds an element. Returns true if that changed a register.
    fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur(element);
        let register = &mut self.0[hash as usize % REGISTERS];
        // A sentinel bit above the hash bounds the count of trailing zeros.
        let count = ((hash >> INDEX_BITS) | 1 << (64 - INDEX_BITS)).trailing_zeros() as u8 + 1;
        let grows = count > *register;
        *register = count.max(*register);
        grows
    }

    fn merge(&mut self, other: &Registers) {
        self.0.iter_mut().zip(&other.0).for_each(|(one, other)| *one = (*one).max(*other));
    }

    /// The estimate of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog
    /// sketches", 2017.
    fn count(&self) -> u64 {
        let most = (64 - INDEX_BITS) as usize;
        let mut histogram = vec![0_u32; most + 2];
        // Clients can write strings whose registers have greater values than any element gives.
        self.0.iter().for_each(|count| histogram[usize::from(*count).min(most + 1)] += 1);
        let size = REGISTERS as f64;
        let mut z = size * tau((size - f64::from(histogram[most + 1])) / size);
        for count in histogram[1..=most].iter().rev() {
            z = 0.5 * (z + f64::from(*count));
        }
        z += size * sigma(f64::from(histogram[0]) / size);
        (0.5 / std::f64::consts::LN_2 * size * size / z).round() as u64
    }
}

/// Reads the six-bit register at `index`.
fn read(registers: &[u8], index: usize) -> u8 {
    let bit = index * REGISTER_BITS;
    let next = registers.get(bit / 8 + 1).copied().unwrap_or(0);
    let word = u16::from(registers[bit / 8]) | u16::from(next) << 8;
    (word >> (bit % 8)) as u8 & 0x3f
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
    // This is MurmurHash64A with Redis's seed. With another hash, values from Redis could not be
    // merged.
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
    at: &mut Transaction<'_>,
    key: &[u8],
) -> Result<Option<(Registers, Option<SystemTime>)>, Failure> {
    at.charge(REGISTERS as u64 / 8, 0)?;
    let parse = |text: Text<'_>| {
        let parsed = Registers::parse(text.bytes()).ok_or_else(|| Failure::other(INVALID))?;
        Ok((parsed, text.expires()))
    };
    at.string(key, |text| text.map(parse).transpose())?
}

fn pfadd(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let found = registers(at, key)?;
    // As in Redis, PFADD without an element creates the key.
    let mut changed = found.is_none();
    let (mut registers, expires) = found.unwrap_or_else(|| (Registers::new(), None));
    for element in args.from(2) {
        changed |= registers.add(element);
    }
    if changed {
        at.put(key, &registers.to_bytes(), expires)?;
    }
    reply.integer(changed.into());
    Ok(())
}

/// Returns the union of the HyperLogLogs under several keys.
fn merged<'a>(
    at: &mut Transaction<'_>,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<Registers, Failure> {
    let mut all = Registers::new();
    for key in keys {
        // A missing key is an empty set.
        if let Some((found, _)) = registers(at, key)? {
            all.merge(&found);
        }
    }
    Ok(all)
}

fn pfcount(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let count = merged(at, args.from(1))?.count();
    reply.integer(count as i64);
    Ok(())
}

fn pfmerge(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let expires = registers(at, args.at(1))?.and_then(|(_, expires)| expires);
    let all = merged(at, args.from(1))?;
    at.put(args.at(1), &all.to_bytes(), expires)?;
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Registers;

    #[test]
    fn counts_are_close() {
        let mut registers = Registers::new();
        assert_eq!(registers.count(), 0);
        for number in 0..100_000_u64 {
            registers.add(&number.to_le_bytes());
            if number == 9 {
                assert_eq!(registers.count(), 10);
            }
        }
        let count = registers.count();
        assert!(count.abs_diff(100_000) < 3_000, "{count}");
        let copy = Registers::parse(&registers.to_bytes()).unwrap();
        assert_eq!((copy.0, registers.0.len()), (registers.0, 16_384));
    }
}
