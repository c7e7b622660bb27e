use super::error::DatabaseError;
use super::place::{Place, parse};
use tombolo_data::{Edit, Expiry};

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
        let digits = self.place.raw.look(|at| at.get(&self.place.key))?;
        digits.map_or(Ok(0), |digits| parse(&digits))
    }

    /// Adds to the number, and returns the result. In an `eventual` database increments of other
    /// nodes may still be in flight, so two callers may get the same number.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn add(&self, by: i64) -> Result<i64, DatabaseError> {
        self.place.number(Edit::Add(by)).await
    }

    /// Sets the number. Increments that this node has not seen yet are added to it.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn set(&self, number: i64) -> Result<(), DatabaseError> {
        let value = number.to_string().into_bytes().into();
        self.place.edit(Edit::Put { value, expiry: Expiry::Default }).await.map(drop)
    }
}
