//! Anti-entropy: a *sync* brings one node all writes that another node has (rule "Syncs").
//!
//! Ops are lost when a link is down or a queue overflows. A sync repairs that while both nodes keep
//! accepting writes. It also copies a table to a new node.
//!
//! # Example
//!
//! Nodes A and B both have the keys `size` (A.1) and `color` (A.2). Then B is cut off. Meanwhile A
//! overwrites `color` (A.3) and deletes `size` (A.4).
//!
//! 1. **Request.** B, the *requester*, sends its `seen`, which is {A.2}, and for each origin a
//!    checksum of that origin's live values.
//! 2. **Begin.** A, the *responder*, takes a copy of its `seen` and its live dots, and sends that
//!    `seen`.
//! 3. **Chunks.** A *walks* (scans) its table in short steps, and sends each record with a version
//!    that B lacks: here `color`. B adds A.3, and removes A.2 in the same step.
//! 4. **End.** A sends the live dots of step 2. A has seen A.1, but A.1 is not live, so B removes
//!    `size`. No tombstone is needed.
//! 5. Last of all, B advances its `seen` to the `seen` that A sent in step 2.
//!
//! Invariant: `seen` advances only after all versions were added and all dead ones removed. So a
//! sync can break off at any point: the requester keeps what it has got, and requests again.
//!
//! # Terms
//!
//! - A *client key* is a key as clients know it, such as a hash. It may have many records.
//! - A *page* is a block in which the store packs elements of one collection. A chunk may carry
//!   entire pages instead of single records.
//! - A *pending removal* is a dot that was removed although `seen` does not cover it yet. For
//!   example, B.9 replaces A.4, and arrives first. The node then refuses A.4 when it arrives.
//! - A *reclaimed* dot is neither live nor dead: its record was freed on one node only, usually
//!   because it had expired. A sync *restores* the record from a node on which it is still valid.
//! - The *high-water mark* is a version vector of all writes whose effects the records may already
//!   show. The table is *catching up* while its `seen` does not cover the mark.
//!
//! # Files
//!
//! `requester.rs` and `responder.rs` are the two ends. The requester passes the response to one of
//! four consumers, which are called *sinks*:
//!
//! - `merge.rs` merges the response into the table.
//! - `estimate.rs` measures the memory that a merge would need.
//! - `blocked_merge.rs` has two: one only counts what a merge would change, and the other finds the
//!   writes of the losing side of a partition.
//!
//! All sinks use `removals.rs` to find the dead versions. `node/anti_entropy.rs` decides when to
//! sync, and with which peer.

mod blocked_merge;
mod estimate;
mod merge;
mod removals;
mod requester;
mod responder;

pub use blocked_merge::{ExclusiveWrite, Preview};
pub(crate) use estimate::{MemoryCheck, MemoryDemand};
pub use estimate::{MemoryNeed, MemoryUse};
pub use merge::SyncReport;
pub use removals::MAX_SMALL_KEY_ENTRIES;
pub use requester::{FinishStep, SyncGoal, SyncProgress, SyncStage, Syncs};
pub use responder::{ResponseStep, Responses};
