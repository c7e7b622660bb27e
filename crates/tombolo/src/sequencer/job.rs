//! A request as its leader has it.

use std::sync::Arc;
use tombolo_core::RequestId;
use tombolo_data::Call;

/// The name that stands for a call which cannot be decoded. No node has such a procedure.
const UNREADABLE: &str = "tombolo.unreadable";

/// A request that waits at the leader, or is being executed.
pub(crate) struct Job<T> {
    pub(crate) id: RequestId,
    /// The only term in which the job may be executed. See [`Backend::term`](super::Backend::term).
    pub(crate) term: u64,
    /// The encoded call.
    pub(crate) call: Arc<[u8]>,
    /// The rest of the request, which only the back end reads.
    pub(crate) ticket: T,
}

impl<T> Job<T> {
    #[inline]
    pub(super) fn decode(&self) -> Call<'_> {
        Call::decode(&self.call).unwrap_or(Call { procedure: UNREADABLE, ..Call::default() })
    }
}
