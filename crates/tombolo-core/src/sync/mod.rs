//! Anti-entropy: a sync brings one node the writes that another node has (rule 4).
//!
//! The asker sends a request, and the responder streams a response. The request chooses a sink for
//! the response: [`join`] merges it, [`preview`] only counts what a join would change, [`estimate`]
//! measures its memory, and [`overriding`] collects the writes that the other island made alone.

mod damage;
mod join;
mod overriding;
mod preview;
mod removals;
mod request;
mod response;
mod small_keys;
mod survey;

pub use join::SyncReport;
pub use overriding::ExclusiveWrite;
pub use preview::Preview;
pub use request::{FinishStep, SyncGoal, SyncProgress, SyncStage, Syncs};
pub use response::{ResponseStep, Responses};
pub use small_keys::MAX_SMALL_KEY_ENTRIES;
pub use survey::{MemoryNeed, MemoryUse};
