//! Prefixes of keys in ordered tables.

use super::Table;
use super::walk::Range;
use crate::codec::{Codec, DecodeError, EncodesAs};
use crate::model::error::ReadError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::Bound;
use tombolo_data::encoding::composite;

/// Says that a key type can be searched by a prefix of type `P`, in [`Table::prefix`].
///
/// The prefix of a `String` is a `str`. The prefix of a tuple is a tuple of references to its first
/// fields. For example, `(&str,)` is a prefix of `(String, u32)`.
pub trait BeginsWith<P: ?Sized> {
    /// The number of bytes at the end of an encoded prefix that only mark its end. They are left
    /// out when the prefix is compared with a key.
    const END: usize = 0;
}

impl BeginsWith<str> for String {
    const END: usize = composite::END_LEN;
}

macro_rules! tuples {
    ($(($($first:ident $prefix:ident),+; $($rest:ident),+))*) => {
        $(impl<$($first, $prefix: ?Sized,)+ $($rest),+> BeginsWith<($(&$prefix,)+)>
            for ($($first,)+ $($rest),+,)
        where
            $($first: EncodesAs<$prefix>),+
        {
        })*
    };
}

tuples! {
    (A P; B)
    (A P; B, C)
    (A P, B Q; C)
    (A P; B, C, D)
    (A P, B Q; C, D)
    (A P, B Q, C R; D)
}

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Iterates over the records of a sorted table whose keys begin with `prefix`, in order.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not [sorted](crate::Definition::sorted), or the prefix cannot
    /// be encoded.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Definition, Node, Table};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let definition = Definition::new("rooms").sorted();
    /// let rooms: Table<(String, u32), String> = node.open(definition).await?;
    /// rooms.insert(&("lobby".to_owned(), 1), "ada").await?;
    /// rooms.insert(&("lobby".to_owned(), 2), "grace").await?;
    /// rooms.insert(&("lobby 2".to_owned(), 1), "edsger").await?;
    /// assert_eq!(rooms.prefix(&("lobby",))?.count(), 2);
    ///
    /// let definition = Definition::new("flags").sorted();
    /// let flags: Table<String, bool> = node.open(definition).await?;
    /// flags.insert("shop/new", &true).await?;
    /// assert_eq!(flags.prefix("shop/")?.count(), 1);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "scan_prefix")]
    pub fn prefix<P>(
        &self,
        prefix: &P,
    ) -> Result<
        impl DoubleEndedIterator<Item = Result<(K, V), DecodeError>> + use<K, V, P>,
        ReadError,
    >
    where
        K: BeginsWith<P>,
        P: Serialize + ?Sized,
    {
        let from = self.encode_prefix(prefix)?;
        let to = composite::upper(&from);
        Ok(Range::new(self.source(Codec::pair), Bound::Included(from), to))
    }

    /// Returns the byte prefix shared by exactly those encoded keys that begin with `prefix`.
    pub(crate) fn encode_prefix<P>(&self, prefix: &P) -> Result<Vec<u8>, ReadError>
    where
        K: BeginsWith<P>,
        P: Serialize + ?Sized,
    {
        if !self.codec.is_ordered() {
            return Err(ReadError::NotSorted(self.raw.kind()));
        }
        let mut bytes = self.codec.part_of_key(prefix)?;
        // Strip the terminator of an encoded string, so that the prefix also matches longer
        // strings.
        bytes.truncate(bytes.len() - if self.raw.is_typed() { K::END } else { 0 });
        Ok(bytes)
    }
}
