//! Several writes of one object, in a bag where each owner has a copy of it (rule 11).

use super::{Kind, Write, Writes};
use tombolo_core::Incarnation;

impl Writes {
    /// Returns the writes that a later put of `record` does not replace: the last delete of all
    /// copies, and the puts, renewals and withdrawals since then.
    pub(crate) fn copies(&self, record: &[u8]) -> Vec<Write> {
        let Some(mut last) = self.get(record).cloned() else { return Vec::new() };
        let mut all = std::mem::take(&mut last.passing);
        all.push(last);
        let deletes_all = |it: &Write| it.kind == Kind::Delete && it.only_of.is_none();
        all.split_off(all.iter().rposition(deletes_all).unwrap_or(0))
    }

    /// Turns the delete of `record` that was just made into a withdrawal of the copy of `owner`.
    pub(crate) fn restrict_delete(&mut self, record: &[u8], owner: Incarnation) {
        let Some(at) = self.records.find(record) else { return };
        let (_, write) = self.records.get_mut(at);
        debug_assert_eq!(write.kind, Kind::Delete);
        write.only_of = Some(owner);
    }

    /// Has the commit make the writes `before` ahead of the write of `kind` that was just made.
    pub(crate) fn keep_copies(&mut self, record: &[u8], kind: Kind, mut before: Vec<Write>) {
        let Some(at) = self.records.find(record) else { return };
        let (_, write) = self.records.get_mut(at);
        before.retain(|it| (it.kind, it.only_of) != (kind, write.only_of));
        self.bytes -= write.size(record);
        // For a renewal, `Writes::set` keeps the earlier kind, which may be another owner's.
        write.kind = kind;
        write.passing = before;
        self.bytes += write.size(record);
    }
}

impl Write {
    /// The owner of the copy that is written, as [`Kind::Put`] names it. `None` for a delete.
    pub(crate) fn copy_of(&self) -> Option<Option<Incarnation>> {
        match self.kind {
            Kind::Delete => None,
            Kind::Put(owner) => Some(owner),
            Kind::Renew(owner, _) => Some(Some(owner)),
        }
    }
}
