//! Accounts of the memory that clients make a node hold.

use super::limit::{Entry, Memory};
use super::loan::Loan;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::{fmt, io};

/// The memory that one client makes a node hold, such as its requests and unsent replies; from
/// [`Node::account`](crate::Node::account).
///
/// All accounts share one budget: an eighth of the node's memory limit, and what the data leaves of
/// the limit. If they exceed it, the largest are closed. Dropping an account gives its bytes back.
pub struct Account {
    memory: Arc<Memory>,
    entry: Arc<Entry>,
    loan: Option<Loan>,
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("bytes", &self.entry.bytes).finish_non_exhaustive()
    }
}

impl Account {
    /// Opens an account. `on_close` is called if the budget closes it, by any thread.
    pub(crate) fn open(memory: &Arc<Memory>, on_close: impl Fn() + Send + Sync + 'static) -> Self {
        Account {
            memory: Arc::clone(memory),
            entry: memory.enter(Some(Box::new(on_close))),
            loan: None,
        }
    }

    /// Opens an account that is never closed, for what the clients of other nodes make this hold.
    pub(crate) fn of_peers(memory: &Arc<Memory>) -> Account {
        Account { memory: Arc::clone(memory), entry: memory.enter(None), loan: None }
    }

    /// Says that the client holds `bytes` bytes in all. That may close other accounts. While the
    /// budget is far from used up, it costs an atomic addition.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::OutOfMemory`] if this account is closed, because the node's clients are
    /// over their budget and none holds more. The caller must free the memory then.
    #[inline]
    pub fn hold(&self, bytes: usize) -> io::Result<()> {
        self.hold_and_promise(bytes.saturating_sub(self.loan.as_ref().map_or(0, Loan::bytes)), 0)
    }

    /// Does the same as [`Account::hold`], before work that cannot be interrupted. Returns false,
    /// and changes nothing, if `bytes` are many and the budget has no room for them. Closing the
    /// account of other such work would not free its memory in time.
    pub fn try_hold(&self, bytes: usize) -> bool {
        if bytes <= self.memory.reserved_for_clients() / 8 {
            return self.hold(bytes).is_ok();
        }
        let _alone = self.memory.trying.lock();
        let more = bytes.saturating_sub(self.entry.bytes.load(Relaxed));
        more <= self.memory.left_for_clients() && self.hold(bytes).is_ok()
    }

    /// Does the same as [`Account::hold`], for a client that will allocate `promised` bytes more.
    #[inline]
    pub(crate) fn hold_and_promise(&self, bytes: usize, promised: usize) -> io::Result<()> {
        self.memory.change(&self.entry, bytes, promised);
        if self.is_closed() { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    /// Leaves `bytes` bytes out of every further [`Account::hold`]; 0 ends that. It is for memory
    /// that cannot be refused any more, such as the answer to a write that is made. Removals can
    /// borrow that much less meanwhile.
    pub fn set_borrowed(&mut self, bytes: usize) {
        self.loan = (bytes > 0).then(|| Loan::new(&self.memory, bytes));
    }

    /// Returns true if the budget has closed the account.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.entry.is_closed.load(Relaxed)
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.memory.leave(&self.entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn accounts<const N: usize>(limit: usize) -> (Arc<Memory>, [Account; N]) {
        let memory = Arc::new(Memory::new(Some(limit as u64)));
        let accounts = std::array::from_fn(|_| Account::open(&memory, || ()));
        (memory, accounts)
    }

    #[test]
    fn the_largest_account_is_closed_whoever_grows() {
        let (_, [hoarder, honest]) = accounts(800 * MIB);
        hoarder.hold(600 * MIB).unwrap();
        honest.hold(400 * MIB).unwrap();
        assert!(hoarder.is_closed());
        assert!(honest.hold(950 * MIB).is_err());
    }

    #[test]
    fn memory_that_is_about_to_be_freed_closes_no_further_account() {
        let (memory, [first, second, third]) = accounts(800 * MIB);
        first.hold(600 * MIB).and(second.hold(400 * MIB)).unwrap();
        third.hold(MIB).unwrap();
        assert!(!second.is_closed());
        assert_eq!(memory.closed_accounts(), 1);
        drop((first, second, third));
        assert_eq!(memory.held(), 0);
    }

    #[test]
    fn only_memory_that_the_system_grants_is_lent() {
        let (memory, []) = accounts(8_000 * MIB);
        let [mut one, mut other] = [0, 0].map(|bytes| Loan::new(&memory, bytes));
        assert!(!one.raise_to(1));
        memory.set_granted(11_200 * MIB as u64);
        assert!(one.raise_to(1_000 * MIB));
        assert!(!other.raise_to(1_000 * MIB));
        drop(one);
        assert!(other.raise_to(1_500 * MIB));
    }

    #[test]
    fn what_peers_hold_is_at_the_expense_of_clients() {
        let (memory, [client]) = accounts(800 * MIB);
        let peers = Account::of_peers(&memory);
        client.hold(100 * MIB).and(peers.hold(850 * MIB)).unwrap();
        assert!(client.is_closed());
    }
}
