//! Accounts of the memory that clients make a node hold.

use super::limit::{Entry, Memory};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Error of [`Account::hold`]: the node's clients are over their budget, and none holds more than
/// this one. The account is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the clients of this node hold too much memory, and this one the most")]
pub struct OverBudget;

/// The memory that one client makes a node hold, such as its requests and unsent replies; from
/// [`Node::account`](crate::Node::account).
///
/// All accounts share one budget: an eighth of the node's memory limit, and what the data leaves of
/// the limit. If they exceed it, the largest are closed. Dropping an account gives its bytes back.
pub struct Account {
    memory: Arc<Memory>,
    entry: Arc<Entry>,
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("bytes", &self.entry.bytes).finish_non_exhaustive()
    }
}

impl Account {
    /// Opens an account. `on_close` is called if the budget closes it, by any thread.
    pub(crate) fn open(memory: &Arc<Memory>, on_close: impl Fn() + Send + Sync + 'static) -> Self {
        Account { memory: Arc::clone(memory), entry: memory.enter(Some(Box::new(on_close))) }
    }

    /// Opens an account that is never closed, for what the clients of other nodes make this hold.
    pub(crate) fn of_peers(memory: &Arc<Memory>) -> Account {
        Account { memory: Arc::clone(memory), entry: memory.enter(None) }
    }

    /// Says that the client holds `bytes` bytes in all. That may close other accounts. While the
    /// budget is far from used up, it costs an atomic addition.
    ///
    /// # Errors
    ///
    /// [`OverBudget`] if this account is closed. The caller must free the memory then.
    #[inline]
    pub fn hold(&self, bytes: usize) -> Result<(), OverBudget> {
        self.hold_and_promise(bytes, 0)
    }

    /// Does the same as [`Account::hold`], for a client that will allocate `promised` bytes more.
    #[inline]
    pub(crate) fn hold_and_promise(&self, bytes: usize, promised: usize) -> Result<(), OverBudget> {
        self.memory.change(&self.entry, bytes, promised);
        if self.is_closed() { Err(OverBudget) } else { Ok(()) }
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
        assert_eq!(hoarder.hold(600 * MIB), Ok(()));
        assert_eq!(honest.hold(400 * MIB), Ok(()));
        assert!(hoarder.is_closed());
        assert_eq!(honest.hold(950 * MIB), Err(OverBudget));
    }

    #[test]
    fn memory_that_is_about_to_be_freed_closes_no_further_account() {
        let (memory, [first, second, third]) = accounts(800 * MIB);
        assert_eq!([first.hold(600 * MIB), second.hold(400 * MIB)], [Ok(()); 2]);
        assert_eq!(third.hold(MIB), Ok(()));
        assert!(!second.is_closed());
        assert_eq!(memory.closed_accounts(), 1);
        drop((first, second, third));
        assert_eq!(memory.held(), 0);
    }

    #[test]
    fn what_peers_hold_is_at_the_expense_of_clients() {
        let (memory, [client]) = accounts(800 * MIB);
        let peers = Account::of_peers(&memory);
        assert_eq!([client.hold(100 * MIB), peers.hold(850 * MIB)], [Ok(()); 2]);
        assert!(client.is_closed());
    }
}
