//! Writing dumps.

use super::{
    format::{Item, VERSION, VERSION_WITH_EXPIRY, finish, form},
    strings::{write_length, write_string},
};

/// Encodes a value from its items. Returns `None` if there are none.
pub(crate) fn encode(items: &[Item<'_>]) -> Option<Vec<u8>> {
    let expiries = items.iter().filter_map(|item| match item {
        Item::Field(_, _, expires) => *expires,
        _ => None,
    });
    let first_expiry = expiries.min();
    let form = match items.first()? {
        Item::String(_) => form::STRING,
        Item::Element(_) => form::LIST,
        Item::Member(_) => form::SET,
        Item::Scored(..) => form::SORTED_SET,
        Item::Field(..) if first_expiry.is_some() => form::HASH_WITH_EXPIRY,
        Item::Field(..) => form::HASH,
    };
    let mut out = vec![form];
    out.extend(first_expiry.iter().flat_map(|first| first.to_le_bytes()));
    if form != form::STRING {
        write_length(&mut out, items.len() as u64);
    }
    for item in items {
        match *item {
            Item::String(bytes) | Item::Element(bytes) | Item::Member(bytes) => {
                write_string(&mut out, bytes)
            }
            Item::Scored(name, score) => {
                write_string(&mut out, name);
                out.extend(score.to_le_bytes());
            }
            Item::Field(name, value, expires) => {
                if let Some(first) = first_expiry {
                    // Expiries are stored relative to the first, plus one. 0 stands for none.
                    write_length(&mut out, expires.map_or(0, |at| at - first + 1));
                }
                write_string(&mut out, name);
                write_string(&mut out, value);
            }
        }
    }
    // Only hashes whose fields expire need the newer version, which older servers refuse.
    Some(finish(out, if first_expiry.is_some() { VERSION_WITH_EXPIRY } else { VERSION }))
}

/// Encodes the sources of libraries, as FUNCTION DUMP returns them.
pub fn encode_libraries<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for source in sources {
        out.push(form::LIBRARY);
        write_string(&mut out, source);
    }
    finish(out, VERSION)
}
