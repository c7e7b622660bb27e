use super::{DatabaseError, Place};
use crate::model::atomic::Edit;
use crate::model::atomic::{AtomicOp, AtomicResult};
use tombolo_core::{Expect, INTEGER, Refused};

/// A number whose increments add up, whichever nodes make them, and also across a split. Redis
/// clients see it as the string that `INCR` uses.
#[derive(Clone, Debug)]
pub struct Counter {
    pub(super) place: Place,
}

impl Counter {
    /// Returns the number as this node knows it: 0 if nobody has added anything.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`], and [`DatabaseError::Refused`] if the text is not a number.
    pub fn get(&self) -> Result<i64, DatabaseError> {
        // This read only checks the type. The number is the last value set plus all increments.
        self.place.read(|_, _| ())?;
        match self.place.database.raw.get(&self.place.key) {
            None => Ok(0),
            Some(value) => parse(&value),
        }
    }

    /// Adds to the number, and returns the result as this node knows it. Increments of other nodes
    /// may still be in flight. For numbers that are unique across nodes, use
    /// [`RawTable::execute`](crate::raw::RawTable::execute).
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn add(&self, by: i64) -> Result<i64, DatabaseError> {
        let op = AtomicOp {
            key: self.place.key.clone(),
            expect: Expect::Anything,
            edit: Edit::Add(by),
            tell_previous: false,
        };
        match self.place.write(|at, _| at.execute(&op)).await? {
            AtomicResult::Done(Some(sum)) => parse(&sum),
            // Unreachable: the operation has no condition, and always returns the sum.
            _ => Err(Refused::NotANumber(INTEGER).into()),
        }
    }

    /// Sets the number. Increments that this node has not seen yet are added to it.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn set(&self, number: i64) -> Result<(), DatabaseError> {
        let text = number.to_string();
        self.place.write(|at, _| at.put(&self.place.key, text.as_bytes(), None)).await
    }
}

fn parse(text: &[u8]) -> Result<i64, DatabaseError> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| Refused::NotANumber(INTEGER).into())
}
