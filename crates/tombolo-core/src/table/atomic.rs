//! Atomic operations on a table, executed by its leader (rule 12).

use super::Table;
use crate::atomic::{Decision, Done, KeyOperation, Reply, Request, Room};
use crate::clock::Dot;
use crate::entry::{Change, EntryRef};
use crate::id::Incarnation;
use crate::lease::{Committed, Duty, Served};
use crate::replica::Written;
use crate::store::Store;
use crate::time::Millis;
use alloc::sync::Arc;

impl<S: Store> Table<S> {
    /// Returns true if this node may execute atomic operations: it leads the island of the table
    /// and holds every lease. In a paused table atomic operations wait, as all writes do.
    pub fn leads(&self) -> bool {
        self.duty.serves && !self.paused
    }

    /// Sets this node's part in the leadership. The node machine calls this.
    pub fn set_duty(&mut self, duty: Duty) {
        self.duty = duty;
    }

    /// The peers to which the ops of `origin` must be passed on when they arrive from `from`.
    pub fn relays(&self, origin: Incarnation, from: Incarnation) -> &[Incarnation] {
        match &self.duty.relay {
            Some(relay) if relay.leader == origin && relay.parent == from => &relay.children,
            _ => &[],
        }
    }

    /// Number of executed requests that are remembered.
    pub fn remembered_requests(&self) -> usize {
        self.content.executed().len()
    }

    /// Returns the result of a request that has an answer already, or must not be executed here.
    /// `None` if the request is to be executed here and now.
    pub fn early_result(&self, request: &Request) -> Option<Served<'static>> {
        if !self.leads() {
            return Some(Served::Reply(Reply::Again));
        }
        self.duty.early_result(request, &self.content, &self.peers)
    }

    /// Remembers that the batch which begins with the write `first` has executed `request`, with this
    /// answer. The op of that write must carry the request.
    pub fn note_executed(&mut self, first: Dot, request: &Request, answer: Arc<[u8]>) {
        self.content.executed_by(first, (request.id, request.floor), Some(answer));
    }

    /// Executes a request for the change of one key, if this node leads. `shown` is the entry that
    /// readers see of the key: the core does not know the policy.
    ///
    /// The write must be sent to every attached peer, like any other write.
    pub fn serve(
        &mut self,
        now: Millis,
        request: &Request,
        operation: &KeyOperation,
        shown: Option<EntryRef<'_>>,
        room: Room,
        default_expires: Option<Millis>,
    ) -> Served<'_> {
        if let Some(served) = self.early_result(request) {
            return served;
        }
        let KeyOperation { key, expect, edit, tell_previous } = operation;
        let (value, expires, told) = match edit.decide(expect, *tell_previous, shown, room) {
            Decision::Put { value, expires, told } => {
                (Some(value), expires.or(default_expires), told)
            }
            Decision::Delete { told } => (None, None, told),
            Decision::Nothing => return Served::Reply(Reply::Done(Done::nothing())),
            Decision::Unmet(holds) => return Served::Reply(Reply::Unmet(holds)),
            Decision::Refused(refused) => return Served::Reply(Reply::Refused(refused)),
        };
        // The asker owns the record, which matters in tables with `owner_down=hide`.
        let change = match &value {
            Some(value) => Change::Put { value, expires, owner: Some(request.id.origin) },
            None => Change::Delete,
        };
        match self.content.execute(now, (request.id, request.floor), key, change, told.clone()) {
            Some(written) => Served::Wrote { written, value, told },
            None => Served::Reply(Reply::Done(Done::nothing())),
        }
    }

    /// Writes the changes of a procedure as one batch, if this node leads. For each key that the
    /// procedure read, `reads` has the entry that it saw, and the entry that readers see now. If
    /// any pair differs, the changes are based on stale values, and nothing is written.
    ///
    /// Calls `wrote` as [`Table::write_batch`] does. The op of the first write must carry the
    /// request.
    pub fn commit<'c>(
        &mut self,
        now: Millis,
        request: &Request,
        mut reads: impl Iterator<Item = (Option<EntryRef<'c>>, Option<EntryRef<'c>>)>,
        changes: impl IntoIterator<Item = (&'c [u8], Change<'c>)>,
        answer: Option<&Arc<[u8]>>,
        mut wrote: impl FnMut(usize, &Written<'_>),
    ) -> Committed {
        if let Some(served) = self.early_result(request) {
            return Committed::Served(served);
        }
        if reads.any(|(before, now)| before != now) {
            return Committed::Changed;
        }
        let mut first = None;
        let mut last = None;
        self.write_batch(now, changes, |number, written| {
            first = first.or(Some(written.dot));
            last = Some(written.dot);
            wrote(number, written);
        });
        let (Some(first), Some(last)) = (first, last) else { return Committed::Unwritten };
        self.content.executed_by(first, (request.id, request.floor), answer.cloned());
        Committed::Wrote(last)
    }
}
