//! The place at which the writes of a typed table are made.

use crate::model::error::WriteError;
use crate::table::RawTable;
use crate::table::fragments::LastWrites;
use std::time::SystemTime;
use tombolo_data::{Order, Transaction, TransactionError};

/// The place at which the writes of a typed table are made.
pub(super) enum Target<'t, 'a> {
    /// An `eventual` table, which is written at once, and the receipts so far.
    Here(&'t RawTable, &'t mut LastWrites),
    /// A transaction of an `ordered` table, which the leader commits.
    Ordered(&'t mut Transaction<'a>),
}

type Done<T = ()> = Result<T, WriteError>;

impl Target<'_, '_> {
    #[inline]
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], expires: Option<SystemTime>) -> Done {
        match self {
            Target::Here(raw, last) => last.note(raw.put(key, value, expires)?),
            Target::Ordered(transaction) => transaction.put(key, value, expires)?,
        }
        Ok(())
    }

    pub(super) fn put_many(&mut self, all: &[(&[u8], &[u8])], expires: Option<SystemTime>) -> Done {
        match self {
            Target::Here(raw, last) => raw.put_many(all, expires).map(|writes| **last = writes),
            _ => all.iter().try_for_each(|(key, value)| self.put(key, value, expires)),
        }
    }

    pub(super) fn delete(&mut self, key: &[u8]) -> Done {
        match self {
            Target::Here(raw, last) => last.extend(raw.delete(key)?),
            Target::Ordered(transaction) => drop(transaction.delete(key)?),
        }
        Ok(())
    }

    /// Reads and changes `key` in one step.
    pub(super) fn transact<R>(
        &mut self,
        key: &[u8],
        run: impl Fn(&mut Transaction<'_>) -> Result<R, TransactionError>,
    ) -> Done<R> {
        match self {
            Target::Here(raw, last) => {
                let run = |transaction: &mut Transaction<'_>| Done::Ok(run(transaction)?);
                let (receipt, result) = raw.transact(key, Order::Table, run)?;
                last.extend(receipt);
                Ok(result)
            }
            Target::Ordered(transaction) => Ok(run(transaction)?),
        }
    }

    /// Makes a write to a bag, which is never `ordered`.
    pub(super) fn bag(&mut self, write: impl FnOnce(&RawTable) -> Done<LastWrites>) -> Done {
        let Target::Here(raw, last) = self else { unreachable!("a bag is never ordered") };
        last.extend(write(raw)?.iter());
        Ok(())
    }
}
