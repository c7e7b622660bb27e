//! The numbers by which leases name their users, and the test whether such a user was deleted.
//!
//! A lease stores a 64-bit number for its user. If that number came from the name alone, then after
//! `ACL DELUSER chat` and `ACL SETUSER chat` the new user would own the leases of the old one. So
//! the number has two parts: 48 bits of a hash of the name, and 16 bits of the user's id, which
//! counts the creations of that name. The default user cannot be deleted, and has the number 0.
//!
//! A node revokes a lease only if it has proof that the user was deleted. It is not enough that the
//! node does not know the user. Users and leases are in different tables, so node B may receive the
//! lease of a new user before it receives the user. The proof is the user's record in the table of
//! users: either the record says `deleted`, or it has a later id than the lease.

use std::collections::BTreeMap;

use tombolo_redis::Manners;

use super::file::DEFAULT_USER;

/// The bits of a user's number that contain the id.
const ID_BITS: u64 = 0xffff;

/// Returns the number of the user with this name and id. It is the same on every node.
pub(crate) fn user_number(name: &str, id: u64) -> u64 {
    if name == DEFAULT_USER { 0 } else { (Manners::number_of(name) & !ID_BITS) | (id & ID_BITS) }
}

/// The users that are known to have been deleted.
#[derive(Default)]
pub(crate) struct DeletedUsers {
    /// The id of the latest deleted user of each name, by the name's part of the number.
    latest_ids: BTreeMap<u64, u16>,
}

impl DeletedUsers {
    /// Notes that the user `name` with this id, and all earlier users of that name, were deleted.
    pub(super) fn insert(&mut self, name: &str, id: u64) {
        if name != DEFAULT_USER {
            self.latest_ids.insert(user_number(name, 0), id as u16);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.latest_ids.is_empty()
    }

    /// Returns true if the user with this [number](user_number) was deleted.
    pub(crate) fn contains(&self, number: u64) -> bool {
        // Ids wrap around, so they are compared as serial numbers (RFC 1982).
        let covers = |latest: &u16| latest.wrapping_sub(number as u16) < 1 << 15;
        self.latest_ids.get(&(number & !ID_BITS)).is_some_and(covers)
    }
}

#[cfg(test)]
mod tests {
    use super::{DeletedUsers, user_number};

    #[test]
    fn a_deletion_covers_the_earlier_users_of_its_name_and_no_others() {
        for id in [1, 7, 65_535, 65_536, 65_537] {
            let mut deleted = DeletedUsers::default();
            deleted.insert("chat", id);
            let found = [id - 1, id, id + 1].map(|id| deleted.contains(user_number("chat", id)));
            assert_eq!(found, [true, true, false], "{id}");
            assert!(!deleted.contains(user_number("shop", id)));
            assert!(!deleted.contains(user_number("default", id)));
        }
    }
}
