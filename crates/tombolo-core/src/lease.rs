//! The right of this node to execute atomic operations on a table (rule 12).

use crate::atomic::{Reply, RequestId};
use crate::clock::Dot;
use crate::content::Content;
use crate::executed::Execution;
use crate::progress::Peers;
use crate::replica::Written;
use crate::store::Store;
use alloc::boxed::Box;
use alloc::sync::Arc;

/// The leases that the leader of a table holds. The node machine requests and grants them.
#[derive(Default, Debug)]
pub struct Lease {
    /// True if this node leads the island, and holds the lease of every member.
    held: bool,
}

/// The result of a request at the leader.
#[derive(Debug)]
pub enum Served<'a> {
    /// The request was executed by a write, which must be sent and waited for.
    Wrote {
        /// The write that executed the request.
        written: Written<'a>,
        /// The value that was written; none for a delete.
        value: Option<Box<[u8]>>,
        /// The result to return to the asker.
        told: Option<Arc<[u8]>>,
    },
    /// The request was executed earlier. The reply must wait until that write is acknowledged.
    Known {
        /// The earlier write that executed the request.
        dot: Dot,
        /// The result to return to the asker.
        told: Option<Arc<[u8]>>,
        /// True if the result was too large to be remembered.
        lost: bool,
    },
    /// Nothing was written, so the reply can be sent at once.
    Reply(Reply),
    /// The asker no longer waits for the request.
    Stale,
}

/// The result of committing the changes of a procedure.
#[derive(Debug)]
pub enum Committed {
    /// The changes were written. Carries the last write, whose acknowledgement the reply must wait
    /// for.
    Wrote(Dot),
    /// Nothing was to be written, so the answer can go out at once.
    Unwritten,
    /// A key that the procedure read has changed since. Nothing was written: run the procedure
    /// again.
    Changed,
    /// The request has an answer already, or must not be executed here.
    Served(Served<'static>),
}

impl Lease {
    /// Returns true if this node holds the lease of every member of its island.
    pub fn is_held(&self) -> bool {
        self.held
    }

    /// Sets the flag that this node holds the leases of all members of its island.
    pub fn set_held(&mut self, held: bool) {
        self.held = held;
    }

    /// Returns the result of a request that was executed before, or must not be executed. `None` if
    /// the request is to be executed now.
    pub fn early_result<S: Store>(
        &self,
        id: RequestId,
        content: &Content<S>,
        peers: &Peers,
    ) -> Option<Served<'static>> {
        let asker = id.origin;
        let executed = content.executed();
        // Tables with `owner_down=hide` accept no write for a superseded process.
        if id.number < executed.floor(asker) || content.replica().refuses_owner(asker) {
            return Some(Served::Stale);
        }
        if let Some(Execution { dot, told, lost, .. }) = executed.find(id) {
            // The syncs for the leases brought every event of this island. A missing write is on
            // another island, or lost.
            if !peers.has_taken_in(*dot, content.replica()) {
                return Some(Served::Reply(Reply::Uncertain));
            }
            return Some(Served::Known { dot: *dot, told: told.clone(), lost: *lost });
        }
        None
    }
}
