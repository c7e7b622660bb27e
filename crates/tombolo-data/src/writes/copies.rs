//! Several writes of one object, in a bag where each owner has a copy of it (rule 11).

use super::{Kind, Write, Writes};
use tombolo_core::Incarnation;

impl Writes {
    /// Returns the writes that a later put of `record` does not replace: the last delete, and the
    /// copies since then.
    pub(crate) fn copies(&self, record: &[u8]) -> Vec<Write> {
        let Some(mut last) = self.get(record).cloned() else { return Vec::new() };
        let mut all = std::mem::take(&mut last.passing);
        all.push(last);
        all.split_off(all.iter().rposition(|it| it.kind == Kind::Delete).unwrap_or(0))
    }

    /// Has the commit make the writes `before` ahead of the put of `record`.
    pub(crate) fn keep_copies(&mut self, record: &[u8], mut before: Vec<Write>) {
        let Some(at) = self.records.find(record) else { return };
        let (_, write) = self.records.get_mut(at);
        before.retain(|it| it.kind != write.kind);
        self.bytes -= write.size(record);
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
