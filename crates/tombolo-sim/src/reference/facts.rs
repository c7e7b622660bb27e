//! Works out what the merge rules say about each write of one key.
//!
//! A *fact* is one write of an element: a value or an increment. For example, node A runs
//! `SADD k0 x`, and node B then runs `SREM k0 x`. This gives one fact, which the second transaction
//! has removed. A node that has applied only the first transaction must show `x`, and a node that
//! has applied both must not.
//!
//! The rules leave some cases open, and a node may have applied a transaction only in part. So the
//! `Expectation` for a fact has three kinds: the node must show it, must not show it, or may do
//! either. When in doubt the model allows both, because a false alarm would make a seed fail.

use super::content::{Element, KeyContent, KeyEffect, Type};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Milliseconds by which the version of a TTL record may be ahead of the time of its command
/// (rule "Expired collections").
const MAX_LEAD: u64 = 16;

/// How many of a transaction's writes a process has applied: none, some or all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Applied {
    No,
    Partly,
    Fully,
}

/// A transaction that wrote something. Transactions are numbered in the order of the simulation.
#[derive(Clone, Debug)]
pub(crate) struct Commit {
    /// The range from the time at which the transaction ran to the time of its last HLC timestamp.
    pub(crate) times: RangeInclusive<u64>,
    /// The latest time that any process had used when the transaction committed.
    pub(crate) latest: u64,
    /// The timestamps of its writes, which order concurrent values.
    pub(crate) timestamps: RangeInclusive<u64>,
    /// For each earlier transaction, how much of it the writer had applied.
    pub(crate) knew: Vec<Applied>,
    /// The transactions with a record that this one has replaced, directly or through others.
    pub(crate) replaced: BTreeSet<usize>,
    /// The versions of the TTL records that it wrote, by key.
    pub(crate) versions: BTreeMap<String, u64>,
}

/// An element's value, or an increment of it.
#[derive(Clone, Debug)]
pub(super) struct Fact {
    /// Number of the transaction that wrote the fact.
    pub(super) by: usize,
    pub(super) key_type: Type,
    pub(super) name: String,
    pub(super) kind: FactKind,
    /// The earliest expiry that the fact itself was ever given.
    expires: Option<u64>,
    /// Expiry of the key when the fact was written.
    key_expires: Option<u64>,
    /// The transactions that changed the fact's own expiry.
    ttl_updated_by: Vec<usize>,
    /// The transactions with later increments of the same counter shard, up to the fact's removal.
    /// Each may have stored the fact again, as a part of the shard's total.
    included_by: Vec<usize>,
    /// The time of the latest write that has stored the fact. That is its own write, or a later
    /// increment whose counter shard includes it.
    stored_at: u64,
    /// The transaction that has surely seen and removed the fact.
    removed_by: Option<usize>,
    /// True if some transaction may have removed the fact.
    may_be_removed: bool,
    /// True if the garbage collection of some node may have freed the fact.
    pub(super) may_be_freed: bool,
    /// True if a node may have deleted a TTL update of the fact, because a client had deleted it.
    pub(super) was_overtaken: bool,
    /// True if a writer stored the fact beside a fact of a type that wins, because the writer
    /// lacked a write between the two, such as a delete of the key.
    is_hidden_by_gap: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum FactKind {
    Value(String),
    Increment(i64),
}

/// A change of the expiry that covers a key's elements and increments.
#[derive(Clone, Copy, Debug)]
struct Expiry {
    by: usize,
    deadline: Option<u64>,
    /// True if a client set or removed the expiry of a collection. Otherwise the change is a side
    /// effect, which may or may not have been written.
    is_explicit: bool,
}

/// What the merge rules require of a fact, for one process at one time. `Stays` must be shown,
/// `Removed` and `Expired` must not be shown, and `Open` allows both.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Expectation {
    Stays,
    Open,
    Removed,
    Expired,
}

/// The process whose content is checked, with the transactions that it has applied.
pub(super) struct ObserverView<'a> {
    pub(super) commits: &'a [Commit],
    pub(super) knows: &'a [Applied],
    pub(super) time: u64,
    /// The latest time that any process has had.
    pub(super) latest: u64,
}

/// Everything that was ever written to a key.
#[derive(Default, Debug)]
pub(super) struct Facts {
    pub(super) all: Vec<Fact>,
    expiries: Vec<Expiry>,
    /// The versions of the key's TTL records, by transaction.
    pub(super) versions: BTreeMap<usize, u64>,
    /// True once a writer of the key lacked an earlier write of it, so that the history is not
    /// serial.
    pub(super) has_forked: bool,
    /// For each process that reclaimed a TTL record early to free memory, the transactions that it
    /// had applied.
    pub(super) early_reclaimers: Vec<Vec<Applied>>,
}

/// Returns how much of transaction `other` the writer of transaction `by` had applied.
pub(super) fn knew(commits: &[Commit], by: usize, other: usize) -> Applied {
    if by == other {
        Applied::Fully
    } else {
        commits[by].knew.get(other).copied().unwrap_or(Applied::No)
    }
}

impl Fact {
    /// Tests if the fact must be gone on a process that has applied the transactions `knows`.
    fn is_removed_for(&self, commits: &[Commit], knows: &[Applied]) -> bool {
        let Some(by) = self.removed_by else { return false };
        // A TTL update that the remover had not seen may bring the value back, briefly or
        // permanently.
        let saw = |write: &usize| knew(commits, by, *write) == Applied::Fully;
        // A removal names the last version of a record (rule "Applying ops"). An earlier version
        // stays until the writes between them have arrived.
        let between = self.ttl_updated_by.iter().chain(&self.included_by).filter(|it| saw(it));
        between.chain([&by]).all(|it| knows[*it] == Applied::Fully)
            && self.ttl_updated_by.iter().all(saw)
    }

    /// Tests if the fact ends with the expiry of its key. A string has an expiry of its own.
    fn is_part(&self) -> bool {
        self.key_type != Type::String || matches!(self.kind, FactKind::Increment(_))
    }
}

impl Facts {
    /// Records an effect of the last transaction. `after` is the key after that transaction.
    pub(super) fn record(
        &mut self,
        commits: &[Commit],
        effect: KeyEffect,
        after: Option<&KeyContent>,
    ) {
        let by = commits.len() - 1;
        let key_expires = after.and_then(|item| item.expires);
        let fact = |key_type, name, kind, expires| Fact {
            by,
            key_type,
            name,
            kind,
            expires,
            key_expires,
            ttl_updated_by: Vec::new(),
            included_by: Vec::new(),
            stored_at: *commits[by].times.end(),
            removed_by: None,
            may_be_removed: false,
            may_be_freed: false,
            was_overtaken: false,
            is_hidden_by_gap: false,
        };
        match effect {
            KeyEffect::Put(key_type, Element { name, value, expires }) => {
                if key_type != Type::List {
                    self.remove(commits, key_type, &name);
                }
                self.all.push(fact(key_type, name, FactKind::Value(value), expires));
            }
            KeyEffect::Add(key_type, name, amount, taken) => {
                let field = after.and_then(|item| Some(&item.elements[item.position(&name)?]));
                let expires = field.and_then(|field| field.expires);
                for at in self.seen(commits, key_type, &name) {
                    let earlier = &mut self.all[at];
                    if matches!(earlier.kind, FactKind::Increment(_)) {
                        earlier.stored_at = earlier.stored_at.max(*commits[by].times.end());
                        let is_included = commits[by].replaced.contains(&earlier.by);
                        earlier
                            .included_by
                            .extend((is_included && earlier.removed_by.is_none()).then_some(by));
                    }
                }
                self.all.push(fact(key_type, name, FactKind::Increment(amount), expires));
                // The increments of a counter take over the expiry of the string that it started
                // from.
                if key_type == Type::String {
                    // A later command of the transaction may have given the key another expiry.
                    if taken.is_some() && taken != key_expires {
                        self.expiries.push(Expiry { by, deadline: taken, is_explicit: false });
                    }
                    self.expiries.push(Expiry { by, deadline: key_expires, is_explicit: false });
                }
            }
            KeyEffect::Remove(key_type, name) => self.remove(commits, key_type, &name),
            KeyEffect::UpdateTtl(key_type, element) => self.update_ttl(commits, key_type, &element),
            KeyEffect::Expire(key_type, deadline) => {
                self.expiries.push(Expiry { by, deadline, is_explicit: key_type != Type::String });
            }
            KeyEffect::CreateOrDelete => {
                self.expiries.push(Expiry { by, deadline: None, is_explicit: false });
                // Deleting or replacing a key also removes the hidden elements of types that have
                // lost a conflict.
                for at in 0..self.all.len() {
                    let fact = &self.all[at];
                    let is_known = knew(commits, by, fact.by) > Applied::No;
                    self.all[at].may_be_removed |=
                        is_known && (fact.is_hidden_by_gap || self.is_hidden(commits, fact));
                }
            }
        }
    }

    /// Returns the positions of an element's facts that the last transaction may have seen.
    fn seen(&self, commits: &[Commit], key_type: Type, name: &str) -> Vec<usize> {
        let is_seen = |at: &usize| {
            let fact = &self.all[*at];
            let is_known = knew(commits, commits.len() - 1, fact.by) > Applied::No;
            fact.key_type == key_type && fact.name == name && is_known
        };
        (0..self.all.len()).filter(is_seen).collect()
    }

    fn remove(&mut self, commits: &[Commit], key_type: Type, name: &str) {
        let by = commits.len() - 1;
        let seen = self.seen(commits, key_type, name);
        // Of equal elements of a list only one is removed.
        let is_meant = key_type != Type::List || seen.len() == 1;
        for at in seen {
            let fact = &self.all[at];
            // The removal names the fact only if nothing else can have removed the fact before.
            let was_there = knew(commits, by, fact.by) == Applied::Fully
                && !(fact.may_be_removed || fact.may_be_freed)
                && !self.may_expire(commits, fact, commits[by].latest);
            let fact = &mut self.all[at];
            fact.may_be_removed = true;
            if is_meant && was_there {
                fact.removed_by = Some(by);
            }
        }
    }

    fn update_ttl(&mut self, commits: &[Commit], key_type: Type, updated: &Element) {
        for at in self.seen(commits, key_type, &updated.name) {
            let fact = &mut self.all[at];
            fact.ttl_updated_by.push(commits.len() - 1);
            fact.expires = fact.expires.into_iter().chain(updated.expires).min();
            // A TTL update replaces the concurrent values that readers did not see.
            fact.may_be_removed |=
                matches!(&fact.kind, FactKind::Value(own) if *own != updated.value);
        }
    }

    /// Tests if any deadline of the key or of an element lies in `times`.
    pub(super) fn has_deadline(&self, times: RangeInclusive<u64>) -> bool {
        let of_key = self.expiries.iter().filter_map(|expiry| expiry.deadline);
        let of_elements = self.all.iter().filter_map(|fact| fact.expires);
        of_key.chain(of_elements).any(|deadline| times.contains(&deadline))
    }

    /// Tests if some process may have seen the fact expire by the time `latest`.
    pub(super) fn may_expire(&self, commits: &[Commit], fact: &Fact, latest: u64) -> bool {
        let times = commits[fact.by].time() + 1..=latest;
        let mut of_key = self.expiries.iter().filter_map(|expiry| expiry.deadline);
        fact.expires.is_some_and(|deadline| deadline <= latest)
            || fact.is_part() && of_key.any(|deadline| times.contains(&deadline))
    }

    /// Tests if neither a client nor an expiry may have removed the fact.
    fn is_untouched(&self, commits: &[Commit], fact: &Fact, latest: u64) -> bool {
        !fact.may_be_removed && !self.may_expire(commits, fact, latest)
    }

    /// Returns the time of the transaction `by`, plus the lead of its TTL record
    /// (rule "Expired collections").
    fn ranks_at(&self, commits: &[Commit], by: usize) -> u64 {
        let time = commits[by].time();
        let version = self.versions.get(&by).copied().unwrap_or(time);
        version.clamp(time, time.saturating_add(MAX_LEAD))
    }

    /// Tests if the expiry change at index `at` wins over the one at index `other`.
    fn overrules(&self, commits: &[Commit], at: usize, other: usize) -> bool {
        let mine = self.expiries[at].by;
        let theirs = self.expiries[other].by;
        if other < at && knew(commits, mine, theirs) == Applied::Fully {
            return true;
        }
        let is_concurrent = other < at || knew(commits, theirs, mine) == Applied::No;
        // A side effect that leaves the expiry as it is writes nothing, so its time does not count.
        let is_later =
            self.expiries[at].is_explicit && self.ranks_at(commits, theirs) < commits[mine].time();
        other == at || is_concurrent && is_later
    }

    /// Returns the expiry that a collection must have, or `None` if the rules leave it open.
    pub(super) fn expiry(&self, reader: &ObserverView<'_>) -> Option<Option<u64>> {
        let all = 0..self.expiries.len();
        let is_latest =
            |at: &usize| all.clone().all(|one| self.overrules(reader.commits, *at, one));
        let latest = self.expiries[all.clone().rfind(is_latest)?];
        let has_all = self.expiries.iter().all(|one| reader.knows[one.by] == Applied::Fully);
        let is_ahead = latest.deadline.is_none_or(|deadline| deadline > reader.latest);
        (latest.is_explicit && has_all && is_ahead).then_some(latest.deadline)
    }

    /// Tests if the fact has certainly expired because of the expiry change at index `at`.
    fn has_ended(&self, reader: &ObserverView<'_>, at: usize, fact: &Fact) -> bool {
        let Expiry { by, deadline: Some(deadline), is_explicit } = self.expiries[at] else {
            return false;
        };
        let commits = reader.commits;
        let is_own =
            fact.key_expires == Some(deadline) && fact.stored_at == *commits[fact.by].times.end();
        let is_late = is_explicit && fact.stored_at < deadline;
        let leaves_it = |other: usize| {
            let theirs = self.expiries[other];
            let is_after = knew(commits, theirs.by, by) == Applied::Fully
                && commits[theirs.by].time() >= deadline;
            let is_overruled =
                self.overrules(commits, at, other) && reader.knows[theirs.by] == Applied::Fully;
            is_overruled || is_after || theirs.deadline == Some(deadline)
        };
        (is_explicit || by == fact.by)
            && (is_own || is_late)
            && deadline <= reader.time
            && reader.knows[by] == Applied::Fully
            && (0..self.expiries.len()).all(leaves_it)
    }

    /// Records that a writer with the transactions `knows` lacks the transaction `gap`. The missing
    /// transaction may have deleted the key before it got another type, so the writer may store
    /// both types.
    pub(super) fn note_gap(&mut self, commits: &[Commit], knows: &[Applied], gap: usize) {
        for at in 0..self.all.len() {
            let fact = &self.all[at];
            let hides = |other: &Fact| {
                let (older, newer) = if fact.by < other.by { (fact, other) } else { (other, fact) };
                other.key_type < fact.key_type
                    && (older.by..=newer.by).contains(&gap)
                    && !older.is_removed_for(commits, knows)
                    && knows[older.by].min(knows[newer.by]) > Applied::No
            };
            self.all[at].is_hidden_by_gap |= self.all.iter().any(hides);
        }
    }

    /// Tests if concurrent writes have given the key another type, which wins over that of the
    /// fact.
    fn is_hidden(&self, commits: &[Commit], fact: &Fact) -> bool {
        self.is_hidden_by(commits, fact, |_| true)
    }

    /// Tests if the fact may have been deleted because another type won. A TTL update of a deleted
    /// value hides the fact only for a moment, and must not cause that.
    fn may_have_lost(&self, commits: &[Commit], fact: &Fact) -> bool {
        let latest = commits[fact.by].latest;
        self.is_hidden_by(commits, fact, |it| {
            !it.was_overtaken || self.may_expire(commits, it, latest)
        })
    }

    /// Does the same as [`Facts::is_hidden`], but an earlier fact that a TTL update has kept alive
    /// counts only if `lasts` is true for it.
    fn is_hidden_by(&self, commits: &[Commit], fact: &Fact, lasts: impl Fn(&Fact) -> bool) -> bool {
        let meets = |other: &Fact| {
            are_concurrent(commits, fact.by, other.by)
                || self.is_extended_concurrently(commits, fact, other)
                || self.is_extended_concurrently(commits, other, fact) && lasts(other)
        };
        self.all.iter().any(|other| other.key_type < fact.key_type && meets(other))
    }

    /// Tests if one node may have extended the TTL of the fact `old`, while another node wrote
    /// `new` after `old` had expired or was deleted there.
    fn is_extended_concurrently(&self, commits: &[Commit], old: &Fact, new: &Fact) -> bool {
        let is_beside = |by: &usize| old.by < *by && are_concurrent(commits, *by, new.by);
        let extends = |it: &Expiry| {
            is_beside(&it.by) && it.deadline.is_none_or(|at| at > commits[new.by].time())
        };
        let is_extended = || {
            (old.is_part() && self.expiries.iter().any(extends))
                && self.may_expire(commits, old, commits[new.by].latest)
        };
        old.by < new.by && (old.ttl_updated_by.iter().any(is_beside) || is_extended())
    }

    /// Tests if a concurrent value of the same element may have a later timestamp than the fact.
    fn is_outranked(&self, commits: &[Commit], fact: &Fact) -> bool {
        let is_value =
            |fact: &Fact| fact.key_type != Type::List && matches!(fact.kind, FactKind::Value(_));
        self.all.iter().any(|other| {
            (other.key_type, &other.name) == (fact.key_type, &fact.name)
                && (is_value(other) && is_value(fact))
                && !commits[fact.by].outranks(&commits[other.by])
                && are_concurrent(commits, fact.by, other.by)
        })
    }

    /// Tests if concurrent transactions, or a gap, gave the key several types.
    pub(super) fn has_several_types(&self, commits: &[Commit]) -> bool {
        self.all.iter().any(|fact| fact.is_hidden_by_gap || self.is_hidden(commits, fact))
    }

    /// Tests if the fact is one of several concurrent writes of a hash field, one of which has
    /// expired. Until the expired write is removed, either its expiry or that of the others may
    /// apply to the field.
    fn is_field_ambiguous(&self, fact: &Fact, latest: u64) -> bool {
        let writes =
            || self.all.iter().filter(|it| it.key_type == Type::Hash && it.name == fact.name);
        self.has_forked
            && fact.key_type == Type::Hash
            && writes().count() > 1
            && writes().any(|write| write.expires.is_some_and(|at| at <= latest))
    }

    /// Tests if some process reclaimed a TTL record early while it lacked a write that stored the
    /// fact.
    fn was_missed(&self, fact: &Fact) -> bool {
        self.early_reclaimers.iter().any(|knows| {
            let lacks = |by: &usize| knows.get(*by) != Some(&Applied::Fully);
            lacks(&fact.by) || fact.included_by.iter().any(lacks)
        })
    }

    /// Returns what the rules require of a fact on `reader`. `has_all_records` is false if the
    /// reader may lack reclaimed records of the key, such as its TTL record.
    pub(super) fn expectation(
        &self,
        reader: &ObserverView<'_>,
        fact: &Fact,
        has_all_records: bool,
    ) -> Expectation {
        let commits = reader.commits;
        if fact.is_removed_for(commits, reader.knows) {
            return Expectation::Removed;
        }
        if self.is_field_ambiguous(fact, reader.latest) {
            return Expectation::Open;
        }
        let is_over = fact.expires.is_some_and(|deadline| deadline <= reader.time);
        let ends = |at: usize| self.has_ended(reader, at, fact);
        if is_over && fact.ttl_updated_by.is_empty() {
            return Expectation::Expired;
        }
        if fact.is_part() && (0..self.expiries.len()).any(ends) {
            // An element that arrives late is visible until a sync restores the TTL record, which
            // the element's writer has kept.
            let may_show = !has_all_records && self.was_missed(fact);
            return if may_show { Expectation::Open } else { Expectation::Expired };
        }
        let is_open = reader.knows[fact.by] != Applied::Fully
            || !self.is_untouched(commits, fact, reader.latest)
            || fact.may_be_freed
                && (self.may_have_lost(commits, fact) || self.is_outranked(commits, fact));
        if is_open { Expectation::Open } else { Expectation::Stays }
    }
}

fn are_concurrent(commits: &[Commit], one: usize, two: usize) -> bool {
    knew(commits, one.max(two), one.min(two)) != Applied::Fully
}

impl Commit {
    /// Tests if all writes of this transaction count as later than those of `other`.
    pub(super) fn outranks(&self, other: &Commit) -> bool {
        self.timestamps.start() > other.timestamps.end()
    }

    fn time(&self) -> u64 {
        *self.times.start()
    }
}
