//! Messages that `openraft` has in another form than the protocol, or in none that can be encoded.

use crate::types::{LogId, TypeConfig, Vote};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

/// A request for a vote, or for a pre-vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    vote: Vote,
    last_entry: Option<LogId>,
    /// True if a leader has asked the candidate to take over.
    is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> WireVoteRequest {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        WireVoteRequest {
            vote,
            last_entry: last_log_id,
            is_transfer: leadership_transfer_from.is_some(),
        }
    }
}

impl WireVoteRequest {
    /// Returns the request for a voter whose own vote is `own`.
    ///
    /// The protocol does not name the leader that hands over, so it counts as this voter's. A late
    /// request can then depose a later leader. That costs an election, and no read: none relies on
    /// a lease.
    pub(crate) fn to(self, own: Vote) -> VoteRequest<TypeConfig> {
        let leadership_transfer_from = self.is_transfer.then_some(own);
        VoteRequest { vote: self.vote, last_log_id: self.last_entry, leadership_transfer_from }
    }
}

/// The entries that a request to append asks for.
#[derive(Clone, Copy)]
pub(crate) struct AppendRange {
    /// The entry that the follower must have.
    previous: Option<LogId>,
    /// The last one that it has afterwards.
    pub(crate) last: Option<LogId>,
}

impl AppendRange {
    pub(crate) fn of(request: &AppendEntriesRequest<TypeConfig>) -> AppendRange {
        let previous = request.prev_log_id;
        AppendRange {
            previous,
            last: request.entries.last().map(|entry| entry.log_id).or(previous),
        }
    }
}

/// The result of a request to append.
#[derive(Serialize, Deserialize)]
pub(crate) enum WireAppendResult {
    All,
    /// The follower has the entries up to this one.
    UpTo(Option<LogId>),
    /// The follower lacks the previous entry.
    Conflict,
    HigherVote(Vote),
}

impl WireAppendResult {
    pub(crate) fn new(
        requested: AppendRange,
        result: AppendResult<TypeConfig>,
    ) -> WireAppendResult {
        match result {
            Ok(last) if last == requested.last => WireAppendResult::All,
            Ok(last) => WireAppendResult::UpTo(last),
            Err(AppendError::Conflict { log_id: _, hint: _ }) => WireAppendResult::Conflict,
            Err(AppendError::HigherVote(vote)) => WireAppendResult::HigherVote(vote),
        }
    }

    /// Reverses [`WireAppendResult::new`]. `None` for a conflict with no previous entry, which cannot be.
    pub(crate) fn result(self, requested: AppendRange) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            WireAppendResult::All => Ok(requested.last),
            WireAppendResult::UpTo(last) => Ok(last),
            WireAppendResult::Conflict => {
                Err(AppendError::Conflict { log_id: requested.previous?, hint: None })
            }
            WireAppendResult::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}
