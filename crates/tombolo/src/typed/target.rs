//! The place at which the writes of a typed table are made.

use crate::clock::{millis, moment, now};
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, Acked};
use crate::table::RawTable;
use crate::table::fragments::LastWrites;
use std::time::{Duration, SystemTime};
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expiry, Order, Transaction};

/// The writes of one call. An `eventual` table takes each at once. Those of an `ordered` table go
/// to the leader as operations, which no other writer can make fail.
pub(super) struct Target<'t> {
    pub(super) raw: &'t RawTable,
    /// The operations for the leader. `None` in an `eventual` table.
    ordered: Option<Vec<AtomicOp>>,
    last: LastWrites,
    result: Option<AtomicResult>,
}

/// The string that the last operation replaced, if it asked for that.
pub(super) type Previous = Option<Box<[u8]>>;

type Done<T = ()> = Result<T, WriteError>;

/// Returns the expiry of a value that this node writes now. With `None` the table's TTL applies.
#[inline]
pub(super) fn by_own_clock(expiry: Expiry) -> Option<SystemTime> {
    match expiry {
        Expiry::Default => None,
        Expiry::In(ttl) => Some(moment(now().plus(millis(ttl)))),
        Expiry::At(at) => Some(at),
        Expiry::Keep | Expiry::KeepOr(_) => unreachable!("no write has such an option"),
    }
}

impl Target<'_> {
    #[inline]
    pub(super) fn new(raw: &RawTable) -> Target<'_> {
        let ordered = raw.is_ordered().then(Vec::new);
        Target { raw, ordered, last: LastWrites::default(), result: None }
    }

    #[inline]
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], expiry: Expiry) -> Done {
        if self.ordered.is_some() {
            let put = Edit::Put { value: value.into(), expiry };
            return self.execute(AtomicOp::new(key, put));
        }
        self.raw.put_record(key, value, by_own_clock(expiry)).map(|receipt| self.last.note(receipt))
    }

    pub(super) fn put_many(&mut self, all: &[(&[u8], &[u8])], expiry: Expiry) -> Done {
        if self.ordered.is_some() {
            return all.iter().try_for_each(|(key, value)| self.put(key, value, expiry));
        }
        self.raw.put_many(all, by_own_clock(expiry)).map(|writes| self.last = writes)
    }

    pub(super) fn delete(&mut self, key: &[u8]) -> Done {
        if self.ordered.is_some() {
            return self.execute(AtomicOp::new(key, Edit::Delete));
        }
        self.raw.remove(key).map(|receipt| self.last.extend(receipt))
    }

    /// Reads and changes a key in one step.
    pub(super) fn execute(&mut self, op: AtomicOp) -> Done {
        if let Some(ops) = &mut self.ordered {
            ops.push(op);
            return Ok(());
        }
        let run = |transaction: &mut Transaction<'_>| Done::Ok(transaction.apply(&op)?);
        let (receipt, result) = self.raw.transact_in(self.raw.part(&op.key), Order::Table, run)?;
        self.last.extend(receipt);
        self.result = Some(result);
        Ok(())
    }

    /// Makes a write to a bag, which is never `ordered`.
    pub(super) fn bag(&mut self, write: impl FnOnce(&RawTable) -> Done<LastWrites>) -> Done {
        write(self.raw).map(|writes| self.last.extend(writes.iter()))
    }

    /// Has the leader execute the operations, if there are any, and waits for acknowledgements.
    pub(super) async fn finish(
        self,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Previous), WriteError> {
        let (acked, result) = match self.ordered {
            None => (self.raw.all_acknowledged(&self.last, ack, timeout).await?, self.result),
            Some(ops) => {
                // Boxed, because this future is large and most tables never need it.
                let operate = self.raw.operate(&ops, Order::Table, ack, timeout);
                let (acked, mut results) = Box::pin(operate).await?;
                (acked, results.pop())
            }
        };
        let Some(AtomicResult::Done(previous)) = result else { return Ok((acked, None)) };
        Ok((acked, previous))
    }
}
