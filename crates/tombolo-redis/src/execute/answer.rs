//! The answer to a call: the replies as the client gets them, followed by a trailer and its length.

use serde::{Deserialize, Serialize};

use super::notes::SideEffects;
use crate::protocol::Failure;

#[derive(Serialize, Deserialize)]
pub(super) enum Trailer {
    /// The length of each reply. It is 0 for a blocking command that found nothing.
    Executed(Vec<usize>, SideEffects),
    /// A script has to run in the database with this number.
    OtherDatabase(u8),
    /// The call has used up a fixed allowance of work.
    NeedsLongRun,
    /// The call has failed with this error.
    Failed(String),
    /// The call has to wait for other clients.
    WaitersAhead,
}

impl Trailer {
    /// Completes an answer that begins with `replies`.
    pub(super) fn append_to(&self, replies: Vec<u8>) -> Vec<u8> {
        let start = replies.len();
        let mut response = postcard::to_extend(self, replies).expect("a vector takes any bytes");
        response.extend(((response.len() - start) as u64).to_le_bytes());
        response
    }
}

/// The answer to a [`Call`](crate::Call).
#[derive(Debug)]
pub struct CallResponse<'a> {
    /// The results of the commands that were executed, in their order.
    pub replies: CommandOutcomes<'a>,
    /// The other effects of these commands.
    pub side_effects: SideEffects,
}

impl<'a> CallResponse<'a> {
    /// Returns true if the call has failed as a whole, and has done nothing.
    pub fn has_failed(bytes: &[u8]) -> bool {
        let is_bare = bytes
            .split_last_chunk()
            .is_some_and(|(rest, length)| rest.len() as u64 == u64::from_le_bytes(*length));
        is_bare && CallResponse::parse(bytes).is_err()
    }

    /// Reads what [`serve`](crate::serve) has returned.
    ///
    /// # Errors
    ///
    /// If the call has failed as a whole, and has written nothing. Also if the answer is damaged.
    pub fn parse(bytes: &'a [u8]) -> Result<CallResponse<'a>, Failure> {
        let damaged = || {
            Failure::other(
                "UNCERTAIN the leader's reply could not be decoded; the command may or may not \
                 have taken effect; read the key before retrying",
            )
        };
        let (rest, length) = bytes.split_last_chunk().ok_or_else(damaged)?;
        let start = (rest.len() as u64).checked_sub(u64::from_le_bytes(*length));
        let (rest, trailer) = rest.split_at(start.ok_or_else(damaged)? as usize);
        match postcard::from_bytes(trailer).map_err(|_| damaged())? {
            Trailer::Executed(lengths, side_effects) => {
                let total = lengths.iter().try_fold(0, |sum: usize, it| sum.checked_add(*it));
                total.filter(|total| *total == rest.len()).ok_or_else(damaged)?;
                Ok(CallResponse {
                    replies: CommandOutcomes { rest, lengths: lengths.into_iter() },
                    side_effects,
                })
            }
            Trailer::WaitersAhead => Err(Failure::WaitersAhead),
            Trailer::OtherDatabase(number) => Err(Failure::OtherDatabase(number)),
            Trailer::NeedsLongRun => Err(Failure::NeedsLongRun),
            Trailer::Failed(text) => Err(Failure::Other(text)),
        }
    }
}

/// The results of the commands of a call.
#[derive(Debug)]
pub struct CommandOutcomes<'a> {
    rest: &'a [u8],
    lengths: std::vec::IntoIter<usize>,
}

/// The result of one command of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome<'a> {
    /// The encoded reply, which may be an error.
    Replied(&'a [u8]),
    /// A blocking command found no element.
    WouldBlock,
}

impl<'a> Iterator for CommandOutcomes<'a> {
    type Item = CommandOutcome<'a>;

    fn next(&mut self) -> Option<CommandOutcome<'a>> {
        let reply = self.rest.split_off(..self.lengths.next()?)?;
        Some(if reply.is_empty() {
            CommandOutcome::WouldBlock
        } else {
            CommandOutcome::Replied(reply)
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.lengths.size_hint()
    }
}

impl ExactSizeIterator for CommandOutcomes<'_> {}
