//! The requesting side of a sync (rule 4a, and what the asker does with 4b to 4d).

use super::damage::Damage;
use super::join::{self, Join, SyncReport};
use super::overriding::{ExclusiveWrite, Overriding};
use super::preview::{Preview, Previewing};
use super::removals::{Dead, Removals};
use super::survey::{self, MemoryUse, Need, Survey};
use crate::client_lease::LeaseId;
use crate::clock::{Dot, Dots, VersionVector, digest_part};
use crate::content::Content;
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::message::{Ask, Begin, Chunk, OpRef, Purpose, Rest, SyncBody, SyncEnd};
use crate::progress::Peers;
use crate::replica::Written;
use crate::stability::Stability;
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Number of origins up to which a request names all of them.
const ORIGINS_NAMED: usize = 256;

/// Number of responses, running or broken off, whose [`PartialKeys`] are remembered.
const MAX_REMEMBERED_RESPONSES: usize = 64;

/// The aim of a sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Aim {
    /// Merge the peer's table into this one.
    Join,
    /// Fetch one part of the peer's table, before a join asks for the rest.
    Fill {
        /// Number of the part, from 0.
        index: u32,
        /// Number of parts.
        of: u32,
    },
    /// Show what a join would change.
    Look,
    /// Find the writes that only the peer's island made, so that this island can override them.
    Override,
    /// Find the memory that a join would need.
    Survey,
}

impl Aim {
    fn purpose(self) -> Purpose {
        match self {
            Aim::Join => Purpose::Join,
            Aim::Fill { index, of } => Purpose::Fill { index, of },
            Aim::Look | Aim::Override | Aim::Survey => Purpose::Look,
        }
    }
}

/// Progress of a sync response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncProgress {
    /// Number of entries that the responder announced.
    pub expected: u64,
    /// Number of entries received so far.
    pub received: u64,
    /// The time at which the request was sent.
    pub since: Millis,
}

/// Stages of a sync at the asker. A sync may break off after any stage. Entries that have arrived
/// then stay, and `seen` advances only in the last step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Checkpoint {
    /// The request was sent, and no response has arrived yet.
    Asked,
    /// The response has begun with the responder's `seen`.
    Begun,
    /// Some of the entries have arrived.
    Receiving,
    /// All entries have arrived, and the live dots of the responder. Nothing was removed yet.
    Ended,
    /// Events that are dead at the responder are being removed.
    Removing,
    /// No sync is open: the last sync completed, or was abandoned.
    Closed,
}

/// The result of one step of a sync's final phase (rule 4d).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finished {
    /// No complete response from the peer is waiting to be applied.
    Nothing,
    /// Some keys were scanned, and more steps follow.
    Walked,
    /// The response reflects writes that are still on their way. Try again later (rule 16).
    Waits,
    /// The join is complete: `seen` includes that of the peer at its capture.
    Complete(SyncReport),
    /// One part of the peer's table has arrived.
    Filled(SyncReport),
    /// The preview of a join.
    Looked(Preview),
    /// Keys that only the peer's island deleted.
    Exclusive(Vec<ExclusiveWrite>),
    /// All exclusive writes and deletes of the peer were returned.
    Overridden,
    /// The response was measured and not merged. Abandon the sync, or
    /// [prune](crate::Table::prune) (rule 19).
    Surveyed(Need),
    /// The records that are dead at the peer were removed. The join must be requested again.
    Pruned,
}

/// The syncs that a table requested, by peer.
#[derive(Default)]
pub struct Syncs {
    open: BTreeMap<Incarnation, Open>,
    /// The peers that may hold reclaimed records, and were not asked since that became known.
    offers: BTreeSet<Incarnation>,
    /// The peers whose last response had a member that was not taken back.
    refused: BTreeSet<Incarnation>,
    /// By the session number of each response that is still arriving, or has broken off.
    partial_keys: BTreeMap<u64, PartialKeys>,
    last_session: u64,
    damage: Damage,
    overriding: Overriding,
}

/// The collections of which one response may have brought only a part.
///
/// The responder walks one key after the other. Each step of that walk sends a chunk with the pages
/// that it has met, and then chunks with the other records. So a collection is incomplete only if
/// the last chunk of records has ended with it, or one of the last two chunks of pages had a part.
#[derive(Default)]
struct PartialKeys {
    of_records: Option<Box<[u8]>>,
    of_pages: [Vec<Box<[u8]>>; 2],
}

impl PartialKeys {
    fn follow<S: Store>(&mut self, chunk: &Chunk) {
        if chunk.pages.is_empty() {
            let last = chunk.keys.last().map(|last| S::locate(&last.key));
            self.of_records = last.filter(|last| last.part.is_some()).map(|last| last.key.into());
            return;
        }
        let parts = chunk.pages.iter().filter(|page| !page.is_entire_key);
        self.of_pages.swap(0, 1);
        self.of_pages[1] = parts.map(|page| page.key.clone()).collect();
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.of_pages.iter().flatten().chain(&self.of_records).any(|partial| **partial == *key)
    }
}

/// A sync that was requested, and is not complete.
struct Open {
    session: u64,
    aim: Aim,
    sink: Sink,
    /// The time at which the last message of the response arrived.
    heard: Millis,
    /// The `seen` that the request carried. The response names only the components that differ.
    asked: VersionVector,
    /// `seen` of the responder at its capture, once the response has begun.
    seen: Option<VersionVector>,
    progress: SyncProgress,
    /// The pending removals, once all entries have arrived.
    removals: Option<Removals>,
}

impl Open {
    /// The writes that the response brings, if it is being merged and has not ended.
    fn arriving_writes(&self) -> Option<&VersionVector> {
        self.seen.as_ref().filter(|_| matches!(self.sink, Sink::Join(_)) && self.removals.is_none())
    }

    fn entries_left(&self) -> u64 {
        self.progress.expected.saturating_sub(self.progress.received)
    }

    /// Returns true if `other` brings at least three quarters of the writes of this join, has at
    /// most twice as many entries left, and arrives at least half as fast.
    fn is_duplicate_of(&self, other: &Open, now: Millis) -> bool {
        let Some((writes, other_writes)) = self.arriving_writes().zip(other.arriving_writes())
        else {
            return false;
        };
        let mut lacking = 0_u128;
        let mut exclusive = 0_u128;
        for (origin, seq) in writes.iter() {
            let here = self.asked.reach(origin);
            lacking += u128::from(seq.saturating_sub(here));
            exclusive += u128::from(seq.saturating_sub(here.max(other_writes.reach(origin))));
        }
        let rate = |open: &Open| {
            open.progress.received as f64 / (now.since(open.progress.since) as f64 + 1.0)
        };
        4 * exclusive <= lacking
            && other.entries_left() / 2 <= self.entries_left()
            && 2.0 * rate(other) >= rate(self)
    }
}

/// The consumer of a sync response.
enum Sink {
    Join(Join),
    Fill(Join),
    Preview(Previewing),
    Survey(Survey),
    /// Finds writes to override. The state is in [`Overriding`], because it outlives a single sync.
    Override,
}

impl Syncs {
    /// Requests a sync with `peer`, replacing any open one. Returns the session number and the
    /// request.
    ///
    /// If there are many origins, those that are gone for good are sent only as a digest, except
    /// for the digest parts listed in `whole`.
    pub fn request<S: Store>(
        &mut self,
        content: &Content<S>,
        stability: &Stability,
        peer: Incarnation,
        aim: Aim,
        whole: Vec<u8>,
        now: Millis,
    ) -> (u64, SyncBody) {
        assert!(!matches!(aim, Aim::Fill { index, of } if index >= of), "{aim:?} names no part");
        // Use a new session number, so that late messages of an earlier response are recognised.
        self.last_session += 1;
        if aim == Aim::Join {
            self.offers.remove(&peer);
        }
        let replica = content.replica();
        let damaged = match aim {
            Aim::Join => self.damage.take(peer, stability.difference(peer, replica)),
            _ => BTreeSet::new(),
        };
        let seen = replica.origins().seen_vector();
        let sink = match aim {
            Aim::Join => Sink::Join(Join::new(!damaged.is_empty(), replica.lease_reclaims())),
            Aim::Fill { .. } => Sink::Fill(Join::default()),
            Aim::Look => Sink::Preview(Previewing::default()),
            Aim::Survey => Sink::Survey(Survey::default()),
            Aim::Override => {
                self.overriding.begin(peer, replica.origins().seen(peer));
                Sink::Override
            }
        };
        // The responder assumes that omitted origins are equal, so name the digest parts of damaged
        // origins in full.
        let parts = damaged.iter().map(|origin| digest_part(*origin) as u8);
        let whole: BTreeSet<u8> = parts.chain(whole).collect();
        // The request omits the damaged origins, so that the responder sends all of their events
        // again.
        let asked: VersionVector =
            seen.iter().filter(|(origin, _)| !damaged.contains(origin)).collect();
        let ask = ask(content, stability, peer, &asked, whole.into_iter().collect(), aim);
        let open = Open {
            session: self.last_session,
            aim,
            sink,
            heard: now,
            asked,
            seen: None,
            progress: SyncProgress { since: now, ..SyncProgress::default() },
            removals: None,
        };
        self.open.insert(peer, open);
        (self.last_session, SyncBody::Ask(ask))
    }

    /// Notes that a sync with `peer` is due, even if one is open (rule 18).
    pub fn on_offer(&mut self, peer: Incarnation) {
        self.offers.insert(peer);
    }

    /// Forgets the offer of `peer`.
    pub fn decline_offer(&mut self, peer: Incarnation) {
        self.offers.remove(&peer);
    }

    /// Returns true if `peer` shows a member that is reclaimed and hidden here. It may renew it.
    pub fn has_refused(&self, peer: Incarnation) -> bool {
        self.refused.contains(&peer)
    }

    /// Returns true if `peer` has offered a sync that was not requested yet.
    pub fn has_offer(&self, peer: Incarnation) -> bool {
        self.offers.contains(&peer)
    }

    /// Returns true if no sync is open or offered.
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.offers.is_empty()
    }

    /// Returns true if a response, running or broken off, may have brought only a part of the
    /// collection `key`.
    pub fn may_have_cut(&self, key: &[u8]) -> bool {
        self.partial_keys.values().any(|keys| keys.contains(key))
    }

    /// The number of the last session.
    pub fn last_session(&self) -> u64 {
        self.last_session
    }

    /// The time of the last activity in the open sync with `peer`; `None` if no sync is open.
    pub fn heard(&self, peer: Incarnation) -> Option<Millis> {
        self.open.get(&peer).map(|open| open.heard)
    }

    /// Notes that a message of `peer` is arriving, which may belong to the open sync.
    pub fn hear(&mut self, peer: Incarnation, now: Millis) {
        if let Some(open) = self.open.get_mut(&peer) {
            open.heard = now;
        }
    }

    /// The aim of the open sync with `peer`, if it has that session number.
    pub fn aim(&self, peer: Incarnation, session: u64) -> Option<Aim> {
        self.open.get(&peer).filter(|open| open.session == session).map(|open| open.aim)
    }

    /// The writes that the open join with `peer` brings. `None` before the response has begun, and
    /// after all of it has arrived.
    pub(crate) fn joined_writes(&self, peer: Incarnation) -> Option<&VersionVector> {
        let open = self.open.get(&peer)?;
        open.seen.as_ref().filter(|_| open.aim == Aim::Join && open.removals.is_none())
    }

    /// Returns another peer whose running join makes the join `session` with `peer` redundant, if
    /// at least `min_entries` of that join are still to come.
    pub(crate) fn find_source(
        &self,
        (peer, session): (Incarnation, u64),
        min_entries: u64,
        now: Millis,
    ) -> Option<Incarnation> {
        let open = self.open.get(&peer).filter(|open| open.session == session)?;
        if open.entries_left() < min_entries {
            return None;
        }
        let mut others = self.open.iter().filter(|(other, _)| **other != peer);
        others.find(|(_, other)| open.is_duplicate_of(other, now)).map(|(source, _)| *source)
    }

    /// The last step that the sync with `peer` reached.
    pub fn checkpoint(&self, peer: Incarnation) -> Checkpoint {
        let Some(open) = self.open.get(&peer) else { return Checkpoint::Closed };
        match &open.removals {
            Some(removals) if removals.is_begun() => Checkpoint::Removing,
            Some(_) => Checkpoint::Ended,
            None if open.progress.received > 0 => Checkpoint::Receiving,
            None if open.seen.is_some() => Checkpoint::Begun,
            None => Checkpoint::Asked,
        }
    }

    /// The open syncs that change the table, with their progress.
    pub fn progress(&self) -> impl Iterator<Item = (Incarnation, SyncProgress)> + '_ {
        let joins = self.open.iter().filter(|(_, open)| open.aim.purpose() != Purpose::Look);
        joins.map(|(peer, open)| (*peer, open.progress))
    }

    /// Abandons the sync with `peer`. Entries that arrived stay, and `seen` has not moved (rule
    /// 4e).
    pub fn abandon(&mut self, peer: Incarnation) {
        self.open.remove(&peer);
    }

    /// Abandons all open syncs.
    pub fn abandon_all(&mut self) {
        self.open.clear();
    }

    /// Forgets `peer`, whose link is gone.
    pub fn forget(&mut self, peer: Incarnation) {
        self.open.remove(&peer);
        self.offers.remove(&peer);
        self.refused.remove(&peer);
        self.overriding.forget(peer);
        self.damage.forget(peer);
    }

    /// Notes the beginning of a response. Returns `seen` of the responder at its capture, if the
    /// sync is open.
    pub fn on_begin(
        &mut self,
        peer: Incarnation,
        session: u64,
        begin: &Begin,
        now: Millis,
    ) -> Option<VersionVector> {
        let open = self.session(peer, session, now)?;
        open.progress.expected = begin.lacking;
        let seen = open.asked.with_changes(&begin.seen);
        if let Sink::Join(join) | Sink::Fill(join) = &mut open.sink {
            join.on_begin(&seen);
        }
        open.seen = Some(seen.clone());
        Some(seen)
    }

    /// Turns the join with `peer` into a survey, if `chunk` or the rest of the response does not
    /// fit `memory`. Of a join that `is_admitted`, only the chunk must fit.
    ///
    /// Returns the bytes that the join is expected to add after `chunk`, or 0 if there is no join.
    pub fn check_room<S: Store>(
        &mut self,
        content: &Content<S>,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        memory: MemoryUse,
        is_admitted: bool,
    ) -> u64 {
        let open = self.open.get_mut(&peer).filter(|open| open.session == session);
        let Some(Open { sink, progress, seen: Some(seen), .. }) = open else { return 0 };
        let Sink::Join(join) = sink else { return 0 };
        let later = progress.expected.saturating_sub(progress.received + chunk.entries());
        let replica = content.replica();
        let known = (&*seen, &join.reclaimed);
        if chunk.entries() > 0
            && !join.growth.allows(replica, (chunk, later), known, memory, is_admitted)
        {
            *sink = Sink::Survey(join.survey(replica));
            return 0;
        }
        join.growth.expected(later)
    }

    /// Returns true if the join with `peer` does not fit `memory`, and a survey would find hardly
    /// anything to prune. A table that can evict then skips the survey, which would transfer the
    /// response twice. The table is catching up after `true`, so that no piece waits.
    pub fn skip_survey<S: Store>(
        &mut self,
        content: &mut Content<S>,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        memory: MemoryUse,
    ) -> bool {
        let open = self.open.get(&peer).filter(|open| open.session == session);
        let Some(Open { sink: Sink::Join(join), progress, seen: Some(seen), .. }) = open else {
            return false;
        };
        let later = progress.expected.saturating_sub(progress.received + chunk.entries());
        let replica = content.replica();
        // `check_room` adds the chunk to the join's own estimate.
        let mut growth = join.growth;
        let skips = chunk.entries() > 0
            && !growth.allows(replica, (chunk, later), (seen, &join.reclaimed), memory, false)
            && survey::has_little_to_prune(replica, seen, memory);
        if skips {
            content.replica_mut().run_ahead(join.horizon().iter());
        }
        skips
    }

    /// Makes the complete survey of `peer` remove the records that are dead there.
    pub fn prune<S: Store>(&mut self, content: &mut Content<S>, peer: Incarnation) {
        if let Some(Open { sink: Sink::Survey(survey), removals: Some(removals), .. }) =
            self.open.get_mut(&peer)
        {
            survey.prune(content, removals);
        }
    }

    /// Takes in a chunk of a response. Returns exclusive writes, if the sync is to find them. A
    /// join keeps up to `room` bytes from the readers.
    pub fn on_chunk<S: Store>(
        &mut self,
        content: &mut Content<S>,
        (peer, session): (Incarnation, u64),
        chunk: &Chunk,
        room: usize,
        now: Millis,
    ) -> Vec<ExclusiveWrite> {
        let Some(open) = self.open.get_mut(&peer) else { return Vec::new() };
        // Chunks of an earlier session may still arrive after a new request.
        let Some(seen) = open.seen.as_ref().filter(|_| open.session == session) else {
            return Vec::new();
        };
        open.heard = now;
        open.progress.received += chunk.entries();
        // The chunk was read after the capture, and may miss events that died since.
        let mut seen = seen.clone();
        seen.join(&chunk.seen_since);
        if matches!(open.sink, Sink::Join(_)) && chunk.entries() > 0 {
            self.partial_keys.entry(session).or_default().follow::<S>(chunk);
            if self.partial_keys.len() > MAX_REMEMBERED_RESPONSES {
                self.partial_keys.pop_first();
            }
        }
        let mut exclusive = Vec::new();
        let merged = match &mut open.sink {
            Sink::Join(join) => join.on_chunk(content, chunk, seen, room),
            Sink::Fill(join) => join.on_chunk(content, chunk, seen, 0),
            Sink::Preview(preview) => (chunk.without_pages::<S>())
                .map(|chunk| preview.on_chunk(content.replica(), &chunk, &seen)),
            Sink::Survey(survey) => (chunk.without_pages::<S>())
                .map(|chunk| survey.on_chunk(content.replica(), &chunk, &seen)),
            Sink::Override => (chunk.without_pages::<S>())
                .map(|chunk| exclusive = self.overriding.on_chunk(content, &chunk)),
        };
        // The end of the response would claim the records of the malformed page.
        if merged.is_err() {
            self.abandon(peer);
        }
        exclusive
    }

    /// Notes the end of a response: the live dots of the responder, and the dots that it removed
    /// ahead. [`Syncs::finish_step`] applies them.
    pub fn on_done<S: Store>(
        &mut self,
        content: &Content<S>,
        peer: Incarnation,
        session: u64,
        end: SyncEnd,
        now: Millis,
    ) {
        let Some(open) = self.open.get_mut(&peer).filter(|open| open.session == session) else {
            return;
        };
        open.heard = now;
        if let (Some(seen), Aim::Join) = (&open.seen, open.aim) {
            self.damage.search(peer, &open.asked, seen, &end.live, content.replica());
        }
        open.removals = Some(Removals::new(end));
    }

    /// Returns true if the sync with `peer` is in its final phase, applying removals.
    pub fn is_finishing(&self, peer: Incarnation) -> bool {
        self.open.get(&peer).is_some_and(|open| open.removals.is_some())
    }

    /// Does a bounded step of the final phase of the sync with `peer`. `seen` advances in the last
    /// step, once nothing is left to remove. So an interrupted sync leaves `seen` unchanged.
    pub fn finish_step<S: Store>(
        &mut self,
        content: &mut Content<S>,
        peers: &mut Peers,
        peer: Incarnation,
        room: usize,
    ) -> Finished {
        let Some(open) = self.open.get_mut(&peer) else { return Finished::Nothing };
        let (Some(seen), Some(removals)) = (&open.seen, &mut open.removals) else {
            return Finished::Nothing;
        };
        match &mut open.sink {
            // A first filling covers only one part of the keys, so it must neither remove entries
            // nor advance `seen`.
            Sink::Fill(_) => {}
            Sink::Join(join) => {
                join.release(content, room, Some((seen, removals.end())));
                if let Some(dead) = removals.step(seen, content.replica(), true) {
                    join.keep_dead(dead);
                    join.release(content, room, Some((seen, removals.end())));
                    return Finished::Walked;
                }
                if join.restore_surplus_grants(content, seen, removals.end()) {
                    return Finished::Walked;
                }
                if join.on_end(content, seen, room) {
                    return Finished::Waits;
                }
            }
            Sink::Preview(preview) => {
                if let Some(mut dead) = removals.step(seen, content.replica(), false) {
                    // A join deletes nothing that only has expired there.
                    dead.retain(|dead| !dead.dot.is_in(&removals.end().reclaimed));
                    preview.on_dead(content.replica(), &dead);
                    return Finished::Walked;
                }
            }
            Sink::Survey(survey) => {
                if survey.step(content, seen, removals) {
                    return Finished::Walked;
                }
                if !survey.is_pruning() {
                    return Finished::Surveyed(survey.need(content.replica(), seen));
                }
            }
            Sink::Override => {
                if let Some(dead) = removals.step(seen, content.replica(), false) {
                    // A record that is live here and dead at the peer was deleted by the other
                    // island, unless its lease has only timed out there.
                    let deleted = dead.into_iter().filter(|Dead { key, dot, .. }| {
                        let has_timed_out = dot.is_in(&removals.end().reclaimed)
                            && content.replica().lease_of_event(key, *dot).is_some();
                        !has_timed_out && !key.starts_with(&LeaseId::RECORDS)
                    });
                    let exclusive =
                        deleted.map(|dead| ExclusiveWrite { key: dead.key, writes: Vec::new() });
                    return Finished::Exclusive(exclusive.collect());
                }
            }
        }
        self.close(content, peers, peer)
    }

    /// The `seen` and the horizon of the response of `peer`, if it [waits](Finished::Waits).
    pub fn waiting(&self, peer: Incarnation) -> Option<(&VersionVector, &VersionVector)> {
        let open = self.open.get(&peer)?;
        let Sink::Join(join) = &open.sink else { return None };
        Some((open.seen.as_ref()?, join.horizon()))
    }

    /// Adds the values of `ops` that are dead at `peer` to the removals of its waiting response.
    /// The search could not find them, because the ops were waiting too.
    pub fn on_late_ops(&mut self, peer: Incarnation, ops: &[OpRef<'_>]) {
        if let Some(Open {
            sink: Sink::Join(join),
            seen: Some(seen),
            removals: Some(removals),
            ..
        }) = self.open.get_mut(&peer)
        {
            join.keep_dead(ops.iter().filter_map(|op| removals.find_in(op, seen)).collect());
        }
    }

    /// Makes the table catch up with the responses that have waited for `patience` milliseconds.
    pub fn end_waits<S: Store>(&mut self, content: &mut Content<S>, now: Millis, patience: u64) {
        for open in self.open.values_mut() {
            if let Sink::Join(join) = &mut open.sink {
                join.end_wait(content, now, patience);
            }
        }
    }

    /// Ends a complete sync with `peer`.
    pub fn close<S: Store>(
        &mut self,
        content: &mut Content<S>,
        peers: &mut Peers,
        peer: Incarnation,
    ) -> Finished {
        let Some(open) = self.open.remove(&peer) else { return Finished::Nothing };
        match open.sink {
            Sink::Fill(join) => Finished::Filled(join.report()),
            Sink::Join(mut join) => {
                // Both are present: `finish_step` has checked that.
                if let Some((seen, end)) =
                    open.seen.as_ref().zip(open.removals.as_ref().map(Removals::end))
                {
                    join.merge_rest(content, Some((seen, end)));
                    join::claim(content, peers, seen, end);
                    join.restore_grants(content, (seen, end), usize::MAX);
                }
                self.partial_keys.remove(&open.session);
                if content.replica().is_whole() && self.open.is_empty() {
                    self.partial_keys.clear();
                }
                // This very sync may have removed the lifetime that hid the member.
                if !join.has_refused {
                    self.refused.remove(&peer);
                } else if self.refused.insert(peer) {
                    self.offers.insert(peer);
                }
                Finished::Complete(join.report())
            }
            Sink::Preview(preview) => Finished::Looked(preview.into_preview()),
            Sink::Survey(_) => Finished::Pruned,
            Sink::Override => {
                self.overriding.end(peer);
                Finished::Overridden
            }
        }
    }

    /// Overrides the exclusive writes `exclusive` of another island. See [`Overriding::write`].
    pub fn override_writes<'c, S: Store>(
        &mut self,
        content: &'c mut Content<S>,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(Written<'c>, Option<Entry>)> {
        self.overriding.write(content, now, key, exclusive)
    }

    /// The open sync with `peer`, if it has this session number. Also records the time of the
    /// activity.
    fn session(&mut self, peer: Incarnation, session: u64, now: Millis) -> Option<&mut Open> {
        let open = self.open.get_mut(&peer).filter(|open| open.session == session)?;
        open.heard = now;
        Some(open)
    }
}

/// Builds the sync request of a node that has seen `asked`.
fn ask<S: Store>(
    content: &Content<S>,
    stability: &Stability,
    peer: Incarnation,
    asked: &VersionVector,
    whole: Vec<u8>,
    aim: Aim,
) -> Ask {
    let purpose = aim.purpose();
    let replica = content.replica();
    let origins = replica.origins();
    let live_beyond = origins.live_beyond_seen();
    let sums = origins.sums();
    let reclaimed = if matches!(aim, Aim::Join | Aim::Survey) {
        replica.reclaimed().to_dots()
    } else {
        Dots::new()
    };
    // The digest takes 2 KiB, which only pays off with many origins.
    if origins.len() <= ORIGINS_NAMED {
        return Ask { seen: asked.clone(), rest: None, live_beyond, sums, reclaimed, purpose };
    }
    // Name the origins whose state may still change. All others are gone for good, and usually
    // equal on both sides.
    let is_named = |origin: Incarnation| {
        origin == replica.me()
            || origin == peer
            || stability.members().contains(&origin)
            || live_beyond.contains_key(&origin)
            || whole.contains(&(digest_part(origin) as u8))
    };
    let seen: VersionVector = asked.iter().filter(|(origin, _)| is_named(*origin)).collect();
    // An origin with sequence number 0 is absent from `seen`, so the responder treats it as
    // unnamed.
    let digest = origins.digest(|origin| origin == peer || seen.reach(origin) > 0);
    // The responder fills in the checksums of unnamed origins itself, once the digests match.
    let mut named_sums = sums;
    named_sums.retain(|origin, _| seen.reach(*origin) > 0);
    let rest = Some(Rest { whole, sums: digest });
    Ask { seen, rest, live_beyond, sums: named_sums, reclaimed, purpose }
}
