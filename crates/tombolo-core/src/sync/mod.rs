//! Anti-entropy: a sync brings one node the writes that another node has (rule 4).
//!
//! The asker sends a request, and the responder streams a response. The request chooses a sink for
//! the response: [`join`] merges it, [`preview`] only counts what a join would change, [`estimate`]
//! measures its memory, and [`overriding`] collects the writes that the other island made alone.

mod estimate;
mod merge;
mod overriding;
mod preview;
mod removals;
mod requester;
mod responder;

pub use estimate::{MemoryNeed, MemoryUse};
pub use merge::SyncReport;
pub use overriding::ExclusiveWrite;
pub use preview::Preview;
pub use removals::MAX_SMALL_KEY_ENTRIES;
pub use requester::{FinishStep, SyncGoal, SyncProgress, SyncStage, Syncs};
pub use responder::{ResponseStep, Responses};
