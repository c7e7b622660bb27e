//! The results of a call, which its commands on data take one by one.

use std::iter::Peekable;

use tombolo_redis::protocol::Failure;
use tombolo_redis::spec::Done;
use tombolo_redis::{Ended, Replies};

/// The results that no command has taken yet.
pub(crate) enum CallResults<'a> {
    /// The replies of the commands that have run.
    Replies(Peekable<Replies<'a>>),
    /// The failure of the first command or transaction, if any. Those behind it have not run.
    First(Option<Failure>),
    /// The error that each command gets, because the client expects one reply for each.
    All(String),
}

impl<'a> CallResults<'a> {
    /// Takes the failure of the next command or transaction, if it has failed as a whole.
    pub(super) fn check(&mut self) -> Done {
        match self {
            CallResults::Replies(_) => Ok(()),
            CallResults::First(failure) => failure.take().map_or(Ok(()), Err),
            CallResults::All(error) => Err(Failure::other(&**error)),
        }
    }

    /// Takes the reply of the next command. `None` if it is a blocking one that has found nothing.
    pub(super) fn take(&mut self) -> Option<&'a [u8]> {
        let CallResults::Replies(replies) = self else { return None };
        match replies.next()? {
            Ended::Replied(replied) => Some(replied),
            Ended::Nothing => None,
        }
    }

    /// Returns true if a further command has a reply. One that has found nothing gets a turn of its
    /// own, and waits then.
    pub(super) fn has_more(&mut self) -> bool {
        match self {
            CallResults::Replies(replies) => matches!(replies.peek(), Some(Ended::Replied(_))),
            CallResults::First(_) => false,
            CallResults::All(_) => true,
        }
    }
}
