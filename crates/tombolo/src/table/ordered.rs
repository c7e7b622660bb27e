//! Reading tables in the order of their keys.

use crate::model::error::ReadError;
use crate::model::record::{RawRecord, record};
use crate::table::RawTable;
use std::ops::{Bound, ControlFlow};
use tombolo_core::{EntryRef, Kind};

impl RawTable {
    /// Calls `see` with the records from `from` to `to`, in the order of their keys' bytes, until
    /// `see` returns `Break`. It takes no lock. A record that exists during the whole call is shown
    /// exactly once.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
    pub fn range(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        see: impl FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.check_ordered()?;
        self.in_order(from, to, false, see);
        Ok(())
    }

    /// As [`RawTable::range`], in the reverse order: the greatest key first.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
    pub fn range_back(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        see: impl FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.check_ordered()?;
        self.in_order(from, to, true, see);
        Ok(())
    }

    /// Calls `look` with the record that has the lowest key.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
    pub fn first<R>(
        &self,
        look: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.one(Bound::Unbounded, Bound::Unbounded, false, look)
    }

    /// Calls `look` with the record that has the greatest key.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
    pub fn last<R>(
        &self,
        look: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.one(Bound::Unbounded, Bound::Unbounded, true, look)
    }

    /// Calls `look` with the record that has the lowest key above `key`. `key` itself need not
    /// exist.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
    pub fn next<R>(
        &self,
        key: &[u8],
        look: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.one(Bound::Excluded(key), Bound::Unbounded, false, look)
    }

    /// Calls `look` with the record that has the greatest key below `key`. `key` itself need not
    /// exist.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
    pub fn previous<R>(
        &self,
        key: &[u8],
        look: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.one(Bound::Unbounded, Bound::Excluded(key), true, look)
    }

    fn one<R>(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        back: bool,
        look: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        // The walk needs an `FnMut`, but `look` can be called only once.
        let mut look = Some(look);
        let mut found = None;
        let see = |key: &[u8], record: RawRecord<'_>| {
            found = look.take().map(|look| look(key, record));
            ControlFlow::Break(())
        };
        if back {
            self.range_back(from, to, see)?;
        } else {
            self.range(from, to, see)?;
        }
        Ok(found)
    }

    fn check_ordered(&self) -> Result<(), ReadError> {
        let kind = self.kind();
        if kind == Kind::OrderedSet { Ok(()) } else { Err(ReadError::NotSorted(kind)) }
    }

    /// Calls `see` with the records from `from` to `to` in the order of their keys, or in reverse
    /// with `back`. In a bag these are composite keys, which keep the objects of a key together. A
    /// table of kind `set` has no order, and shows nothing.
    pub(crate) fn in_order(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        back: bool,
        mut see: impl FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
    ) {
        let Some(ordered) = self.records().ordered() else { return };
        let offset = self.clock_offset();
        let see = |key: &[u8], entry: EntryRef<'_>| {
            record(&entry, offset).map_or(ControlFlow::Continue(()), |record| see(key, record))
        };
        if back {
            ordered.range_back(from, to, self.now(), see);
        } else {
            ordered.range(from, to, self.now(), see);
        }
    }
}
