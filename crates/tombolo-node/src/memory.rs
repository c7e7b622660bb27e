//! The memory limit of a node, and the memory budget of its clients.
//!
//! If client buffers counted as data, a client that only reads could make the cluster evict keys.
//! If they had no limit, that client could make the system kill the node. So the node divides its
//! memory into three parts:
//!
//! - **Data** is what the tables use. Only data counts against the limit, and so only data causes
//!   eviction or the refusal of writes; see [`Memory::pressure`].
//! - **Accounts** cover what clients make the node use, such as requests and unsent replies. Each
//!   client has an [`Account`], and all accounts share one budget. When they exceed it, the largest
//!   accounts are *closed*, which makes their clients free the memory, as with `maxmemory-clients`
//!   in Redis.
//! - **Loans** cover large removals. Each removed element is a write, so `LTRIM` on a full node
//!   needs memory before it frees any. A [`Loan`] takes that memory from the gap between the node's
//!   limit and the system's.
//!
//! For example, with a limit of 800 MiB and 500 MiB of data, the clients' budget is 400 MiB: the
//! 300 MiB that the data leaves, plus a reserve of an eighth of the limit.
//!
//! The counters are relaxed atomics, so all sums are approximate while other threads run.
//! `docs/internals/memory.md` has the alternatives that were rejected.
//!
//! The file ends with the texts of the warnings about memory, which the log and the status share.

use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::{fmt, io};
use tombolo_core::MAX_RECORD;
use tombolo_data::MemoryPressure;
use tombolo_status::MemoryStatus;
use tombolo_store::{allocated_elsewhere, allocated_records, unallocated};

/// Bytes that clients may always use, however low the limit is.
const MIN_CLIENT_RESERVE: usize = 8 << 20;

/// Large removals may borrow memory beyond the node's limit, usually up to that limit again. If the
/// limit is lower than this constant, they may still borrow this many bytes, provided that the
/// system allows the process that much.
const MIN_LOAN_LIMIT: usize = 512 << 20;

/// Percentage of the memory limit at which a node starts to warn.
pub(crate) const WARN_PERCENT: u64 = 80;

/// Returns the number of bytes that are allocated for records in this process.
#[inline]
fn records() -> usize {
    tombolo_io::current().own_record_bytes(allocated_records())
}

/// The memory limit of a node, which all its tables check.
///
/// Only the writes of this node's clients are refused. Writes from peers are always applied,
/// because all nodes must have the same data. So the limit must leave some memory free for those
/// writes.
///
/// Invariant: while no client's [`Account`] is being updated, `claimed` is the sum of
/// [`AccountState::size`] over `accounts`, and `closing` is the number of closed accounts among
/// them.
#[derive(Default)]
pub(crate) struct Memory {
    /// Memory limit in bytes, at which writes that need more memory are refused. `u64::MAX` means
    /// no limit.
    limit: AtomicU64,
    /// Bytes allocated for anything but records and clients, as of the last measurement.
    non_record_bytes: AtomicU64,
    /// Estimate of the bytes in the buffers of clients and links, as of the last measurement.
    buffers: AtomicUsize,
    /// Bytes that the process has in RAM but that no allocation uses, such as gaps in the heap, as
    /// of the last measurement.
    fragmentation: AtomicUsize,
    /// Number of records that were evicted.
    evicted: AtomicU64,
    /// All accounts, by their numbers.
    accounts: Mutex<HashMap<u64, Arc<AccountState>>>,
    /// Number of accounts that were ever opened.
    opened: AtomicU64,
    /// Sum of the bytes of all clients' accounts. This includes the bytes in `promised`, which
    /// clients have announced but not allocated yet.
    claimed: AtomicUsize,
    /// Held by [`Account::try_set_usage`] while it tests the budget and then records the new usage,
    /// so that two large allocations cannot both pass the test.
    admission_lock: Mutex<()>,
    /// Sum of the bytes that accounts have announced, but not allocated yet.
    promised: AtomicUsize,
    /// Bytes that the system allows this process to use; 0 if that is unknown.
    granted: AtomicUsize,
    /// Bytes that are currently borrowed beyond the memory limit, for example by large removals;
    /// see [`Loan`].
    lent: AtomicUsize,
    /// The highest value that `claimed` (the clients' memory) or `lent` (the borrowed memory) has
    /// had since the last measurement.
    peak: AtomicUsize,
    /// Number of accounts that were closed for exceeding the clients' budget, but that their
    /// clients have not dropped yet.
    closing: AtomicUsize,
    /// Number of accounts that were ever closed.
    closed: AtomicU64,
}

impl Memory {
    pub(crate) fn new(limit: Option<u64>) -> Memory {
        Memory { limit: limit.unwrap_or(u64::MAX).into(), ..Memory::default() }
    }

    /// Returns the limit in bytes, if there is one.
    pub(crate) fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit < u64::MAX)
    }

    pub(crate) fn set_limit(&self, limit: Option<u64>) {
        self.limit.store(limit.unwrap_or(u64::MAX), Relaxed);
    }

    /// Measures the memory that is not records. Then closes the largest clients' accounts if the
    /// data has grown so much that the clients exceed their budget. `queued` is the number of bytes
    /// that wait to be sent to peers. The node calls this about ten times a second.
    pub(crate) fn measure(&self, queued: usize) {
        let claimed = self.claimed.load(Relaxed);
        // The buffers of clients and links are subtracted from the allocated memory, so that they
        // do not count as data. Count each buffer twice, because it is copied on its way, and may
        // briefly outlive its account. This can underestimate the data, but that is safer than
        // evicting keys because of buffers, and the clients' budget still limits the total.
        let buffers =
            self.peak.swap(claimed, Relaxed).max(claimed) + self.lent.load(Relaxed) + queued;
        self.buffers.store(2 * buffers, Relaxed);
        self.non_record_bytes
            .store(allocated_elsewhere().saturating_sub(2 * buffers) as u64, Relaxed);
        self.fragmentation.store(self.limit().map_or(0, |_| unallocated()), Relaxed);
        self.enforce_budget();
    }

    /// Returns the size of the data in bytes. The part outside of records comes from the last
    /// measurement, because every write calls this method, and measuring is slow.
    #[inline]
    pub(crate) fn used(&self) -> u64 {
        records() as u64 + self.non_record_bytes.load(Relaxed)
    }

    /// Returns the part of [`Memory::used`] that is records.
    pub(crate) fn records(&self) -> usize {
        records()
    }

    /// Like [`Memory::used`], but measures anew. A sync can use up the free memory between two
    /// periodic measurements.
    pub(crate) fn used_now(&self) -> u64 {
        let buffers = self.buffers.load(Relaxed).max(2 * self.claimed.load(Relaxed));
        (records() + allocated_elsewhere().saturating_sub(buffers)) as u64
    }

    /// Returns the memory pressure, which every write checks.
    #[inline]
    pub(crate) fn pressure(&self) -> MemoryPressure {
        let limit = self.limit.load(Relaxed);
        match self.used() {
            // Eviction starts at 31/32 of the limit, so that tables without eviction can use the
            // rest.
            used if used < limit - limit / 32 => MemoryPressure::None,
            used if used < limit => MemoryPressure::High,
            used if used < limit.saturating_add(limit / 16) => MemoryPressure::Full,
            _ => MemoryPressure::Over,
        }
    }

    /// Returns the maximum size in bytes of a single transaction, request or reply. A peer with the
    /// same limit closes a link on which a larger one arrives.
    #[inline]
    pub(crate) fn max_request_bytes(&self) -> usize {
        usize::try_from(self.limit.load(Relaxed)).unwrap_or(usize::MAX).max(MAX_RECORD)
    }

    /// Returns true if the data is within 1/128 of the memory limit, or above the limit. Writes
    /// start to evict keys well before that, so their eviction is not keeping up.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let limit = self.limit.load(Relaxed);
        self.used() >= limit - limit / 128
    }

    #[inline]
    pub(crate) fn count_evictions(&self, keys: u64) {
        if keys > 0 {
            self.evicted.fetch_add(keys, Relaxed);
        }
    }

    /// Returns the number of records that this node has evicted.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted.load(Relaxed)
    }
}

/// Loans: memory beyond the node's limit, which a large removal may use briefly because it needs
/// memory before it frees any.
impl Memory {
    pub(crate) fn set_granted(&self, bytes: u64) {
        self.granted.store(usize::try_from(bytes).unwrap_or(usize::MAX), Relaxed);
    }

    /// Returns how many bytes all [`Loan`]s together may borrow. Loans use the memory that the
    /// system allows the process beyond the node's limit and the clients' reserve.
    fn lendable(&self) -> usize {
        let limit = self.limit.load(Relaxed).max(self.used()) as usize;
        let usual = limit.saturating_add(self.reserved_for_clients());
        // Leave a sixteenth for the program's code and for fragmentation.
        let available = (self.granted.load(Relaxed) / 16 * 15).saturating_sub(usual);
        // Cap the loans even if the system allows much more, because other programs may share the
        // machine.
        available.min(limit.max(MIN_LOAN_LIMIT))
    }

    /// Takes back bytes that were lent.
    fn repay(&self, bytes: usize) {
        self.peak.fetch_max(self.lent.fetch_sub(bytes, Relaxed), Relaxed);
    }
}

/// The memory budget that all clients share. Each client's usage is recorded in an [`Account`].
impl Memory {
    /// Returns the bytes that all clients' accounts use now, without those that clients have only
    /// announced, and not allocated yet.
    pub(crate) fn client_bytes(&self) -> usize {
        self.claimed.load(Relaxed).saturating_sub(self.promised.load(Relaxed))
    }

    /// Returns the number of accounts that were closed because the clients exceeded their memory
    /// budget.
    pub(crate) fn closed_accounts(&self) -> u64 {
        self.closed.load(Relaxed)
    }

    /// Returns the bytes that clients may use, however large the data is.
    #[inline]
    pub(crate) fn reserved_for_clients(&self) -> usize {
        ((self.limit.load(Relaxed) / 8) as usize).max(MIN_CLIENT_RESERVE)
    }

    /// Returns the current budget of all clients together, in bytes: their reserve, plus the part
    /// of the limit that nothing else uses.
    fn budget(&self) -> usize {
        let reserved = self.reserved_for_clients();
        // Fragmentation reduces the budget, because the system counts it as used memory. Some
        // fragmentation is normal, and the default memory limit allows for it, so half the size of
        // the reserve is ignored.
        let fragmentation = self.fragmentation.load(Relaxed).saturating_sub(reserved / 2);
        let others =
            records() + allocated_elsewhere().saturating_sub(self.client_bytes()) + fragmentation;
        (self.limit.load(Relaxed) as usize).saturating_sub(others).saturating_add(reserved)
    }

    /// Returns the unused part of the clients' budget, in bytes.
    pub(crate) fn left_for_clients(&self) -> usize {
        self.budget().saturating_sub(self.claimed.load(Relaxed))
    }

    /// Returns true while the budget is exhausted, and closed accounts have yet to free their
    /// memory.
    pub(crate) fn is_being_freed(&self) -> bool {
        self.closing.load(Relaxed) > 0 && self.left_for_clients() == 0
    }

    fn add_account(&self, on_close: Option<Box<dyn Fn() + Send + Sync>>) -> Arc<AccountState> {
        let number = self.opened.fetch_add(1, Relaxed);
        let entry = AccountState {
            number,
            bytes: 0.into(),
            promised: 0.into(),
            is_closed: false.into(),
            on_close,
        };
        let entry = Arc::new(entry);
        self.accounts.lock().insert(number, Arc::clone(&entry));
        entry
    }

    fn remove_account(&self, entry: &Arc<AccountState>) {
        self.accounts.lock().remove(&entry.number);
        self.update_account(entry, 0, 0);
        self.closing.fetch_sub(entry.is_closed.load(Relaxed).into(), Relaxed);
    }

    /// Sets the usage of an account. If that exceeds the budget, closes the largest accounts.
    #[inline]
    fn update_account(&self, entry: &AccountState, bytes: usize, promised: usize) {
        if entry.bytes.load(Relaxed) == bytes && entry.promised.load(Relaxed) == promised {
            return;
        }
        let mut growth = bytes.wrapping_sub(entry.bytes.swap(bytes, Relaxed));
        if entry.promised.load(Relaxed) != promised {
            let more = promised.wrapping_sub(entry.promised.swap(promised, Relaxed));
            self.promised.fetch_add(more, Relaxed);
            growth = growth.wrapping_add(more);
        }
        let claimed = self.claimed.fetch_add(growth, Relaxed).wrapping_add(growth);
        if claimed > self.peak.load(Relaxed) {
            self.peak.store(claimed, Relaxed);
        }
        if growth.cast_signed() > 0 && claimed > self.reserved_for_clients() {
            self.enforce_budget();
        }
    }

    /// Closes the largest accounts until the others fit the budget.
    #[cold]
    fn enforce_budget(&self) {
        let budget = self.budget();
        if self.claimed.load(Relaxed) <= budget {
            return;
        }
        let accounts = self.accounts.lock();
        let open = accounts.values().filter(|entry| !entry.is_closed.load(Relaxed));
        let mut open: Vec<_> = open.map(|entry| (entry.size(), Arc::clone(entry))).collect();
        let mut claimed: usize = open.iter().map(|(size, _)| size).sum();
        open.retain(|(size, entry)| claimed > budget && *size > 0 && entry.on_close.is_some());
        open.sort_unstable_by_key(|(size, _)| Reverse(*size));
        // Memory that is used on behalf of peers has accounts that cannot be closed. Even if those
        // accounts exceed the budget, let the local clients keep half of their reserve. Otherwise
        // one large packet from a peer would close every client.
        let mut closable: usize = open.iter().map(|(size, _)| size).sum();
        open.retain(|(size, entry)| {
            let closes = claimed > budget && closable > self.reserved_for_clients() / 2;
            entry.is_closed.store(closes, Relaxed);
            claimed -= size;
            closable -= size;
            closes
        });
        self.closing.fetch_add(open.len(), Relaxed);
        self.closed.fetch_add(open.len() as u64, Relaxed);
        drop(accounts);
        open.iter().filter_map(|(_, entry)| entry.on_close.as_ref()).for_each(|close| close());
    }
}

/// The memory that one client makes a node use, such as its requests and unsent replies. Create it
/// with [`Node::account`](crate::Node::account).
///
/// All accounts share one budget: an eighth of the node's memory limit, plus the part of the limit
/// that the data does not use. If they exceed the budget, the largest accounts are closed. Dropping
/// an account returns its bytes to the budget.
pub struct Account {
    memory: Arc<Memory>,
    entry: Arc<AccountState>,
    loan: Option<Loan>,
}

/// The state of an [`Account`].
struct AccountState {
    number: u64,
    bytes: AtomicUsize,
    /// Bytes that the client has announced, but not allocated yet.
    promised: AtomicUsize,
    is_closed: AtomicBool,
    /// Called when the account is closed, to make its client free the memory. `None` if the account
    /// is never closed.
    on_close: Option<Box<dyn Fn() + Send + Sync>>,
}

impl AccountState {
    fn size(&self) -> usize {
        self.bytes.load(Relaxed) + self.promised.load(Relaxed)
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("bytes", &self.entry.bytes).finish_non_exhaustive()
    }
}

impl Account {
    /// Opens an account. If the account is closed to meet the budget, any thread may call
    /// `on_close`.
    pub(crate) fn open(memory: &Arc<Memory>, on_close: impl Fn() + Send + Sync + 'static) -> Self {
        Account {
            memory: Arc::clone(memory),
            entry: memory.add_account(Some(Box::new(on_close))),
            loan: None,
        }
    }

    /// Opens an account that is never closed. It is for memory that the clients of other nodes make
    /// this node use, which this node cannot refuse.
    pub(crate) fn of_peers(memory: &Arc<Memory>) -> Account {
        Account { memory: Arc::clone(memory), entry: memory.add_account(None), loan: None }
    }

    /// Records that the client now uses `bytes` bytes in total. This may close other accounts.
    /// While the budget is far from exhausted, the call costs a few atomic operations and takes no
    /// lock.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::OutOfMemory`] if this account is closed, because the clients exceeded their
    /// budget and it was among the largest. The caller must then free the memory.
    #[inline]
    pub fn set_usage(&self, bytes: usize) -> io::Result<()> {
        self.set_usage_and_promise(
            bytes.saturating_sub(self.loan.as_ref().map_or(0, Loan::bytes)),
            0,
        )
    }

    /// Like [`Account::set_usage`], for work that cannot be interrupted once it has begun. If
    /// `bytes` is large and does not fit into the budget, this returns false and changes nothing.
    /// It does not close another account to make space, because that account's work may be
    /// uninterruptible too, and would not free its memory in time.
    pub fn try_set_usage(&self, bytes: usize) -> bool {
        if bytes <= self.memory.reserved_for_clients() / 8 {
            return self.set_usage(bytes).is_ok();
        }
        let _alone = self.memory.admission_lock.lock();
        let more = bytes.saturating_sub(self.entry.bytes.load(Relaxed));
        more <= self.memory.left_for_clients() && self.set_usage(bytes).is_ok()
    }

    /// Like [`Account::set_usage`], for a client that is about to allocate another `promised`
    /// bytes.
    #[inline]
    pub(crate) fn set_usage_and_promise(&self, bytes: usize, promised: usize) -> io::Result<()> {
        self.memory.update_account(&self.entry, bytes, promised);
        if self.is_closed() { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    /// Exempts `bytes` bytes of this client's usage from the clients' budget, so that they do not
    /// get the account closed. Later calls of [`Account::set_usage`] subtract them, until this
    /// method is called with 0. Use this for memory that can no longer be refused, such as the
    /// reply to a committed write.
    ///
    /// The bytes count as borrowed beyond the node's memory limit, so large removals can borrow
    /// that much less meanwhile.
    pub fn set_borrowed(&mut self, bytes: usize) {
        self.loan = (bytes > 0).then(|| Loan::new(&self.memory, bytes));
    }

    /// Returns true if the account was closed because the clients exceeded their memory budget.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.entry.is_closed.load(Relaxed)
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.memory.remove_account(&self.entry);
    }
}

/// Memory that is borrowed beyond the node's limit for a short time. It counts neither as data nor
/// against the clients' budget. Dropping the loan repays it.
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
    fn bytes(&self) -> usize {
        self.bytes
    }

    /// Raises the loan to at least `bytes` bytes. Returns false, and changes nothing, if the node
    /// cannot lend that much.
    pub(crate) fn raise_to(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        let add = |lent: usize| lent.checked_add(more).filter(|all| *all <= self.memory.lendable());
        if more > 0 && self.memory.lent.try_update(Relaxed, Relaxed, add).is_err() {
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

/// Returns the memory warning as a suffix for the status's summary line; empty if there is none.
pub(crate) fn summary_suffix(memory: &MemoryStatus, has_evicting_table: bool) -> String {
    warning(memory, has_evicting_table).map_or_else(String::new, |warning| format!("; {warning}"))
}

/// Returns a warning if the memory is full or nearly so. `has_evicting_table` is true if a table
/// has an eviction policy: such a node is meant to run with its memory nearly full.
pub(crate) fn warning(memory: &MemoryStatus, has_evicting_table: bool) -> Option<String> {
    let percent = memory.percent().filter(|percent| *percent >= WARN_PERCENT)?;
    let next = if percent >= 100 {
        "writes that need more memory are refused; raise max-memory, or delete keys"
    } else if has_evicting_table {
        "tables with an eviction policy free memory automatically, so nothing needs to be done \
         unless keys that cannot be evicted fill the memory"
    } else {
        "at 100 %, writes will be refused; raise max-memory, or delete keys"
    };
    let used = mebibytes(memory.used);
    let limit = mebibytes(memory.limit?);
    Some(format!("memory is {percent} % full ({used} of {limit}): {next}"))
}

/// Returns the warning for a node whose memory is nearly full before its initial sync has ended.
pub(crate) fn warning_while_joining(memory: &MemoryStatus) -> String {
    let used = mebibytes(memory.used);
    let limit = mebibytes(memory.limit.unwrap_or_default());
    format!(
        "{used} of {limit} are used, and this node is still joining. If the tables do not fit, \
         the node stops or is killed; give it as much memory as the other nodes have"
    )
}

/// Returns the alarm for a table that cannot merge with the copy on `peer`, because `node` lacks
/// `bytes` of memory.
pub(crate) fn cannot_merge(table: &str, peer: &str, node: &str, bytes: u64) -> String {
    let missing = mebibytes(bytes);
    format!(
        "table {table} cannot merge with the copy on {peer}: {node} lacks at least {missing} of \
         memory, so raise its max-memory or delete keys"
    )
}

/// Formats a number of bytes in MiB.
pub(crate) fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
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
        hoarder.set_usage(600 * MIB).unwrap();
        honest.set_usage(400 * MIB).unwrap();
        assert!(hoarder.is_closed());
        assert!(honest.set_usage(950 * MIB).is_err());
    }

    #[test]
    fn memory_that_is_about_to_be_freed_closes_no_further_account() {
        let (memory, [first, second, third]) = accounts(800 * MIB);
        first.set_usage(600 * MIB).and(second.set_usage(400 * MIB)).unwrap();
        third.set_usage(MIB).unwrap();
        assert!(!second.is_closed());
        assert_eq!(memory.closed_accounts(), 1);
        drop((first, second, third));
        assert_eq!(memory.client_bytes(), 0);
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
        client.set_usage(100 * MIB).and(peers.set_usage(850 * MIB)).unwrap();
        assert!(client.is_closed());
    }

    #[test]
    fn a_node_warns_long_before_its_memory_is_full() {
        let at = |used: u64, limit: Option<u64>| {
            warning(&MemoryStatus { used, limit, ..MemoryStatus::default() }, false)
        };
        let limit = Some(200 << 20);
        assert_eq!(at(159 << 20, limit), None);
        let text = "memory is 80 % full (160 MiB of 200 MiB): at 100 %, writes will be \
                    refused; raise max-memory, or delete keys";
        assert_eq!(at(160 << 20, limit).as_deref(), Some(text));
        assert!(at(201 << 20, limit).unwrap().contains("writes that need more memory are refused"));
        assert_eq!(at(u64::MAX, None), None);
    }

    #[test]
    fn a_cache_gets_no_advice_to_delete_keys_while_eviction_keeps_up() {
        let at = |used: u64| {
            let memory = MemoryStatus { used, limit: Some(100), ..MemoryStatus::default() };
            warning(&memory, true).unwrap()
        };
        assert!(at(94).contains("nothing needs to be done") && !at(94).contains("delete"));
        assert!(at(100).ends_with("raise max-memory, or delete keys"));
    }
}
