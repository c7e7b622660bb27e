//! A key of a database, as the handles of the types use it.

use crate::database::error::DatabaseError;
use crate::model::receipt::Ack;
use crate::table::RawTable;
use std::str::FromStr;
use std::time::Duration;
use tombolo_data::{AtomicOp, AtomicResult, CollectionType, Edit, Members, TransactionError};

/// A key of a database, with the options of its writes.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) raw: RawTable,
    pub(super) key: Vec<u8>,
    pub(super) ack: Ack,
    pub(super) timeout: Duration,
}

impl Place {
    /// Returns the members that readers see now.
    pub(super) fn members(&self, of: CollectionType) -> Result<Members, DatabaseError> {
        Ok(self.raw.look(|at| at.members(&self.key, of))?)
    }

    /// Makes a change, waits for its acknowledgements, and returns its result.
    pub(super) async fn edit(&self, edit: Edit) -> Result<Option<Box<[u8]>>, DatabaseError> {
        let op = AtomicOp::new(self.key.clone(), edit);
        match self.raw.write(&[op], self.ack, self.timeout).await?.1.pop() {
            Some(AtomicResult::Done(result)) => Ok(result),
            _ => Ok(None),
        }
    }

    /// Makes a change whose result is a number.
    pub(super) async fn number<N: FromStr>(&self, edit: Edit) -> Result<N, DatabaseError> {
        parse(&self.edit(edit).await?.unwrap_or_default())
    }

    /// Makes a change whose result is 1 or 0.
    pub(super) async fn flag(&self, edit: Edit) -> Result<bool, DatabaseError> {
        Ok(self.number::<u8>(edit).await? == 1)
    }
}

pub(super) fn parse<N: FromStr>(digits: &[u8]) -> Result<N, DatabaseError> {
    let number = str::from_utf8(digits).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| TransactionError::NotAnInteger.into())
}
