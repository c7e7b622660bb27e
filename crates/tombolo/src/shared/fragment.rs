//! The fragments of a table as one set of records, for transactions, which know no fragments.

use crate::callback::policy::has_function;
use std::cell::Cell;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use tombolo_core::Incarnation;
use tombolo_core::{Declaration, Entry, EntryRef, Millis, fragment_of};
use tombolo_data::Objects;
use tombolo_data::{Collection, Due, Records, Rules, Sampled, TransactionError, Usage};
use tombolo_store::Reader;

/// Number of bits in a scan's cursor that hold the position in a fragment. The bits above them hold
/// the number of the fragment.
pub(crate) const POSITION_BITS: u32 = 53;

/// Some fragments of a table. It notes if a transaction needs one of the others.
pub(crate) struct Fragments<'a> {
    readers: &'a [Reader],
    /// The number of the first of `readers`.
    first: u16,
    /// Number of fragments over which the keys are spread.
    of: u16,
    has_strayed: Cell<bool>,
}

impl<'a> Fragments<'a> {
    /// The fragment `number` of `of`.
    #[inline]
    pub(crate) fn one(reader: &'a Reader, number: u16, of: u16) -> Fragments<'a> {
        let readers = std::slice::from_ref(reader);
        Fragments { readers, first: number, of, has_strayed: Cell::new(false) }
    }

    /// All fragments of a table.
    pub(crate) fn all(readers: &'a [Reader]) -> Fragments<'a> {
        Fragments { readers, first: 0, of: readers.len() as u16, has_strayed: Cell::new(false) }
    }

    /// The records of these fragments.
    #[inline]
    pub(crate) fn records(&self) -> &dyn Records {
        if self.of > 1 { self } else { &self.readers[0] }
    }

    /// Returns true if a key of another fragment was used, or all keys were asked for.
    #[inline]
    pub(crate) fn has_strayed(&self) -> bool {
        self.has_strayed.get()
    }

    fn of_key(&self, key: &[u8]) -> Option<&Reader> {
        let number = fragment_of(key, self.of).checked_sub(self.first);
        let found = number.and_then(|number| self.readers.get(usize::from(number)));
        self.has_strayed.set(self.has_strayed() || found.is_none());
        found
    }

    fn whole(&self) -> &[Reader] {
        self.has_strayed.set(self.has_strayed() || self.readers.len() < usize::from(self.of));
        self.readers
    }
}

// A table with fragments has no collections. Eviction concerns the fragment that is written to.
impl Records for Fragments<'_> {
    fn read(&self, key: &[u8], now: Millis, see: &mut dyn FnMut(EntryRef<'_>)) {
        self.of_key(key).into_iter().for_each(|reader| Records::read(reader, key, now, see));
    }

    fn conflict(&self, key: &[u8], now: Millis) -> Option<Vec<Entry>> {
        self.of_key(key)?.conflict(key, now)
    }

    fn decide(&self, key: &[u8], siblings: &[Entry]) -> Result<Option<Entry>, TransactionError> {
        self.of_key(key).map_or(Ok(None), |reader| reader.decide(key, siblings))
    }

    fn entries(&self, key: &[u8], see: &mut dyn FnMut(EntryRef<'_>)) {
        self.of_key(key).into_iter().for_each(|reader| reader.entries(key, see));
    }

    // Leases, and the sets of a bag, need a table of one fragment.
    fn owners(&self) -> Option<Arc<[Incarnation]>> {
        None
    }

    fn leases_hide(&self) -> bool {
        false
    }

    fn objects(&self) -> Option<Objects> {
        None
    }

    fn ascend(
        &self,
        _: [Bound<&[u8]>; 2],
        _: Millis,
        _: &mut dyn FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) {
    }

    fn collection(&self, key: &[u8], now: Millis) -> Option<Arc<dyn Collection>> {
        self.of_key(key)?.collection(key, now)
    }

    fn new_collection(&self, key: &[u8]) -> Arc<dyn Collection> {
        self.readers[0].new_collection(key)
    }

    fn note_use(&self, _: &dyn Collection) {}

    fn usage(&self, key: &[u8]) -> Option<Usage> {
        self.of_key(key)?.usage(key)
    }

    fn scan_strings(&self, at: u64, count: usize, now: Millis, see: &mut dyn FnMut(&[u8])) -> u64 {
        let number = at >> POSITION_BITS;
        let Some(reader) = self.whole().get(number as usize) else { return 0 };
        match reader.scan_strings(at % (1 << POSITION_BITS), count, now, see) {
            0 => ((number + 1) % self.readers.len() as u64) << POSITION_BITS,
            position => number << POSITION_BITS | position,
        }
    }

    fn scan_collections(&self, _: u64, _: usize, _: &mut dyn FnMut(&dyn Collection)) -> u64 {
        0
    }

    fn cursor_of(&self, key: &[u8]) -> u64 {
        let position = self.of_key(key).map_or(0, |reader| reader.cursor_of(key));
        u64::from(fragment_of(key, self.of)) << POSITION_BITS | position
    }

    fn due(&self, _: Option<&Due>, _: Millis, _: usize) -> Vec<Due> {
        Vec::new()
    }

    fn sample(
        &self,
        places: Range<u64>,
        now: Millis,
        age: &dyn Fn(Usage) -> Usage,
        see: &mut dyn FnMut(Sampled<'_>),
    ) -> u64 {
        Records::sample(&self.readers[0], places, now, age, see)
    }

    fn any_key(&self, dice: u64, now: Millis) -> Option<Box<[u8]>> {
        Records::any_key(&self.whole()[(dice >> 48) as usize % self.readers.len()], dice, now)
    }

    fn version(&self) -> Option<u64> {
        None
    }

    fn is_catching_up(&self) -> bool {
        self.readers.iter().any(Records::is_catching_up)
    }

    fn keys(&self) -> usize {
        self.whole().iter().map(Records::keys).sum()
    }

    fn bytes(&self) -> usize {
        self.readers[0].bytes()
    }
}

/// Returns the rules of one fragment of a table.
pub(super) fn rules(declaration: &Declaration) -> Rules {
    let whole = Rules::of(declaration);
    // Keys are spread evenly, so that each fragment gets an equal share of the memory.
    let share =
        declaration.max_memory.map(|_| whole.max_bytes / usize::from(declaration.fragments));
    let has_function = has_function(&declaration.policy);
    let is_bag = whole.is_bag && declaration.fragments == 1;
    Rules { is_bag, max_bytes: share.unwrap_or(usize::MAX), has_function, ..whole }
}
