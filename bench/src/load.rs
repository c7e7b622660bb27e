//! The keys and values of all loads.

/// Length of a key in bytes.
pub const KEY_BYTES: usize = 16;
/// Length of a value in bytes.
pub const VALUE_BYTES: usize = 100;
/// Number of keys.
pub const KEYS: u64 = 1_000_000;

/// A key of 16 bytes.
pub type Key = [u8; KEY_BYTES];
/// A value of 100 bytes.
pub type Value = [u8; VALUE_BYTES];

/// Returns the key with the given number. Each number has another key, and consecutive ones share
/// no prefix.
pub fn key(number: u64) -> Key {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(&mix(number).to_le_bytes());
    // The constant only makes the second half of a key differ from the first.
    key[8..].copy_from_slice(&mix(number ^ 0x5bd1_e995).to_le_bytes());
    key
}

/// Returns the value with the given number. Each number has another value.
pub fn value(number: u64) -> Value {
    let mut value = [b'v'; VALUE_BYTES];
    value[..8].copy_from_slice(&number.to_le_bytes());
    value
}

/// A record as text of the same lengths, for typed tables.
#[derive(Clone, Debug)]
pub struct Record {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
}

impl Record {
    /// Creates a record from the number of its key and the number of its value.
    pub fn new(number: u64, content: u64) -> Record {
        let mut record = Record { key: String::new(), value: String::new() };
        record.set(number, content);
        record
    }

    /// Changes the record without allocating memory.
    pub fn set(&mut self, number: u64, content: u64) {
        self.key.clear();
        push_hex(&mut self.key, mix(number));
        self.value.clear();
        push_hex(&mut self.value, content);
        self.value.push_str(PADDING);
    }
}

// 84 characters: with the 16 digits of its number, a value has 100.
const PADDING: &str =
    "------------------------------------------------------------------------------------";

fn push_hex(text: &mut String, number: u64) {
    let digit =
        |position: usize| b"0123456789abcdef"[(number >> (60 - 4 * position)) as usize & 15];
    let digits: [u8; 16] = std::array::from_fn(digit);
    text.push_str(std::str::from_utf8(&digits).expect("digits are ASCII"));
}

/// A generator of pseudo-random numbers. A seed always gives the same sequence.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. Each seed gives another sequence.
    pub fn new(seed: u64) -> Rng {
        Rng(mix(seed))
    }

    /// Returns the next number below `limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        // The high half of the product is evenly distributed, and needs no division.
        ((u128::from(mix(self.0)) * u128::from(limit)) >> 64) as u64
    }
}

/// The finalizer of SplitMix64: a bijection without visible patterns.
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn records_have_the_lengths_of_keys_and_values() {
        let mut record = Record::new(1, 2);
        let first = record.clone();
        record.set(2, 3);
        assert_ne!((&first.key, &first.value), (&record.key, &record.value));
        assert_eq!((record.key.len(), record.value.len()), (KEY_BYTES, VALUE_BYTES));
    }

    #[test]
    fn keys_differ_and_random_numbers_cover_their_range() {
        assert_eq!((0..10_000).map(key).collect::<BTreeSet<Key>>().len(), 10_000);
        let mut rng = Rng::new(1);
        let drawn: BTreeSet<u64> = (0..1_000).map(|_| rng.below(10)).collect();
        assert_eq!(drawn, (0..10).collect());
    }
}
