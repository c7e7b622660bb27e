//! Memory that is borrowed beyond the node's limit for a short time.

use super::limit::Memory;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Memory that counts neither as data nor for the budget of clients, until the loan is dropped.
pub(crate) struct Loan {
    memory: Arc<Memory>,
    bytes: usize,
}

impl Loan {
    pub(crate) fn new(memory: &Arc<Memory>, bytes: usize) -> Loan {
        memory.lent.fetch_add(bytes, Relaxed);
        Loan { memory: Arc::clone(memory), bytes }
    }

    /// Returns the size of the loan in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Raises the loan to at least `bytes` bytes. Returns false if the process has too few.
    pub(crate) fn raise_to(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        let add = |lent: usize| lent.checked_add(more).filter(|all| *all <= self.memory.lendable());
        if more > 0 && self.memory.lent.fetch_update(Relaxed, Relaxed, add).is_err() {
            return false;
        }
        self.bytes += more;
        true
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.memory.repay(self.bytes);
    }
}
