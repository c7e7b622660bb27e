use super::{DatabaseError, Place};
use crate::shared::transaction::TransactionError;
use std::collections::BTreeMap;
use tombolo_core::{INTEGER, Refused};
use tombolo_data::Member;
use tombolo_data::encoding::{CollectionType::Hash, PartKey, Total};

/// A map from names to values. Redis clients see it as a hash.
///
/// If a name is written concurrently, the later value wins. A name that is written again survives a
/// concurrent removal. Increments of a value add up.
#[derive(Clone, Debug)]
pub struct Map {
    pub(super) place: Place,
}

impl Map {
    /// Returns the value under `name`.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn get(&self, name: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, DatabaseError> {
        let name = name.as_ref();
        self.place.read(|at, members| at.member(members, name).map(|it| it.value().to_vec()))
    }

    /// Returns all names with their values.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn entries(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, DatabaseError> {
        self.place.read(|at, members| {
            let shown = members.iter().filter(|member| at.shows(member));
            shown.map(|member| (member.name().to_vec(), member.value().to_vec())).collect()
        })
    }

    /// Writes a value.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn insert(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), DatabaseError> {
        let part = self.part(name.as_ref());
        self.place.add(|at, members| at.put_member(members, part, value.as_ref(), None)).await
    }

    /// Adds to the integer under `name`, which is 0 if there is none. Returns the sum as this node
    /// knows it.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn add(&self, name: impl AsRef<[u8]>, by: i64) -> Result<i64, DatabaseError> {
        let name = name.as_ref();
        let add = self.place.add(|at, members| {
            let before = at.member(members, name).map(Member::value);
            let before =
                before.map_or(Some(0), |text| std::str::from_utf8(text).ok()?.parse().ok());
            let before: i64 = before.ok_or(Refused::NotANumber(INTEGER))?;
            let sum = before.checked_add(by).ok_or(Refused::OutOfRange)?;
            // The increment is written, and not the sum, so that concurrent ones add up.
            let by = Total { whole: by.into(), part: 0.0 };
            at.add_to_member(members, self.part(name), by)?;
            Ok::<_, TransactionError>(sum)
        });
        add.await
    }

    /// Removes a name. Returns true if it was there.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn remove(&self, name: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        let part = self.part(name.as_ref());
        self.place.write(|at, members| at.remove_member(members, part)).await
    }

    fn part<'a>(&'a self, name: &'a [u8]) -> PartKey<'a> {
        PartKey::member(Hash, &self.place.key, name)
    }
}
