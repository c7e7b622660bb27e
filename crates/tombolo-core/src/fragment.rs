//! The internal names of tables, as nodes exchange them. Below the node machine, each fragment is a
//! table of its own. So is each generation: the table that is created again after a drop (rule 14).
//! Fragment 0 of generation 0 has the same name as the table.

use crate::id::{TableId, mix};
use alloc::format;
use alloc::string::String;

/// Separator between a table name and a fragment number. User-chosen names have no control
/// characters, so they cannot collide with the name of a fragment.
const FRAGMENT: char = '\u{1}';

/// Separator between a table name and a generation number.
const GENERATION: char = '\u{2}';

/// Lowest generation of a table that the log of the strict tables creates. The generations of all
/// other tables are lower, so the two kinds never share an id (rule 17).
pub const FIRST_LOGGED: u32 = 1 << 31;

/// Longest name of a table, in bytes.
const LONGEST: usize = 255;

/// Returns true if `name` is a valid table name for users.
pub fn is_table_name(name: &str) -> bool {
    (1..=LONGEST).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// Returns true if `name` is a valid internal name of a table or fragment.
pub fn is_full_name(name: &str) -> bool {
    is_table_name(split_name(name).0)
}

/// The internal name of a fragment of the table that users call `base`.
pub fn full_name(base: &str, generation: u32, fragment: u16) -> String {
    let mut name = String::from(base);
    if generation > 0 {
        name += &format!("{GENERATION}{generation}");
    }
    if fragment > 0 {
        name += &format!("{FRAGMENT}{fragment}");
    }
    name
}

/// Splits an internal name into table name, generation and fragment: the inverse of [`full_name`].
pub fn split_name(name: &str) -> (&str, u32, u16) {
    let (rest, fragment) = match name.rsplit_once(FRAGMENT) {
        Some((rest, number)) => (rest, number.parse().unwrap_or(0)),
        None => (name, 0),
    };
    let (base, generation) = match rest.rsplit_once(GENERATION) {
        Some((base, number)) => (base, number.parse().unwrap_or(0)),
        None => (rest, 0),
    };
    // Accept only the canonical spelling of the numbers, so that each fragment has one name.
    if full_name(base, generation, fragment) == name {
        (base, generation, fragment)
    } else {
        (name, 0, 0)
    }
}

/// The fragment that holds `key` in a table with `of` fragments, the same on every node.
///
/// The result is independent of [`part_of`](crate::part_of). So the keys of one fragment spread
/// over all parts, like the keys of a whole table.
pub fn fragment_of(key: &[u8], of: u16) -> u16 {
    // The hash begins with the length, because the last word is padded with zeros.
    let hash = key.chunks(8).fold(key.len() as u64, |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash ^ u64::from_le_bytes(word))
    });
    // The upper half of the product lies in `0..of`. This is faster than a division, which matters
    // because every access computes the fragment.
    ((u128::from(hash) * u128::from(of)) >> 64) as u16
}

impl TableId {
    /// The id of a fragment of the table that users call `base`.
    pub fn of_fragment(base: &str, generation: u32, fragment: u16) -> TableId {
        TableId::of(&full_name(base, generation, fragment))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        for generation in [0, 1, u32::MAX] {
            for fragment in [0, 1, 9, 10, 63] {
                let name = full_name("carts", generation, fragment);
                assert_eq!(split_name(&name), ("carts", generation, fragment));
                assert!(is_full_name(&name));
            }
        }
        assert_eq!(TableId::of_fragment("carts", 0, 0), TableId::of("carts"));
        for odd in ["", "\u{1}", "\u{1}0", "\u{1}01", "\u{1}+1", "\u{2}0", "\u{1}1\u{2}1"] {
            let name = format!("carts{odd}");
            assert_eq!(split_name(&name), (&name[..], 0, 0));
            assert_eq!(is_full_name(&name), odd.is_empty());
        }
    }

    #[test]
    fn keys_are_spread_evenly_and_stay_where_they_are() {
        // Golden: another place for a key would be another protocol.
        let places: [u16; 4] =
            [b"".as_slice(), b"a", b"user:1", b"user:10001"].map(|key| fragment_of(key, 64));
        assert_eq!(places, [0, 44, 37, 12]);
        for of in [1, 3, 8] {
            let mut counts = [0u32; 8];
            for number in 0..8_000 {
                counts[usize::from(fragment_of(format!("key:{number}").as_bytes(), of))] += 1;
            }
            let even = 8_000 / u32::from(of);
            for (fragment, count) in counts.into_iter().enumerate() {
                let used = fragment < usize::from(of);
                assert!(if used { count.abs_diff(even) < even / 5 } else { count == 0 });
            }
        }
    }
}
