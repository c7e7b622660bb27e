//! The collections that Redis, with its default settings, keeps in a small encoding. Programs rely
//! on the order of their members.

use tombolo_data::{CollectionType, Members};

use crate::protocol::parse_i64;

/// Maximum number of members of an intset.
pub(super) const MAX_INTSET_LEN: usize = 512;

/// Maximum number of members of a set or a sorted set in a listpack.
pub(super) const MAX_LISTPACK_LEN: usize = 128;

/// Maximum number of fields of a hash in a listpack.
const MAX_HASH_LISTPACK_LEN: usize = 512;

/// Returns true if Redis would keep a hash, a set or a sorted set as a listpack.
pub(super) fn is_listpack(members: &Members) -> bool {
    let max =
        if members.of() == CollectionType::Hash { MAX_HASH_LISTPACK_LEN } else { MAX_LISTPACK_LEN };
    members.ranks() <= max && members.iter().all(|it| it.name().len().max(it.value().len()) <= 64)
}

/// Returns true if Redis would keep a collection as an intset.
pub(super) fn is_intset(members: &Members) -> bool {
    members.of() == CollectionType::Set
        && members.ranks() <= MAX_INTSET_LEN
        && members.iter().all(|it| parse_i64(it.name()).is_some())
}
