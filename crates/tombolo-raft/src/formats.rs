//! Messages that `openraft` has in another form than the protocol, or in none that can be encoded.

use crate::types::{LogId, Types, Vote};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

/// A request for a vote, or for a pre-vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct Candidacy {
    vote: Vote,
    last_entry: Option<LogId>,
    /// True if a leader has asked the candidate to take over.
    is_transfer: bool,
}

impl From<VoteRequest<Types>> for Candidacy {
    fn from(request: VoteRequest<Types>) -> Candidacy {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Candidacy { vote, last_entry: last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

impl Candidacy {
    /// Returns the request for a voter whose own vote is `own`.
    ///
    /// The protocol does not name the leader that hands over, so it counts as this voter's. A late
    /// request can then depose a later leader. That costs an election, and no read: none relies on
    /// a lease.
    pub(crate) fn to(self, own: Vote) -> VoteRequest<Types> {
        let leadership_transfer_from = self.is_transfer.then_some(own);
        VoteRequest { vote: self.vote, last_log_id: self.last_entry, leadership_transfer_from }
    }
}

/// The entries that a request to append asks for.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    /// The entry that the follower must have.
    previous: Option<LogId>,
    /// The last one that it has afterwards.
    pub(crate) last: Option<LogId>,
}

impl Span {
    pub(crate) fn of(request: &AppendEntriesRequest<Types>) -> Span {
        let previous = request.prev_log_id;
        Span { previous, last: request.entries.last().map(|entry| entry.log_id).or(previous) }
    }
}

/// The result of a request to append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Appended {
    All,
    /// The follower has the entries up to this one.
    UpTo(Option<LogId>),
    /// The follower lacks the previous entry.
    Conflict,
    HigherVote(Vote),
}

impl Appended {
    pub(crate) fn new(asked: Span, result: AppendResult<Types>) -> Appended {
        match result {
            Ok(last) if last == asked.last => Appended::All,
            Ok(last) => Appended::UpTo(last),
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Appended::Conflict,
            Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
        }
    }

    /// Reverses [`Appended::new`]. `None` for a conflict with no previous entry, which cannot be.
    pub(crate) fn result(self, asked: Span) -> Option<AppendResult<Types>> {
        Some(match self {
            Appended::All => Ok(asked.last),
            Appended::UpTo(last) => Ok(last),
            Appended::Conflict => {
                Err(AppendError::Conflict { log_id: asked.previous?, hint: None })
            }
            Appended::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}
