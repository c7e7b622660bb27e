//! The records that a command works on. A command that is written against [`Records`] runs on a
//! table, and in transactions and scripts, by the same rules.

use std::time::SystemTime;

use tombolo::Kind;
use tombolo::raw::{
    AtomicResult, BatchError, Change, RawRecord, Renamed, Transaction, TransactionError,
    cluster_time,
};

use super::{
    super::{failure::Failure, parser::Args, reply::Reply, session::Session},
    CommandResult, Flow, atomic,
    atomic::AtomicOperation,
    bags,
};

/// Records of the selected table, or of a transaction on it.
pub(crate) trait Records {
    /// Returns the cluster time. Within a transaction the time is frozen.
    fn now(&self) -> SystemTime;

    /// Calls `look` with the record of a key.
    fn read<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<RawRecord<'_>>) -> R,
    ) -> Result<R, Failure>;

    /// True if the key exists, with any type.
    fn holds(&mut self, key: &[u8]) -> Result<bool, Failure>;

    /// Calls `see` with the value of a key, or in a bag with each object of the key.
    fn each_value(&mut self, key: &[u8], see: impl FnMut(&[u8])) -> Result<(), Failure>;

    fn put(&mut self, key: &[u8], value: &[u8], expires: Option<SystemTime>)
    -> Result<(), Failure>;

    /// Writes the pairs of keys and values from the second word on, so that readers see all of them
    /// together.
    fn put_pairs(&mut self, args: Args<'_>) -> Result<(), Failure>;

    /// Deletes a key. Returns true if it existed.
    fn delete(&mut self, key: &[u8]) -> Result<bool, Failure>;

    /// Reads a key and changes it in one step.
    fn decide<R>(
        &mut self,
        key: &[u8],
        choose: impl FnOnce(Option<RawRecord<'_>>) -> (Change, R),
    ) -> Result<R, Failure>;

    /// Moves a value to another key. Returns false if the destination exists and must not be
    /// replaced, and `None` if the source is missing.
    fn rename(&mut self, from: &[u8], to: &[u8], replace: bool) -> Result<Option<bool>, Failure>;

    /// Executes an atomic operation, and writes its reply.
    fn execute(&mut self, operation: AtomicOperation, reply: &mut Reply) -> CommandResult;

    /// Counts a key that was looked up by a read, for INFO.
    fn looked_up(&mut self, found: bool);

    fn kind(&self) -> Kind;
}

impl Records for Session {
    fn now(&self) -> SystemTime {
        cluster_time()
    }

    #[inline]
    fn read<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<RawRecord<'_>>) -> R,
    ) -> Result<R, Failure> {
        Ok(self.table.read(key, look))
    }

    fn holds(&mut self, key: &[u8]) -> Result<bool, Failure> {
        Ok(match self.kind {
            Kind::Bag => bags::count(self, key) > 0,
            _ => self.table.read(key, |found| found.is_some()),
        })
    }

    fn each_value(&mut self, key: &[u8], mut see: impl FnMut(&[u8])) -> Result<(), Failure> {
        match self.kind {
            Kind::Bag => self.table.for_objects(key, see),
            _ => self.table.read(key, |found| found.iter().for_each(|it| see(it.value))),
        }
        Ok(())
    }

    #[inline]
    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(), Failure> {
        let receipt = self.table.put(key, value, expires)?;
        self.wrote(receipt);
        Ok(())
    }

    fn put_pairs(&mut self, args: Args<'_>) -> Result<(), Failure> {
        let batch = self.table.batch();
        let batch = pairs(args).fold(batch, |batch, (key, value)| batch.put(key, value, None));
        match batch.write() {
            Ok(receipt) => self.wrote(receipt),
            Err(BatchError::Write(error)) => return Err(error.into()),
            // The batch is too large, or spans several fragments, which are written separately.
            // MSET then falls back to single writes.
            Err(_) => {
                for (key, value) in pairs(args) {
                    self.put(key, value, None)?;
                }
            }
        }
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<bool, Failure> {
        let receipt = self.table.delete(key)?;
        self.wrote(receipt);
        Ok(receipt.is_some())
    }

    fn decide<R>(
        &mut self,
        key: &[u8],
        choose: impl FnOnce(Option<RawRecord<'_>>) -> (Change, R),
    ) -> Result<R, Failure> {
        let (receipt, result) = self.table.decide(key, choose)?;
        self.wrote(receipt);
        Ok(result)
    }

    fn rename(&mut self, from: &[u8], to: &[u8], replace: bool) -> Result<Option<bool>, Failure> {
        Ok(match self.table.rename(from, to, replace)? {
            Renamed::Moved(receipt) => {
                self.wrote(receipt);
                Some(true)
            }
            Renamed::Taken => Some(false),
            Renamed::Missing => None,
        })
    }

    fn execute(&mut self, operation: AtomicOperation, reply: &mut Reply) -> CommandResult {
        atomic::run(self, operation, reply)
    }

    fn looked_up(&mut self, found: bool) {
        Session::looked_up(self, found);
    }

    fn kind(&self) -> Kind {
        self.kind
    }
}

impl Records for Transaction {
    fn now(&self) -> SystemTime {
        Transaction::now(self)
    }

    fn read<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<RawRecord<'_>>) -> R,
    ) -> Result<R, Failure> {
        Ok(Transaction::read(self, key, look)?)
    }

    fn holds(&mut self, key: &[u8]) -> Result<bool, Failure> {
        let has_members = self.collection(key)?.is_some_and(|it| it.members().is_some());
        Ok(has_members || Records::read(self, key, |found| found.is_some())?)
    }

    fn each_value(&mut self, key: &[u8], mut see: impl FnMut(&[u8])) -> Result<(), Failure> {
        Records::read(self, key, |found| found.iter().for_each(|it| see(it.value)))
    }

    fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(), Failure> {
        Ok(Transaction::put(self, key, value, expires)?)
    }

    fn put_pairs(&mut self, args: Args<'_>) -> Result<(), Failure> {
        pairs(args).try_for_each(|(key, value)| Records::put(self, key, value, None))
    }

    fn delete(&mut self, key: &[u8]) -> Result<bool, Failure> {
        Ok(Transaction::delete(self, key)?)
    }

    fn decide<R>(
        &mut self,
        key: &[u8],
        choose: impl FnOnce(Option<RawRecord<'_>>) -> (Change, R),
    ) -> Result<R, Failure> {
        // A transaction sees no other writes, so reading and writing may be two steps.
        let (held, (change, result)) =
            Transaction::read(self, key, |found| (found.is_some(), choose(found)))?;
        match (change, held) {
            (Change::Put { value, expires }, _) => Transaction::put(self, key, &value, expires)?,
            (Change::Expire { expires }, true) => self.set_expiry(key, expires)?,
            (Change::Delete, _) => drop(Transaction::delete(self, key)?),
            (Change::Keep | Change::Expire { .. }, _) => {}
        }
        Ok(result)
    }

    fn rename(&mut self, from: &[u8], to: &[u8], replace: bool) -> Result<Option<bool>, Failure> {
        let value = |found: Option<RawRecord<'_>>| found.map(|it| (it.value.to_vec(), it.expires));
        let Some((value, expires)) = Transaction::read(self, from, value)? else { return Ok(None) };
        if !replace && self.holds(to)? {
            return Ok(Some(false));
        }
        // Delete before writing, so that renaming a key to itself keeps the value.
        Transaction::delete(self, from)?;
        Transaction::put(self, to, &value, expires)?;
        Ok(Some(true))
    }

    fn execute(&mut self, operation: AtomicOperation, reply: &mut Reply) -> CommandResult {
        let AtomicOperation { op, answer } = operation;
        let outcome: AtomicResult = match Transaction::execute(self, &op) {
            Ok(outcome) => outcome,
            // A refusal fails only this command, with the same error as outside a transaction.
            Err(TransactionError::Refused(refused)) => {
                return Err(atomic::failure(refused.into(), answer));
            }
            Err(error) => return Err(error.into()),
        };
        atomic::render(&outcome, answer, reply);
        Ok(Flow::Next)
    }

    fn looked_up(&mut self, _: bool) {}

    fn kind(&self) -> Kind {
        // Bags have no transactions.
        Kind::Set
    }
}

/// The pairs of keys and values of MSET.
fn pairs<'a>(args: Args<'a>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    (1..args.len()).step_by(2).map(move |pair| (args.at(pair), args.at(pair + 1)))
}

impl From<TransactionError> for Failure {
    fn from(error: TransactionError) -> Failure {
        match error {
            TransactionError::Write(error) => error.into(),
            TransactionError::Refused(refused) => tombolo::AtomicError::from(refused).into(),
            error => Failure::Transaction(error),
        }
    }
}
