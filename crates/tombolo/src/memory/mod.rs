//! The memory of a node: the limit of its data, and the budget of its clients.
//!
//! Data is what the tables hold. Everything that clients make the node hold besides is in their
//! accounts. Only data counts for eviction and for the refusal of writes, so no buffer displaces a
//! key (`docs/internals/decisions/one-budget-for-all-clients.md`).

mod account;
mod limit;
mod loan;

pub use account::Account;
pub(crate) use limit::Memory;
pub(crate) use loan::Loan;
