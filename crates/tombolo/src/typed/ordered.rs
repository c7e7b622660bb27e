//! Typed tables in the order of their keys.

use super::Table;
use super::walk::Range;
use crate::codec::{Codec, DecodeError};
use crate::model::error::ReadError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::{Bound, RangeBounds};

/// Range reads, for tables that are [sorted](crate::Definition::sorted) by key.
///
/// Keys sort as a derived `Ord` would sort them: numbers by value, strings and lists
/// lexicographically, `None` before `Some`, tuples and structs field by field, enums in the order
/// of their variants, and floats by `total_cmp`. `std::cmp::Reverse` has no effect, because serde
/// does not see it.
impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Iterates over the records whose keys lie in `bounds`, in order; [`rev`](Iterator::rev)
    /// begins with the greatest key. Finding the first record takes logarithmic time.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not [sorted](crate::Definition::sorted), or a bound cannot be
    /// encoded.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Definition, Node, Table};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let definition = Definition::new("moves").sorted();
    /// let moves: Table<(String, i32), String> = node.open(definition).await?;
    /// let key = |game: &str, number| (game.to_owned(), number);
    /// moves.insert(&key("b", 1), "d4").await?;
    /// moves.insert(&key("a", 2), "e5").await?;
    /// moves.insert(&key("a", -1), "start").await?;
    /// moves.insert(&key("a", 10), "0-0").await?;
    /// let of_a = moves.range(key("a", i32::MIN)..key("b", i32::MIN))?;
    /// let of_a = of_a.map(|record| record.map(|(_, text)| text)).collect::<Result<Vec<_>, _>>()?;
    /// assert_eq!(of_a, ["start", "e5", "0-0"]);
    ///
    /// let last_of_a = moves.range(..key("b", i32::MIN))?.next_back().transpose()?;
    /// assert_eq!(last_of_a, Some((key("a", 10), "0-0".to_owned())));
    /// # Ok(())
    /// # }
    /// ```
    pub fn range<B: RangeBounds<K>>(
        &self,
        bounds: B,
    ) -> Result<
        impl DoubleEndedIterator<Item = Result<(K, V), DecodeError>> + use<K, V, B>,
        ReadError,
    > {
        if !self.codec.is_ordered() {
            return Err(ReadError::NotSorted(self.raw.kind()));
        }
        let encode = |bound: Bound<&K>| match bound {
            Bound::Unbounded => Ok(Bound::Unbounded),
            Bound::Included(key) => self.codec.lookup_key::<K, _>(key).map(Bound::Included),
            Bound::Excluded(key) => self.codec.lookup_key::<K, _>(key).map(Bound::Excluded),
        };
        let from = encode(bounds.start_bound())?;
        let to = encode(bounds.end_bound())?;
        Ok(Range::new(self.source(Codec::pair), from, to))
    }
}
