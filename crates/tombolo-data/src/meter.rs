//! Counts the work of a transaction, and stops it at a limit.
//!
//! A command runs on a thread that serves other clients too, often under the table's lock. So a
//! long command, such as `SMEMBERS` of a million members, must be moved elsewhere. Its cost is not
//! known in advance, and this crate has no clock. A [`Meter`] therefore counts *units* of work,
//! each of about 16 nanoseconds.
//!
//! A command begins with [`Allowance::SHORT`]. If it uses that up, the meter *halts*: from then on
//! keys look missing, iterators end early, and writes fail. The caller discards the result and the
//! writes, and runs the command again on another thread with [`Allowance::LONG`].
//!
//! Every lookup, visited element and write is charged where it happens, so no command can forget to
//! charge them.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// Units for visiting one element in a walk.
pub(crate) const VISIT: u64 = 2;
/// Units for finding one key or element.
pub(crate) const LOOKUP: u64 = 16;
/// Units for one write.
pub(crate) const WRITE: u64 = 64;
/// Number of bytes that are read or copied for one unit.
const BYTES_PER_UNIT: usize = 32;

/// The extra units of work that an [`Allowance::Proportional`] permits for each key, element or
/// argument that the transaction works on.
const UNITS_EARNED_PER_ITEM: u64 = 256;
/// The extra units of work that an [`Allowance::Proportional`] permits for each byte of the keys,
/// elements and arguments that the transaction works on.
const UNITS_EARNED_PER_BYTE: u64 = 2;

/// Units for about a second.
const UNITS_PER_SECOND: u64 = 1 << 26;

/// Units between two calls of [`Supervisor::allows`].
const CHECK_PERIOD_UNITS: u64 = 4_096;

/// Returns the units for reading or copying `bytes` bytes.
#[inline]
fn of_bytes(bytes: usize) -> u64 {
    (bytes / BYTES_PER_UNIT) as u64
}

/// The work that a transaction may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allowance {
    /// A fixed number of units, however large the transaction's data is.
    Fixed(u64),
    /// This many units, plus more in proportion to the size of the request and of the keys that it
    /// uses. So `SMEMBERS` of a huge set can finish, but an endless loop cannot. A key that is used
    /// many times counts once.
    Proportional(u64),
}

impl Allowance {
    /// About two milliseconds: the work for which other clients of the same thread may wait.
    pub const SHORT: Allowance = Allowance::Fixed(1 << 17);
    /// About a second, plus work in proportion to the size of the data.
    pub const LONG: Allowance = Allowance::Proportional(UNITS_PER_SECOND);
}

/// Reason why a meter has halted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HaltReason {
    /// The [`Allowance`] is used up.
    Work,
    /// The [`Supervisor`] has ended the transaction.
    Denied,
}

/// Grants memory to a long transaction, and can cancel it. The node implements this trait.
pub trait Supervisor: Send + Sync {
    /// Called regularly while the transaction makes progress, and before it allocates `ahead`
    /// bytes. Returns false if the transaction must end.
    fn allows(&self, ahead: usize) -> bool;

    /// Returns the bytes that the transaction could still allocate without taking memory from
    /// others.
    fn free_memory(&self) -> usize;

    /// Notes that the next allocations serve to remove data. A node must allow those even if its
    /// memory is full.
    fn begin_removal(&self) {}

    /// Ends the period that `begin_removal` started. `kept` bytes of the memory allocated in that
    /// period stay in use for the client, for example as a reply.
    fn end_removal(&self, _kept: usize) {}
}

/// Counts the work of one transaction at a time. Clones share the count.
#[derive(Clone)]
pub struct Meter(Arc<MeterState>);

// Only one thread changes the fields. They are atomic so that `Elements`, which holds a meter, can
// be sent to other threads.
struct MeterState {
    spent: AtomicU64,
    limit: AtomicU64,
    /// While `spent` is below this count, neither the limit nor the supervisor needs checking.
    unchecked: AtomicU64,
    is_proportional: AtomicBool,
    is_denied: AtomicBool,
    supervisor: Option<Box<dyn Supervisor>>,
}

impl fmt::Debug for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Meter").field("spent", &self.0.spent).finish_non_exhaustive()
    }
}

impl Meter {
    /// Creates a meter that allows any amount of work until [`Meter::begin`] is called.
    pub fn new(supervisor: Option<Box<dyn Supervisor>>) -> Meter {
        Meter(Arc::new(MeterState {
            spent: 0.into(),
            limit: u64::MAX.into(),
            unchecked: 0.into(),
            is_proportional: false.into(),
            is_denied: false.into(),
            supervisor,
        }))
    }

    /// Begins to count from zero, against an allowance.
    #[inline]
    pub fn begin(&self, allowance: Allowance) {
        let (Allowance::Fixed(limit) | Allowance::Proportional(limit)) = allowance;
        let state = &*self.0;
        state.spent.store(0, Relaxed);
        state.limit.store(limit, Relaxed);
        state.unchecked.store(limit.min(CHECK_PERIOD_UNITS), Relaxed);
        state.is_proportional.store(allowance != Allowance::Fixed(limit), Relaxed);
    }

    /// Starts counting from zero again with [`Allowance::LONG`]. Does so only if the allowance is
    /// proportional, half a second of work was spent, and the meter has not halted. Returns true if
    /// it did.
    pub(crate) fn renew(&self) -> bool {
        let is_due =
            self.is_proportional() && self.spent() > UNITS_PER_SECOND / 2 && self.halt().is_none();
        if is_due {
            self.begin(Allowance::LONG);
        }
        is_due
    }

    /// Returns the units that were charged since [`Meter::begin`].
    #[inline]
    pub fn spent(&self) -> u64 {
        self.0.spent.load(Relaxed)
    }

    /// Returns true if the allowance is [`Allowance::Proportional`].
    #[inline]
    pub fn is_proportional(&self) -> bool {
        self.0.is_proportional.load(Relaxed)
    }

    /// Permits more work, because the transaction works on `items` keys, elements or arguments with
    /// `bytes` bytes in all. Does nothing if the allowance is fixed, or the meter has halted.
    #[inline]
    pub fn earn(&self, items: usize, bytes: usize) {
        if self.is_proportional() && self.halt().is_none() {
            let earned =
                items as u64 * UNITS_EARNED_PER_ITEM + bytes as u64 * UNITS_EARNED_PER_BYTE;
            self.0.limit.store(self.0.limit.load(Relaxed).saturating_add(earned), Relaxed);
        }
    }

    /// Charges work that is about to be done. Returns false if it must not be done.
    #[inline]
    pub fn spend(&self, units: u64) -> bool {
        let spent = self.0.spent.load(Relaxed).saturating_add(units);
        self.0.spent.store(spent, Relaxed);
        spent < self.0.unchecked.load(Relaxed) || self.check(0)
    }

    /// Charges `units` of work that allocates `bytes` bytes. Returns false if it must not be done.
    #[inline]
    pub fn take(&self, units: u64, bytes: usize) -> bool {
        let spent = self.0.spent.load(Relaxed).saturating_add(units + of_bytes(bytes));
        self.0.spent.store(spent, Relaxed);
        spent < self.0.unchecked.load(Relaxed) || self.check(bytes)
    }

    /// Requests `bytes` bytes of memory from the supervisor, without charging work. Returns false
    /// if the meter has halted.
    #[cold]
    pub fn check(&self, bytes: usize) -> bool {
        let state = &*self.0;
        if self.halt().is_none() && state.supervisor.as_ref().is_some_and(|it| !it.allows(bytes)) {
            state.is_denied.store(true, Relaxed);
        }
        let goes_on = self.halt().is_none();
        let next = state
            .spent
            .load(Relaxed)
            .saturating_add(CHECK_PERIOD_UNITS)
            .min(state.limit.load(Relaxed));
        state.unchecked.store(if goes_on { next } else { 0 }, Relaxed);
        goes_on
    }

    /// Returns [`Supervisor::free_memory`], or `usize::MAX` without a supervisor.
    pub fn free_memory(&self) -> usize {
        self.0.supervisor.as_ref().map_or(usize::MAX, |supervisor| supervisor.free_memory())
    }

    /// Returns the supervisor, which only a long transaction has.
    #[inline]
    pub fn supervisor(&self) -> Option<&dyn Supervisor> {
        self.0.supervisor.as_deref()
    }

    /// Uses up the allowance, for work that is known to exceed it.
    pub fn exhaust(&self) {
        self.spend(u64::MAX);
    }

    /// Undoes [`Meter::exhaust`]. `spent` is the count from before that call.
    pub(crate) fn rewind(&self, spent: u64) {
        self.0.spent.store(spent, Relaxed);
    }

    /// Returns the reason if the meter has halted.
    #[inline]
    pub fn halt(&self) -> Option<HaltReason> {
        if self.0.is_denied.load(Relaxed) {
            return Some(HaltReason::Denied);
        }
        (self.0.spent.load(Relaxed) > self.0.limit.load(Relaxed)).then_some(HaltReason::Work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_meter_that_has_halted_earns_nothing() {
        let meter = Meter::new(None);
        meter.begin(Allowance::Proportional(10));
        meter.earn(1, 0);
        assert!(meter.spend(10 + UNITS_EARNED_PER_ITEM));
        assert!(!meter.spend(1));
        meter.earn(1_000, 0);
        assert_eq!(meter.halt(), Some(HaltReason::Work));
        assert!(!meter.spend(0));
    }

    #[test]
    fn a_fixed_allowance_does_not_grow() {
        let meter = Meter::new(None);
        meter.begin(Allowance::Fixed(10));
        meter.earn(1_000, 1_000);
        assert!(!meter.spend(11));
    }

    #[test]
    fn the_supervisor_learns_of_a_large_allocation_before_it_is_made() {
        struct Below(usize);
        impl Supervisor for Below {
            fn allows(&self, ahead: usize) -> bool {
                ahead < self.0
            }
            fn free_memory(&self) -> usize {
                self.0
            }
        }
        let meter = Meter::new(Some(Box::new(Below(1 << 20))));
        assert!(meter.take(0, (1 << 20) - 1));
        assert!(!meter.take(0, 1 << 20));
        assert_eq!(meter.halt(), Some(HaltReason::Denied));
    }
}
