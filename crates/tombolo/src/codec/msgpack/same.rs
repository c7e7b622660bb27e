//! Comparison of values whose maps may be in different orders.

use super::read::{Item, Reader};

/// Returns true if two encoded values differ at most in the order of the entries of their maps.
pub(crate) fn is_same(one: &[u8], other: &[u8]) -> bool {
    // Compare the lengths first, because sorting allocates and does not change the length.
    one == other || one.len() == other.len() && sorted(one) == sorted(other)
}

/// Returns the bytes of a value with the entries of all maps in the order of their keys.
pub(crate) fn sorted(value: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(value.len());
    append_sorted(&mut Reader { rest: value }, &mut out)?;
    Some(out)
}

// The depth of the recursion is limited, because only values that were decoded or encoded here
// come to this function.
fn append_sorted(reader: &mut Reader<'_>, out: &mut Vec<u8>) -> Option<()> {
    let begin = reader.rest;
    let item = reader.item()?;
    out.extend_from_slice(&begin[..begin.len() - reader.rest.len()]);
    match item {
        Item::Array(count) => (0..count).try_for_each(|_| append_sorted(reader, out)),
        Item::Map(count) => {
            // Maps that were built in another order have the same content, and must give the same
            // bytes.
            let mut entries = Vec::new();
            for _ in 0..count {
                let mut key = Vec::new();
                let mut value = Vec::new();
                append_sorted(reader, &mut key)?;
                append_sorted(reader, &mut value)?;
                entries.push((key, value));
            }
            // A stable sort, because a map may repeat a key.
            entries.sort_by(|one, other| one.0.cmp(&other.0));
            out.extend(entries.into_iter().flat_map(|(key, value)| [key, value]).flatten());
            Some(())
        }
        _ => Some(()),
    }
}
