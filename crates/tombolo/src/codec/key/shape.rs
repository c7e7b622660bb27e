//! The shape of a key: tokens that describe its bytes, so that tools need not know its type.
//!
//! The shape follows the bytes in reverse order. So it needs no length: a reader takes tokens from
//! the end of the key and values from its beginning, until the two meet.

/// Precedes a byte that the key has at this place: the number of a variant, or the byte before an
/// option or an item.
pub(super) const MARK: u8 = b'#';
/// `None`, or a type without content.
pub(super) const NULL: u8 = b'n';
/// Bytes that serde writes as such, not as a list.
pub(super) const BYTES: u8 = b'y';
/// Begins a sequence, a tuple, a map or an entry of a map.
pub(super) const LIST: u8 = b'[';
/// Begins a struct. Each field follows its name.
pub(super) const OBJECT: u8 = b'{';
/// Ends a list or a struct.
pub(super) const CLOSE: u8 = b'.';
/// Precedes the name and the content of a variant. A variant without content has only its name.
pub(super) const VARIANT: u8 = b':';
/// Begins the name of a field or a variant.
pub(super) const NAME: u8 = b'"';
/// Ends a name. UTF-8 never has this byte.
pub(super) const END_OF_NAME: u8 = 0xFF;

/// A type that one token describes.
pub(super) trait Scalar {
    const TOKEN: u8;
}

macro_rules! scalars {
    ($($scalar:ty: $token:literal),*) => {
        $(impl Scalar for $scalar {
            const TOKEN: u8 = $token;
        })*
    };
}

scalars! {
    u8: b'B', u16: b'H', u32: b'I', u64: b'Q', u128: b'W',
    i8: b'b', i16: b'h', i32: b'i', i64: b'q', i128: b'w',
    f32: b'f', f64: b'd', bool: b'?', char: b'c', String: b's'
}
