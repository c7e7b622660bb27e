//! Anti-entropy: a *sync* brings one node all writes that another node has (rule "Syncs").
//!
//! Ops are lost when a link is down or a queue overflows. A sync repairs that while both nodes keep
//! accepting writes. It also copies a table to a new node.
//!
//! # Example
//!
//! Node B was cut off. Meanwhile node A overwrote `color` (A.2) and deleted `size`, which had the
//! dot A.1 (A.3).
//!
//! 1. **Request.** B, the *requester*, sends its `seen`, which covers only A.1, and a checksum for
//!    each origin.
//! 2. **Begin.** A, the *responder*, takes a copy of its `seen` and its live dots, and sends that
//!    `seen`.
//! 3. **Chunks.** A walks its table in short steps, and sends each record with a version that B
//!    lacks: here `color`. B adds A.2, and removes the older value in the same step.
//! 4. **End.** A sends the live dots of step 2. A has seen A.1, but A.1 is not live, so B removes
//!    `size`. No tombstone is needed.
//! 5. Last of all, B advances its `seen` to the `seen` that A sent in step 2.
//!
//! Invariant: `seen` advances only after all versions were added and all dead ones removed. So a
//! sync can break off at any point: the requester keeps what it has got, and requests again.
//!
//! # Files
//!
//! `requester.rs` and `responder.rs` are the two ends. The requester passes the response to one of
//! four *sinks*:
//!
//! - `merge.rs` merges the response into the table.
//! - `preview.rs` only counts what a merge would change.
//! - `estimate.rs` measures the memory that a merge would need.
//! - `overriding.rs` finds the writes of the losing side of a partition.
//!
//! All sinks use `removals.rs` to find the dead versions. `node/anti_entropy` decides when to sync,
//! and with which peer.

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
