//! The history of a database, and the check of a node's content against it.
//!
//! A key has a *serial* history if each of its writers had applied all earlier writes of the key.
//! Such a key must be exactly what a single Redis would contain. Otherwise the history has
//! *forked*, and only the merge rules apply. For example, two sides of a partition increment a
//! counter by 1 and by 2. A node that has applied both must show 3.
//!
//! `facts.rs` decides for each write whether a node must show it. This module checks that the
//! content is made of such writes: nothing is missing, nothing removed is back, and numbers add up.

use super::content::{Content, Element, KeyContent, KeyEffect, Type};
use super::facts::{Applied, Commit, Expectation, Fact, FactKind, Facts, ObserverView};
use crate::violation::Invariant;
use std::collections::{BTreeMap, BTreeSet};

/// The violated invariant, and the details.
pub(crate) type ModelViolation = (Invariant, String);

/// All transactions of a database that wrote something.
#[derive(Default, Debug)]
pub(crate) struct History {
    commits: Vec<Commit>,
    keys: BTreeMap<String, KeyHistory>,
}

#[derive(Default, Debug)]
struct KeyHistory {
    facts: Facts,
    /// The value after each transaction that wrote the key, with the transaction's number.
    states: Vec<(usize, Option<KeyContent>)>,
    /// True once the rules promise nothing about the key any more. The key is then not checked.
    is_unchecked: bool,
    /// True once a TTL record or a counter reset may have been freed before every node had it. The
    /// rules promise nothing about writes that are concurrent with that.
    lost_ttl_or_reset: bool,
}

/// A process whose content is checked.
pub(crate) struct Observer {
    /// For each transaction, how much of it the process has applied.
    pub(crate) knows: Vec<Applied>,
    /// Number of transactions that existed when the process last received a sync message. A sync in
    /// progress may have brought the effects of any of them.
    pub(crate) synced_at: usize,
    /// The keys of which the process may lack elements that another node has kept alive
    /// (rule "Expired collections").
    pub(crate) unrestored: BTreeSet<String>,
    /// The keys of which the process may show a partial compaction of counter shards.
    pub(crate) half_compacted: BTreeSet<String>,
    /// The time of the process.
    pub(crate) time: u64,
    /// The latest time that any process has had.
    pub(crate) latest: u64,
}

impl History {
    /// Returns the number of transactions.
    pub(crate) fn len(&self) -> usize {
        self.commits.len()
    }

    /// Records a transaction. `after` is the model's content after it, with its effects.
    pub(crate) fn record(&mut self, commit: Commit, after: &Content) {
        let number = self.commits.len();
        self.commits.push(commit);
        for (name, effect) in &after.effects {
            let key = self.keys.entry(name.clone()).or_default();
            let item = after.keys.get(name);
            if key.states.last().is_none_or(|(last, _)| *last != number) {
                let lacks = |by: usize| self.commits[number].knew[by] != Applied::Fully;
                key.facts.has_forked |= key.states.iter().any(|(by, _)| lacks(*by));
                key.is_unchecked |= key.lost_ttl_or_reset && key.facts.has_forked;
                key.states.push((number, item.cloned()));
                if let Some(version) = self.commits[number].versions.get(name) {
                    key.facts.versions.insert(number, *version);
                }
            }
            key.facts.record(&self.commits, KeyEffect::clone(effect), item);
        }
    }

    /// Records that garbage collection or a resolution has replaced records that the given
    /// transactions wrote.
    pub(crate) fn freed(&mut self, commits: &BTreeSet<usize>) {
        let facts = self.keys.values_mut().flat_map(|key| &mut key.facts.all);
        facts.filter(|fact| commits.contains(&fact.by)).for_each(|fact| fact.may_be_freed = true);
    }

    /// Records that TTL updates were deleted, because a client had deleted the values that the
    /// transactions `commits` wrote to `key`.
    pub(crate) fn overtaken(&mut self, key: &str, commits: &BTreeSet<usize>) {
        let facts = self.keys.get_mut(key).into_iter().flat_map(|key| &mut key.facts.all);
        facts.filter(|fact| commits.contains(&fact.by)).for_each(|fact| fact.was_overtaken = true);
    }

    /// Records that a TTL record or a reset of a key was deleted, perhaps before it was stable.
    pub(crate) fn lost_ttl_or_reset(&mut self, key: &str) {
        let key = self.keys.entry(key.to_string()).or_default();
        key.lost_ttl_or_reset = true;
        key.is_unchecked |= key.facts.has_forked;
    }

    /// Records that a process with the transactions `knows` has reclaimed the TTL record of a key
    /// early, to free memory.
    pub(crate) fn reclaimed_early(&mut self, key: &str, knows: &[Applied]) {
        self.keys.entry(key.to_string()).or_default().facts.early_reclaimers.push(knows.to_vec());
    }

    /// Tests if a process with the transactions `knows` lacks a write of a key.
    pub(crate) fn lacks_write(&self, key: &str, knows: &[Applied]) -> bool {
        let mut states = self.keys.get(key).into_iter().flat_map(|key| &key.states);
        states.any(|(by, _)| knows[*by] != Applied::Fully)
    }

    /// Records that the history of a key is not serial, although its writers had all its writes.
    pub(crate) fn fork(&mut self, key: &str) {
        self.keys.entry(key.to_string()).or_default().facts.has_forked = true;
    }

    /// Records the writes of `key` that a process lacks, when the process executes commands on the
    /// key. `knows` has the transactions that it has applied.
    pub(crate) fn note_gaps(&mut self, key: &str, knows: &[Applied]) {
        let Some(KeyHistory { states, facts, .. }) = self.keys.get_mut(key) else { return };
        let lacked = states.iter().map(|(by, _)| *by).filter(|by| knows[*by] != Applied::Fully);
        lacked.for_each(|gap| facts.note_gap(&self.commits, knows, gap));
    }

    /// Ends all checks of a key.
    pub(crate) fn stop_checking(&mut self, key: &str) {
        self.keys.entry(key.to_string()).or_default().is_unchecked = true;
    }

    /// For `WATCH`: returns whether transactions beyond `knew` have written the key, and whether
    /// they have changed its value.
    ///
    /// A write to a key that has expired at `time` is no change, if the key keeps that deadline.
    /// For example, a long call increments the key before the deadline, and is committed after it.
    /// The leader then leaves the increment out.
    pub(crate) fn written_since(&self, key: &str, knew: &[Applied], time: u64) -> (bool, bool) {
        let Some(KeyHistory { states, is_unchecked, .. }) = self.keys.get(key) else {
            return (false, false);
        };
        let known = states.iter().take_while(|(by, _)| knew.get(*by) == Some(&Applied::Fully));
        let (old, new) = states.split_at(known.count());
        let old = old.last().and_then(|(_, state)| state.as_ref());
        let deadline = old.and_then(|old| old.expires).filter(|at| *at <= time);
        let stays_expired = |item: &KeyContent| deadline.is_some() && item.expires == deadline;
        let mut items = new.iter().filter_map(|(_, state)| state.as_ref());
        let is_changed = items.any(|item| Some(item) != old && !stays_expired(item));
        (*is_unchecked || !new.is_empty(), is_changed && !is_unchecked)
    }

    /// Tests if a key or one of its fields may have had a deadline by the time `latest`.
    pub(crate) fn may_expire(&self, key: &str, latest: u64) -> bool {
        self.keys.get(key).is_some_and(|key| key.is_unchecked || key.facts.has_deadline(0..=latest))
    }

    /// Tests if a writer of a key lacked an earlier write of it.
    pub(crate) fn has_forked(&self, key: &str) -> bool {
        self.keys.get(key).is_some_and(|key| key.facts.has_forked)
    }

    /// Tests if the history of a key is serial.
    pub(crate) fn is_serial(&self, key: &str) -> bool {
        self.keys.get(key).is_none_or(|key| !key.facts.has_forked && !key.is_unchecked)
    }

    /// Tests if a key may contain elements that readers do not see, and that a write may uncover.
    pub(crate) fn may_hide(&self, key: &str) -> bool {
        self.keys
            .get(key)
            .is_some_and(|key| key.is_unchecked || key.facts.has_several_types(&self.commits))
    }

    /// Checks the content that a process shows.
    pub(crate) fn check(&self, observer: &Observer, shown: &Content) -> Result<(), ModelViolation> {
        if let Some(name) = shown.keys.keys().find(|name| !self.keys.contains_key(*name)) {
            return Err((NOT_WRITTEN, format!("{name} exists")));
        }
        let Observer { knows, time, latest, .. } = observer;
        let reader = ObserverView { commits: &self.commits, knows, time: *time, latest: *latest };
        for (name, key) in self.keys.iter().filter(|(_, key)| !key.is_unchecked) {
            if observer.half_compacted.contains(name) {
                continue;
            }
            let item = shown.keys.get(name);
            let has_all_records = !observer.unrestored.contains(name);
            let serial = if has_all_records { key.check_serial(observer, item) } else { Ok(()) };
            let checked = serial.and_then(|()| key.check(&reader, item, has_all_records));
            checked.map_err(|(rule, text)| (rule, format!("{name} is {item:?}, but {text}")))?;
        }
        Ok(())
    }
}

const NOT_WRITTEN: Invariant = Invariant::RemovalsHold;
const STAYS: Invariant = Invariant::WritesStay;

impl KeyHistory {
    /// Checks a serial key against the sequential model, if it is clear which writes the process
    /// has.
    fn check_serial(
        &self,
        observer: &Observer,
        item: Option<&KeyContent>,
    ) -> Result<(), ModelViolation> {
        let has = |by: usize| observer.knows[by];
        let known = self.states.iter().take_while(|(by, _)| has(*by) == Applied::Fully).count();
        let is_ahead = |by: usize| has(by) == Applied::No && by >= observer.synced_at;
        // A node whose clock is ahead may have removed what has not expired here yet.
        let is_expiring = self.facts.has_deadline(observer.time + 1..=observer.latest);
        if self.facts.has_forked
            || is_expiring
            || !self.states[known..].iter().all(|(by, _)| is_ahead(*by))
        {
            return Ok(());
        }
        let state = self.states[..known].last().and_then(|(_, state)| state.as_ref());
        let expected = state.and_then(|state| state.at(observer.time));
        if expected.as_ref() == item {
            return Ok(());
        }
        Err((Invariant::OneRedis, format!("one Redis would hold {expected:?}")))
    }

    /// Checks the merge rules.
    fn check(
        &self,
        reader: &ObserverView<'_>,
        item: Option<&KeyContent>,
        has_all_records: bool,
    ) -> Result<(), ModelViolation> {
        let expectations: Vec<(&Fact, Expectation)> = self
            .facts
            .all
            .iter()
            .map(|fact| (fact, self.facts.expectation(reader, fact, has_all_records)))
            .collect();
        for (fact, _) in
            expectations.iter().filter(|(_, expectation)| *expectation == Expectation::Stays)
        {
            let is_covered = item.is_some_and(|item| {
                item.key_type < fact.key_type
                    || item.key_type == fact.key_type && item.position(&fact.name).is_some()
            });
            if !is_covered {
                return Err((STAYS, format!("nothing has removed {fact:?}")));
            }
        }
        let Some(item) = item else { return Ok(()) };
        for element in &item.elements {
            let is_its = |fact: &Fact| fact.key_type == item.key_type && fact.name == element.name;
            let its: Vec<_> =
                expectations.iter().copied().filter(|(fact, _)| is_its(fact)).collect();
            check_element(reader.commits, element, &its)?;
        }
        let expiry = self.facts.expiry(reader).filter(|_| item.key_type != Type::String);
        if let Some(expires) = expiry.filter(|expires| *expires != item.expires) {
            return Err((Invariant::LatestExpiryCounts, format!("that expiry is {expires:?}")));
        }
        if item.key_type == Type::List { self.check_order(item) } else { Ok(()) }
    }

    /// Checks that a list has its elements in the order in which each writer saw them, and none
    /// more often than it was pushed.
    fn check_order(&self, list: &KeyContent) -> Result<(), ModelViolation> {
        let rule = Invariant::ListOrder;
        let pushes = |name: &str| {
            self.facts
                .all
                .iter()
                .filter(|fact| fact.key_type == Type::List && fact.name == name)
                .count()
        };
        let mut positions: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (at, element) in list.elements.iter().enumerate() {
            positions.entry(&element.name).or_default().push(at);
        }
        if let Some((name, _)) =
            positions.iter().find(|(name, positions)| positions.len() > pushes(name))
        {
            return Err((rule, format!("{name} was not pushed so often")));
        }
        positions.retain(|name, _| pushes(name) == 1);
        let states = self.states.iter().filter_map(|(_, state)| state.as_ref());
        for state in states.filter(|state| state.key_type == Type::List) {
            if !state.elements.iter().filter_map(|one| positions.get(&*one.name)).is_sorted() {
                return Err((rule, format!("a writer saw {state:?}")));
            }
        }
        Ok(())
    }
}

/// Checks that an element's value is that of a write which may count, plus increments that may
/// count.
fn check_element(
    commits: &[Commit],
    element: &Element,
    facts: &[(&Fact, Expectation)],
) -> Result<(), ModelViolation> {
    let with = |wanted: Expectation| {
        facts.iter().filter(move |(_, expectation)| *expectation == wanted).map(|(fact, _)| *fact)
    };
    let amount = |fact: &Fact| match fact.kind {
        FactKind::Increment(amount) => Some(amount),
        FactKind::Value(_) => None,
    };
    let sure: i64 = with(Expectation::Stays).filter_map(amount).sum();
    let open: Vec<i64> = with(Expectation::Open).filter_map(amount).collect();
    let adds_up = |base: i64| {
        element.value.parse::<i64>().is_ok_and(|total| is_sum_of_some(total - base - sure, &open))
    };
    let staying: Vec<&Fact> =
        with(Expectation::Stays).filter(|fact| amount(fact).is_none()).collect();
    let explains = |fact: &Fact| {
        let FactKind::Value(value) = &fact.kind else { return staying.is_empty() && adds_up(0) };
        let is_latest = !staying.iter().any(|other| commits[other.by].outranks(&commits[fact.by]));
        // A value that is not a number must be shown as it is, whatever increments there are.
        let fits = value.parse().map_or(*value == element.value, adds_up);
        fits && (is_latest || fact.key_type == Type::List)
    };
    if with(Expectation::Stays).chain(with(Expectation::Open)).any(explains) {
        return Ok(());
    }
    let (invariant, diagnosis) = if facts.iter().any(|(fact, _)| amount(fact).is_some()) {
        (Invariant::MergedValues, "the increments do not add up")
    } else if with(Expectation::Expired).any(explains) {
        (Invariant::MergedValues, "an expired value is shown")
    } else if staying.is_empty() || with(Expectation::Removed).any(explains) {
        (NOT_WRITTEN, "a removed value is shown")
    } else {
        (Invariant::MergedValues, "the latest value is not shown")
    };
    Err((invariant, format!("{diagnosis}: {:?} has the writes {facts:#?}", element.name)))
}

/// Tests if some of the amounts, which are powers of two, add up to `total`.
fn is_sum_of_some(mut total: i64, amounts: &[i64]) -> bool {
    let mut amounts = amounts.to_vec();
    amounts.sort_unstable();
    for amount in amounts.into_iter().rev() {
        if amount <= total {
            total -= amount;
        }
    }
    total == 0
}
