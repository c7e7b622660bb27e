//! MessagePack with the names of fields: the format of typed values, and of the keys of sets.
//!
//! Any type that can be written as JSON can be read again from these bytes, and fields may be
//! added, removed and reordered. Some things differ from the crate `rmp-serde`, so that such types
//! are read as they were written:
//!
//! - `Some(None)` and `Some(())` differ from `None`. Nil inside `n` layers of `Some` is an
//!   extension of type `SOME` with the byte `n`.
//! - Integers that need more than 64 bits are decimal text.
//! - Types that have a text and a binary form use the text. Otherwise serde could not read them
//!   inside of tagged, untagged and flattened types.
//!
//! In addition, lists of `u8` are stored as bytes, which halves their size. The items of hash
//! sets and hash maps are sorted, so that equal ones have equal bytes.
//!
//! `docs/internals/decisions/own-messagepack-serializer.md` explains why `rmp-serde` cannot replace
//! this module.

mod byte;
mod de;
pub mod json;
pub mod read;
pub(crate) mod ser;

use rmp::Marker;
use serde::Serialize;
use serde::de::Error as _;
use serde::de::value::Error;

/// Extension type of nil inside of `Some`. Applications may use the types from 0 to 127.
const SOME: i8 = b'S' as i8;

/// First bytes of nil inside of `Some`. The number of levels follows as one byte.
const SOME_NIL: [u8; 2] = [Marker::FixExt1.to_u8(), SOME as u8];

/// Maximum nesting depth of containers, variants and options. The limit keeps a value from another
/// program from overflowing the stack.
pub const MAX_DEPTH: usize = 128;

fn too_deep() -> Error {
    Error::custom(format_args!("it is nested more than {MAX_DEPTH} levels deep"))
}

/// Appends the bytes of a value to `out`.
pub fn encode<T>(out: Vec<u8>, value: &T) -> Result<Vec<u8>, Error>
where
    T: Serialize + ?Sized,
{
    let mut writer = ser::MsgpackWriter::new(out);
    value.serialize(&mut writer)?;
    Ok(writer.out)
}

/// Decodes a value that takes up all of `bytes`.
pub fn decode<'b, T: serde::Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, Error> {
    let mut decoder = de::Decoder::new(bytes);
    let value = T::deserialize(&mut decoder)?;
    match decoder.left() {
        0 => Ok(value),
        left => Err(Error::custom(format_args!("{left} bytes are left over"))),
    }
}
