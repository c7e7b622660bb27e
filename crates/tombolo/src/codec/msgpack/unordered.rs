//! Hash sets and hash maps, whose order differs between two equal values.
//!
//! Keys and the objects of bags are identified by their bytes, so equal values need equal bytes.

/// Paths of the containers whose order of iteration is arbitrary.
const UNORDERED: [&str; 2] = ["&std::collections::hash::", "&hashbrown::"];

/// Returns true if `I` is a reference to a hash set or a hash map.
#[inline]
pub(crate) fn is_unordered<I>() -> bool {
    // Serde passes such a container to `collect_seq` or `collect_map` like any other, and only the
    // name of its type tells it apart. The compiler reduces this to a constant.
    let name = std::any::type_name::<I>();
    name.starts_with(UNORDERED[0]) || name.starts_with(UNORDERED[1])
}
