//! The leases of clients that have records in a table (rule 20).

use crate::client_lease::{ClientLease, Lapse, LeaseId};
use crate::clock::Dot;
use crate::id::Incarnation;
use crate::store::Store;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The state of all leases, as it follows from the table's records.
#[derive(Default, Debug)]
pub(super) struct Leases {
    all: BTreeMap<LeaseId, Known>,
    /// The leases whose grant or term has changed, and was not read since.
    stale: Vec<LeaseId>,
}

#[derive(Debug)]
struct Known {
    /// `None` without a grant.
    granted: Option<ClientLease>,
    is_live: bool,
    /// Number of the records that were written with the lease.
    owned: usize,
    /// Number of the entries of the grant and the term.
    kept: usize,
    /// The first of all these writes that came here. Its writer has seen the grant.
    first: Dot,
}

/// The leases that have begun or stopped to show their records, each with true if it has any.
pub(super) type Turned = Vec<(LeaseId, bool)>;

impl Leases {
    /// Counts the event `dot` of `owner` as added or removed, if it belongs to a lease.
    pub(super) fn count(&mut self, dot: Dot, owner: Incarnation, by: isize) {
        let kept = LeaseId::of_keeper(owner);
        let Some(id) = kept.or(LeaseId::of_owner(owner)) else { return };
        let new = Known { granted: None, is_live: false, owned: 0, kept: 0, first: dot };
        let known = self.all.entry(id).or_insert(new);
        let count = if kept.is_some() { &mut known.kept } else { &mut known.owned };
        *count = count.saturating_add_signed(by);
        self.stale.extend(kept);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    #[inline]
    pub(super) fn are_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    /// Returns true if `owner` is a lease that shows its records.
    pub(super) fn shows(&self, owner: Incarnation) -> bool {
        LeaseId::of_owner(owner).and_then(|id| self.all.get(&id)).is_some_and(|it| it.is_live)
    }

    /// The leases that show their records, as owners.
    pub(super) fn live(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.all.iter().filter(|(_, it)| it.is_live).map(|(id, _)| id.owner())
    }

    /// Returns true if a lease has records that it does not show.
    pub(super) fn hides_any(&self) -> bool {
        self.all.values().any(|it| !it.is_live && it.owned > 0)
    }

    /// Reads the leases that have changed.
    pub(super) fn refresh(&mut self, store: &impl Store, time: Millis) -> Turned {
        let mut turned = Turned::new();
        for id in core::mem::take(&mut self.stale) {
            let Some(known) = self.all.get_mut(&id) else { continue };
            known.granted = ClientLease::read(id, &|key, see| store.entries(key, see));
            turned.extend(known.turn(time).then_some((id, known.owned > 0)));
        }
        turned
    }

    /// Notes the terms that have ended by `time`, and forgets the leases without records.
    pub(super) fn tick(&mut self, time: Millis) -> Turned {
        let turned = self
            .all
            .iter_mut()
            .filter_map(|(id, known)| known.turn(time).then_some((*id, known.owned > 0)));
        let turned = turned.collect();
        self.all.retain(|_, known| known.owned + known.kept > 0);
        turned
    }

    /// Returns the owners and keepers of the leases whose grant was deleted.
    ///
    /// A grant that is missing may also be on its way. But this node has every write that a member
    /// had seen before a stable one.
    pub(super) fn ended(&self, is_stable: impl Fn(Dot) -> bool) -> BTreeSet<Incarnation> {
        let ended = self.all.iter().filter(|(_, it)| it.granted.is_none() && is_stable(it.first));
        ended.flat_map(|(id, _)| [id.owner(), id.keeper()]).collect()
    }

    /// Returns the writes that the leases need whose term has ended by `time`. Without `time`, all
    /// leases end.
    pub(super) fn lapses(
        &self,
        time: Option<Millis>,
        is_stable: impl Fn(Dot) -> bool,
    ) -> impl Iterator<Item = (LeaseId, Lapse)> {
        self.all.iter().filter_map(move |(id, known)| {
            let Some(time) = time else { return (known.kept > 0).then_some((*id, Lapse::End)) };
            let lease = known.granted?;
            match lease.witness {
                Some(witness) => is_stable(witness).then_some((*id, Lapse::End)),
                None => (lease.until <= time).then_some((*id, Lapse::Witness(lease))),
            }
        })
    }
}

impl Known {
    /// Brings `is_live` up to date. Returns true if it has changed.
    fn turn(&mut self, time: Millis) -> bool {
        let is_live = self.granted.is_some_and(|lease| lease.is_live(time));
        core::mem::replace(&mut self.is_live, is_live) != is_live
    }
}
