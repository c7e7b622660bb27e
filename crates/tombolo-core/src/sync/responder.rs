//! The responding end of a sync (rule "Syncs").
//!
//! The responder cannot lock its table for a response of a gigabyte. So [`Responses::begin`] copies
//! only `seen` and the live dots, in one step. [`Responses::step`] then walks the table while
//! writes continue, and sends each record as it is at that moment. The copied dots are sent last.
//!
//! Suppose that `x` has the version A.5 when the response begins, and is overwritten by A.9:
//!
//! - If that happens before the walk reaches `x`, the chunk has A.9.
//! - If it happens afterwards, the chunk has A.5, and the copied dots list A.5 as live. The
//!   requester keeps A.5 until the op A.9 arrives.
//!
//! Invariant: every version that was live at the start of the response reaches the requester, with
//! two exceptions: the requester has the version already, or the version was replaced, deleted or
//! reclaimed before the walk reached its key.
//!
//! The *walk* is the scan of the table. The requester *lacks* a version if it has never seen the
//! dot, or if it has reclaimed the version and may restore it. A *small key* is a client key with
//! few records, which is sent in one chunk (see `removals.rs`). `sync/mod.rs` defines the other
//! terms.

use super::removals;
use crate::causality::{Dot, DotSet, Dots, VersionVector, digest_part, unite};
use crate::content::TableContent;
use crate::entry::{Entry, EntryRef};
use crate::id::Incarnation;
use crate::message::{
    Chunk, ChunkKey, LiveSet, OriginDigest, SyncBegin, SyncBody, SyncEnd, SyncPurpose, SyncRequest,
    part_of,
};
use crate::replica::{Reclaimer, Replica};
use crate::store::{PageChoice, Store, StoredPage, WalkCursor};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use core::mem;

/// The total size in bytes up to which the siblings of a record are sent in one chunk.
const MAX_SIBLING_BYTES: usize = 8 << 20;

/// The responses that a table is sending, by peer.
#[derive(Default)]
pub struct Responses(BTreeMap<Incarnation, Response>);

/// A sync response that is being sent.
struct Response {
    session: u64,
    purpose: SyncPurpose,
    requester: RequesterContext,
    /// `seen` of this table at the start of the response.
    seen: VersionVector,
    /// The last message, prepared when the response began. Dots that are reclaimed during the
    /// response are added to it, but nothing else changes.
    end: SyncEnd,
    /// The position at which the scan of the table continues. `None` when the scan is over.
    next: Option<WalkCursor>,
    /// How far the table's list of executed client requests was sent. A sync copies that list, so
    /// that no leader executes a request twice.
    requests: u64,
    /// The range tombstones that existed when the response began, and are still to be sent.
    range_tombstones: Vec<ChunkKey>,
    /// The keys of the records that are still to be sent, because the scan of the table has found
    /// versions in them that the requester lacks. The next key to send is the last.
    todo: Vec<Box<[u8]>>,
    /// The last collection that had too many records or bytes to be sent in a single chunk. It is
    /// remembered so that its size is not checked again for each of its records.
    large_key: Option<Box<[u8]>>,
    /// The writes beyond `seen` whose effects the response may contain in part. The last chunk
    /// names them, so that the requester knows when it has only complete transactions
    /// (rule "Catching up").
    high_water_mark: VersionVector,
    /// The reclaimed dots of this table that were already sent in a chunk. Later chunks omit them.
    named: Dots,
    /// The pending removals (dots that were removed before `seen` covered them) that were already
    /// sent in a chunk. Later chunks omit them.
    named_removals: Dots,
    /// The dots that were reclaimed since the response began, and that `seen` does not cover. They
    /// are sent in an extra chunk before the end.
    reclaimed_beyond: Dots,
}

/// What this node knows about the data of the node that requested the sync. It comes from the
/// request, and from the chunks that were sent since.
struct RequesterContext {
    seen: VersionVector,
    live_beyond: Dots,
    reclaimed: Dots,
}

/// Result of one step of a response.
#[derive(PartialEq, Debug)]
pub enum ResponseStep {
    /// No response to the peer is under way.
    Nothing,
    /// Some keys were scanned; there is nothing to send yet.
    Walked,
    /// A message to send to the requester, with its session number.
    Send(u64, SyncBody),
}

impl Responses {
    /// Returns true if a response to `peer` is under way.
    pub fn is_open(&self, peer: Incarnation) -> bool {
        self.0.contains_key(&peer)
    }

    /// Abandons the response to `peer`.
    pub fn close(&mut self, peer: Incarnation) {
        self.0.remove(&peer);
    }

    /// Abandons the response to `peer`, if it belongs to `session`.
    pub fn cancel(&mut self, peer: Incarnation, session: u64) {
        if self.0.get(&peer).is_some_and(|response| response.session == session) {
            self.close(peer);
        }
    }

    /// Updates the running responses for the records that were reclaimed since the last call: the
    /// last message of a response marks their dots as reclaimed, if it lists them as live.
    ///
    /// For example, the element A.5 is live when a response begins, and is reclaimed before the
    /// scan reaches its key. No chunk has A.5, but the requester's `seen` will cover it. Without
    /// the mark, the requester would take A.5 for deleted. The mark stays even if A.5 is restored
    /// or replaced after the scan has passed its key.
    pub fn note_reclaimed<S: Store>(&mut self, content: &mut TableContent<S>) {
        let news = content.replica_mut().reclaimed_mut().take_news();
        for response in self.0.values_mut().filter(|_| !news.is_empty()) {
            let Response { end, seen, reclaimed_beyond, .. } = response;
            for LiveSet { origin, live } in &end.live {
                let Some(mut since) = news.get(origin).map(|dots| dots & live) else { continue };
                // Treat the dots that `seen` does not cover separately. The requester stores the
                // version of such a dot whenever it arrives. But it also takes over the reclaimed
                // dots of the response's last message, so the dot could end up both live and
                // reclaimed there. Therefore these dots are sent in a chunk instead, whose
                // reclaimed dots the requester does not take over.
                let mut beyond = since.clone();
                beyond.remove_range(..=seen.seq_of(*origin));
                if !beyond.is_empty() {
                    since -= &beyond;
                    *reclaimed_beyond.entry(*origin).or_default() |= beyond;
                }
                if !since.is_empty() {
                    *end.reclaimed.entry(*origin).or_default() |= since;
                }
            }
        }
    }

    /// Begins the response to a request of `peer`: copies `seen` and the live dots in one step, and
    /// returns the first message. An older response to the same peer is abandoned.
    ///
    /// A request may replace old origins by checksums (see [`OriginDigest`]). If those checksums
    /// differ from this node's, returns [`SyncBody::NeedOrigins`] instead.
    pub fn begin<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        peer: Incarnation,
        session: u64,
        request: SyncRequest,
    ) -> SyncBody {
        self.0.remove(&peer);
        // Dots that were reclaimed before this point concern only the older responses.
        self.note_reclaimed(content);
        content.replica_mut().note_reclaimed_by_peer(&request.reclaimed);
        let replica = content.replica();
        let SyncRequest { mut seen, rest, live_beyond, mut checksums, reclaimed, purpose } =
            request;
        if let Some(rest) = rest {
            let mut parts = differing(replica, peer, &seen, &rest);
            if !parts.is_empty() {
                // The origins are divided into groups with one checksum each, and `parts` asks the
                // requester to list the origins of these groups in full. The requester builds its
                // next request from `parts` alone, so add the groups that it has listed in full
                // already.
                parts.extend(&rest.named_parts);
                return SyncBody::NeedOrigins { parts };
            }
            complete(replica, peer, &rest, &mut seen, &mut checksums);
        }
        let mine = replica.origins().seen_vector();
        let mut requester = RequesterContext { seen, live_beyond, reclaimed };
        // Prepare the last message now, so that its live dots are from the same moment as `seen`.
        // Suppose that the live dots were read at the end instead, and that a value is overwritten
        // after the scan has passed its key. The value would look deleted: the requester would
        // remove it without having the new value.
        let end = match purpose {
            // An initial sync fetches one share of the keys into an empty table. It removes
            // nothing, so it needs no live dots.
            SyncPurpose::InitialSync { .. } => SyncEnd::default(),
            SyncPurpose::Merge | SyncPurpose::Preview => SyncEnd {
                live: live_sets(replica, &mine, &requester, &checksums),
                pending_removals: replica.origins().pending_removals(),
                reclaimed: replica.reclaimed().to_dots(),
                leases: replica.lease_notes(),
            },
        };
        let lacking = match purpose {
            // The requester wants one of `of` shares of the keys. An estimate is enough, because
            // the shares are of nearly equal size.
            SyncPurpose::InitialSync { of, .. } => {
                lacking(replica, &requester).div_ceil(u64::from(of))
            }
            SyncPurpose::Merge | SyncPurpose::Preview => lacking(replica, &requester),
        };
        let range_tombstones = match purpose {
            SyncPurpose::InitialSync { .. } => Vec::new(),
            _ => range_tombstones_for(replica, &mut requester),
        };
        let changes = mine.changes_from(&requester.seen);
        let response = Response {
            session,
            purpose,
            requester,
            seen: mine,
            end,
            // Skip the walk if the requester lacks no entry.
            next: (lacking > 0).then_some(WalkCursor::START),
            requests: 0,
            range_tombstones,
            todo: Vec::new(),
            large_key: None,
            high_water_mark: replica.high_water_mark_beyond_seen(),
            named: Dots::new(),
            named_removals: Dots::new(),
            reclaimed_beyond: Dots::new(),
        };
        self.0.insert(peer, response);
        let clock = replica.last_timestamp();
        let fingerprint = replica.origins().fingerprint();
        SyncBody::Begin(SyncBegin { seen: changes, clock, fingerprint, lacking })
    }

    /// Does one short step of the sync response to `peer`: scans a further part of the table, or
    /// builds one chunk of about `chunk_bytes`.
    pub fn step<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        peer: Incarnation,
        chunk_bytes: usize,
    ) -> ResponseStep {
        let Some(response) = self.0.get_mut(&peer) else {
            return ResponseStep::Nothing;
        };
        // Send the ids of executed client requests first, including ids that were added meanwhile.
        // If the peer had a write without the id of its request, it could not recognise a retry.
        // Keys that the walk has found are sent before the walk continues.
        let chunk = if response.requests < content.executed().learned() {
            response.requests_chunk(content, chunk_bytes)
        } else if !response.range_tombstones.is_empty() {
            Some(response.range_tombstones_chunk(chunk_bytes))
        } else if !response.todo.is_empty() {
            let chunk = response.keys_chunk(content, chunk_bytes);
            response.note_end_of_reads(content.replica());
            chunk
        } else if let Some(from) = response.next.take() {
            let chunk = response.walk(content.replica(), &from, chunk_bytes);
            response.note_end_of_reads(content.replica());
            chunk
        } else if response.purpose == SyncPurpose::Merge && !response.high_water_mark.is_empty() {
            Some(Chunk {
                high_water_mark: mem::take(&mut response.high_water_mark),
                ..Chunk::default()
            })
        } else {
            return self.end(content, peer);
        };
        match chunk {
            Some(chunk) => ResponseStep::Send(response.session, SyncBody::Chunk(chunk)),
            None => ResponseStep::Walked,
        }
    }

    /// Returns the end of the response to `peer`, or the last chunk that must precede the end.
    fn end<S: Store>(&mut self, content: &mut TableContent<S>, peer: Incarnation) -> ResponseStep {
        self.note_reclaimed(content);
        let mut response = self.0.remove(&peer).expect("a response is under way");
        let session = response.session;
        let reclaimed = mem::take(&mut response.reclaimed_beyond);
        // The dots that were reclaimed during the response, and that `seen` does not cover, are
        // sent in an extra chunk. Only a merge needs them: the requester must not restore a client
        // lease if this node has meanwhile reclaimed the record that creates the lease.
        if reclaimed.is_empty() || response.purpose != SyncPurpose::Merge {
            return ResponseStep::Send(session, SyncBody::End(response.end));
        }
        self.0.insert(peer, response);
        ResponseStep::Send(session, SyncBody::Chunk(Chunk { reclaimed, ..Chunk::default() }))
    }
}

impl Response {
    /// Returns the next chunk with the ids and results of executed client requests. `None` if all
    /// are sent.
    fn requests_chunk<S: Store>(
        &mut self,
        content: &TableContent<S>,
        limit: usize,
    ) -> Option<Chunk> {
        let (requests, next) = content.executed().after(self.requests, limit);
        self.requests = next;
        (!requests.is_empty()).then(|| Chunk { requests, ..Chunk::default() })
    }

    /// A chunk with the next range tombstones, as they were at the start of the response.
    fn range_tombstones_chunk(&mut self, limit: usize) -> Chunk {
        let mut chunk = Chunk { high_water_mark: self.high_water_mark.clone(), ..Chunk::default() };
        let mut bytes = 0;
        while bytes < limit {
            let Some(range_tombstone) = self.range_tombstones.pop() else { break };
            bytes += range_tombstone.size();
            chunk.keys.push(range_tombstone);
        }
        chunk
    }

    /// Scans the next part of the table, starting at `from`, and queues the records with versions
    /// that the requester lacks.
    ///
    /// The store packs the elements of a collection into blocks, called pages. If the requester
    /// lacks every record of a page, the page is sent as it is. A page cannot be queued, because it
    /// has no key by which it could be read later. So such pages are returned at once, in a chunk
    /// of about `max_bytes`.
    fn walk<S: Store>(
        &mut self,
        replica: &Replica<S>,
        from: &WalkCursor,
        max_bytes: usize,
    ) -> Option<Chunk> {
        let Response { requester, todo, purpose, .. } = self;
        let is_wanted = |key: &[u8]| match *purpose {
            SyncPurpose::InitialSync { index, of } => part_of(key, of) == index,
            SyncPurpose::Merge | SyncPurpose::Preview => true,
        };
        let mut chunk = Chunk::default();
        let mut ttl_records = Vec::new();
        let mut bytes = 0;
        let offer = &mut |page: &dyn StoredPage| {
            if !is_wanted(page.key()) || page.all_dots(&mut |dot| requester.has(dot)) {
                return PageChoice::Skip;
            }
            // The requester must apply all records of a small collection at once, so they must be
            // in one chunk. Do not send a page that has only a part of such a collection.
            let may_be_small = page.elements_of_key() <= replica.small_key_entries();
            if may_be_small && !page.is_entire_key()
                || !page.all_dots(&mut |dot| requester.never_had(dot))
            {
                return PageChoice::VisitRecords;
            }
            ttl_records.extend((!page.is_entire_key()).then(|| page.ttl_record()));
            let page = page.to_chunk_page();
            bytes += page.size();
            chunk.pages.push(page);
            if bytes < max_bytes { PageChoice::Skip } else { PageChoice::SkipAndPause }
        };
        self.next = replica.store().walk_pages(from, offer, &mut |key, entry| {
            // The entries of one key are visited one after the other.
            let is_new = todo.last().is_none_or(|last| **last != *key);
            if is_new && requester.lacks(replica, key, &entry) && is_wanted(S::locate(key).key) {
                todo.push(key.into());
            }
        });
        // `todo` is popped from its end, so reverse it. Elements that arrive in their original
        // order pack most tightly into the requester's store.
        todo.reverse();
        ttl_records.dedup();
        chunk.keys.extend(ttl_records.iter().filter_map(|key| self.take_ttl_record(replica, key)));
        (!chunk.pages.is_empty()).then(|| self.with_context(replica, chunk))
    }

    /// Returns a chunk with the current versions of the next queued records. `None` if the
    /// requester lacks none of them.
    ///
    /// Versions that were written after the response began are included. The version that the walk
    /// found may have been overwritten since, and then the newer version must take its place.
    fn keys_chunk<S: Store>(&mut self, content: &TableContent<S>, limit: usize) -> Option<Chunk> {
        let replica = content.replica();
        let mut chunk = Chunk::default();
        let mut last_ttl_record = None;
        let mut bytes = 0;
        while bytes < limit {
            let Some(key) = self.todo.pop() else { break };
            // Read the record now, because it may have changed since the walk found it.
            if let Some(added) = self.add_small_key(replica, &key, &mut chunk.keys) {
                bytes += added;
                continue;
            }
            let chunk_key = read(replica, &self.requester, &key);
            chunk.keys.extend(self.ttl_record_before(replica, &chunk_key, &mut last_ttl_record));
            if chunk_key.entries.len() > 1 && chunk_key.size() > MAX_SIBLING_BYTES {
                // Large siblings may together exceed the size of a message, so each is sent in its
                // own chunk.
                if chunk.keys.is_empty() {
                    chunk.keys.push(self.first_of(chunk_key));
                }
                self.todo.push(key);
                break;
            }
            if !chunk_key.entries.is_empty() {
                bytes += chunk_key.size();
                chunk.keys.push(chunk_key);
            }
        }
        (!chunk.keys.is_empty()).then(|| self.with_context(replica, chunk))
    }

    /// Completes a chunk whose records were just read. Adds how far `seen` has advanced since the
    /// response began, and the reclaimed and removed dots that no earlier chunk has named. The
    /// requester needs these to decide which of its own versions are dead.
    fn with_context<S: Store>(&mut self, replica: &Replica<S>, mut chunk: Chunk) -> Chunk {
        debug_assert!(replica.origins().covers_all(&self.seen), "`seen` never shrinks");
        chunk.seen_since = replica.origins().seen_vector().beyond(&self.seen);
        chunk.high_water_mark = replica.high_water_mark_beyond_seen();
        chunk.reclaimed = replica.reclaimed().beyond(&self.named);
        unite(&mut self.named, &chunk.reclaimed);
        chunk.pending_removals = replica.origins().pending_removals();
        chunk.pending_removals.retain(|origin, dots| {
            self.named_removals.get(origin).into_iter().for_each(|named| *dots -= named);
            !dots.is_empty()
        });
        unite(&mut self.named_removals, &chunk.pending_removals);
        chunk
    }

    /// Sends a small client key, such as a hash with a few fields, as a unit. If `record` belongs
    /// to such a key, appends to `records` all records of the key that the requester lacks, and
    /// returns their bytes. Otherwise returns `None`, and appends nothing.
    fn add_small_key<S: Store>(
        &mut self,
        replica: &Replica<S>,
        record: &[u8],
        records: &mut Vec<ChunkKey>,
    ) -> Option<usize> {
        let key = S::locate(record).key;
        if replica.small_key_entries() == 0 || self.large_key.as_deref() == Some(key) {
            return None;
        }
        let first = records.len();
        let mut rest = Vec::new();
        let is_small = removals::visit(replica, key, &mut |record, entry| {
            if !self.requester.lacks(replica, record, &entry) {
                return rest.push(entry.dot);
            }
            match records[first..].last_mut().filter(|last| *last.key == *record) {
                Some(last) => last.entries.push(entry.to_entry()),
                None => records.push(ChunkKey::new(record.into(), vec![], vec![entry.to_entry()])),
            }
        });
        if !is_small {
            records.truncate(first);
            self.large_key = Some(key.into());
            return None;
        }
        while self.todo.pop_if(|next| S::locate(next).key == key).is_some() {}
        let added = &mut records[first..];
        if !rest.is_empty() {
            added.iter_mut().for_each(|chunk_key| take_siblings(replica, chunk_key, &mut rest));
        }
        // The walk may find further records of this key in its next step, so mark them as sent.
        if added.iter().any(|chunk_key| *chunk_key.key != *record) {
            added.iter().for_each(|chunk_key| self.requester.mark_sent(chunk_key));
        }
        if let Some(last) = added.last_mut() {
            // Ascending dots have the shortest encoding.
            rest.sort_unstable();
            last.rest_of_key = Some(rest);
        }
        Some(added.iter().map(ChunkKey::size).sum())
    }

    /// Returns the TTL record of the collection of `element`, if the requester lacks both. The TTL
    /// record must be sent first. Without it, the requester would let readers see an expired
    /// element, and would not restore an element that it has reclaimed.
    ///
    /// `last` is the key of the TTL record that the previous call has checked.
    fn ttl_record_before<S: Store>(
        &mut self,
        replica: &Replica<S>,
        element: &ChunkKey,
        last: &mut Option<Box<[u8]>>,
    ) -> Option<ChunkKey> {
        let key = replica.store().ttl_record_of(&element.key);
        let key = key.filter(|it| !element.entries.is_empty() && last.as_ref() != Some(it))?;
        self.take_ttl_record(replica, last.insert(key))
    }

    /// Returns the TTL record `key` if the requester lacks it, and counts the record as sent.
    fn take_ttl_record<S: Store>(&mut self, replica: &Replica<S>, key: &[u8]) -> Option<ChunkKey> {
        let ttl_record = read(replica, &self.requester, key);
        self.requester.mark_sent(&ttl_record);
        (!ttl_record.entries.is_empty()).then_some(ttl_record)
    }

    /// Once the response has read its last record, adds the table's latest writes to the mark. The
    /// response may contain effects of those writes even if no chunk has them. For example, a value
    /// that was deleted before the scan reached its key is simply missing.
    fn note_end_of_reads<S: Store>(&mut self, replica: &Replica<S>) {
        if self.next.is_none() && self.todo.is_empty() {
            self.high_water_mark.join(&replica.origins().seen_vector().beyond(&self.seen));
            self.high_water_mark.join(&replica.high_water_mark_beyond_seen());
        }
    }

    /// Keeps only the first version of a record, so that the version is sent in a chunk of its own.
    /// The version then counts as sent, and the next read of the record returns the other siblings.
    fn first_of(&mut self, mut chunk_key: ChunkKey) -> ChunkKey {
        let later = chunk_key.entries.split_off(1);
        // List the remaining siblings as live, so that the requester keeps any that arrive from
        // another node.
        chunk_key.others.extend(later.iter().map(|entry| entry.dot));
        self.requester.mark_sent(&chunk_key);
        chunk_key
    }
}

impl RequesterContext {
    fn lacks<S: Store>(&self, replica: &Replica<S>, key: &[u8], entry: &EntryRef<'_>) -> bool {
        let dot = entry.dot;
        if dot.is_in(&self.reclaimed) {
            return replica.keeps(key, entry, replica.time(), Reclaimer::Requester(&self.seen));
        }
        !self.knows(dot)
    }

    fn knows(&self, dot: Dot) -> bool {
        self.seen.covers(dot) || dot.is_in(&self.live_beyond)
    }

    /// Returns true if the version `dot` certainly need not be sent: the requester has seen it, and
    /// has not reclaimed it.
    fn has(&self, dot: Dot) -> bool {
        self.knows(dot) && !dot.is_in(&self.reclaimed)
    }

    /// Returns true if the version `dot` certainly must be sent: the requester has neither seen nor
    /// reclaimed it.
    fn never_had(&self, dot: Dot) -> bool {
        !self.knows(dot) && !dot.is_in(&self.reclaimed)
    }

    /// Counts the entries of `sent` as known to the requester, so that later reads skip them.
    fn mark_sent(&mut self, sent: &ChunkKey) {
        for Entry { dot, .. } in &sent.entries {
            self.live_beyond.entry(dot.origin).or_default().insert(dot.seq);
            self.reclaimed.get_mut(&dot.origin).map(|dots| dots.remove(dot.seq));
        }
    }
}

/// Returns the range tombstones that the requester lacks. They are sent before the scan of the
/// table.
///
/// The response lists the elements that a range tombstone has deleted as live, until they are
/// freed. If garbage collection dropped the range tombstone before the scan reached its key, the
/// requester would never learn of the delete.
fn range_tombstones_for<S: Store>(
    replica: &Replica<S>,
    requester: &mut RequesterContext,
) -> Vec<ChunkKey> {
    let range_tombstones =
        replica.range_tombstones().iter().map(|key| read(replica, requester, key));
    let lacking: Vec<ChunkKey> =
        range_tombstones.filter(|chunk_key| !chunk_key.entries.is_empty()).collect();
    lacking.iter().for_each(|range_tombstone| requester.mark_sent(range_tombstone));
    lacking
}

/// The current content of `key`: the entries that the requester lacks, and the dots of the others.
fn read<S: Store>(replica: &Replica<S>, requester: &RequesterContext, key: &[u8]) -> ChunkKey {
    let mut chunk_key = ChunkKey::new(key.into(), Vec::new(), Vec::new());
    replica.store().entries(key, &mut |entry| match requester.lacks(replica, key, &entry) {
        true => chunk_key.entries.push(entry.to_entry()),
        false => chunk_key.others.push(entry.dot),
    });
    chunk_key
}

/// Moves the `dots` that belong to the record of `chunk_key` into its list of other live dots.
fn take_siblings<S: Store>(replica: &Replica<S>, chunk_key: &mut ChunkKey, dots: &mut Vec<Dot>) {
    replica.store().entries(&chunk_key.key, &mut |entry| {
        chunk_key.others.extend(dots.extract_if(.., |dot| *dot == entry.dot));
    });
}

/// Returns the groups of origins in the [`OriginDigest`] whose checksums differ between the
/// requester `peer` and this node.
///
/// To keep its request small, the requester omits old origins from `seen`. It divides them into
/// groups, and sends only `rest`, with one checksum for each group. This node computes the same
/// checksums of its own origins. The requester and the responder themselves are never in a group,
/// even if they have written nothing.
fn differing<S: Store>(
    replica: &Replica<S>,
    peer: Incarnation,
    seen: &VersionVector,
    rest: &OriginDigest,
) -> Vec<u8> {
    let is_named = |origin| origin == peer || origin == replica.me() || seen.seq_of(origin) > 0;
    let mine = replica.origins().digest(is_named);
    let parts = mine.iter().zip(&rest.checksums).enumerate();
    let differing = parts.filter(|(part, (mine, theirs))| {
        mine != theirs && !rest.named_parts.contains(&(*part as u8))
    });
    differing.map(|(part, _)| part as u8).collect()
}

/// Adds to `seen` and `checksums` the origins that the requester omitted from its request. The
/// values are this node's own: the digest `rest` has shown that they are equal on both nodes.
fn complete<S: Store>(
    replica: &Replica<S>,
    peer: Incarnation,
    rest: &OriginDigest,
    seen: &mut VersionVector,
    checksums: &mut BTreeMap<Incarnation, u64>,
) {
    let origins = replica.origins();
    let is_unnamed = |origin: &Incarnation| {
        let named = *origin == peer || *origin == replica.me() || seen.seq_of(*origin) > 0;
        !named && !rest.named_parts.contains(&(digest_part(*origin) as u8))
    };
    let unnamed: Vec<Incarnation> = origins.iter().filter(is_unnamed).collect();
    for origin in unnamed {
        seen.raise(origin, origins.seen(origin));
        checksums.insert(origin, origins.checksum(origin));
    }
}

/// Returns the live dots of each origin whose `seen` or checksum differs from the requester's. Also
/// includes the origins of which the requester has reclaimed dots, so that the requester learns
/// which of those dots are dead.
fn live_sets<S: Store>(
    replica: &Replica<S>,
    mine: &VersionVector,
    requester: &RequesterContext,
    checksums: &BTreeMap<Incarnation, u64>,
) -> Vec<LiveSet> {
    let origins = replica.origins();
    let differs = |origin: &Incarnation| {
        let checksum = checksums.get(origin).copied().unwrap_or(0);
        requester.seen.seq_of(*origin) != mine.seq_of(*origin)
            || checksum != origins.checksum(*origin)
            || requester.reclaimed.contains_key(origin)
    };
    let live = |origin| LiveSet { origin, live: live_but_expired(replica, origin) };
    origins.iter().filter(differs).map(live).collect()
}

/// Returns the live dots of `origin`, except those of expired values.
///
/// With `last_writer_wins`, an expired value stays here as a tombstone under its own dot. If that
/// dot were listed as live, a requester that still has the value would keep it. But the requester
/// must remove the value, because a newer version, which is gone too, may have replaced it.
fn live_but_expired<S: Store>(replica: &Replica<S>, origin: Incarnation) -> DotSet {
    let mut live = replica.origins().live(origin).unwrap_or_default();
    if let Some(expired) = replica.tombstones().expired_of(origin) {
        live -= expired;
    }
    live
}

/// Counts the versions that the requester lacks, including the reclaimed ones that it may restore.
fn lacking<S: Store>(replica: &Replica<S>, requester: &RequesterContext) -> u64 {
    let count = |origin: Incarnation| {
        let new = replica.origins().live_above(origin, requester.seen.seq_of(origin));
        let stored = |dots: &DotSet| Some(replica.origins().live(origin)?.intersection_len(dots));
        requester.live_beyond.get(&origin).map_or(new.len(), |known| new.difference_len(known))
            + requester.reclaimed.get(&origin).and_then(stored).unwrap_or(0)
    };
    replica.origins().iter().map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigHistory, Consistency, TableConfig};
    use crate::content::conflict::Conflicts;
    use crate::entry::WriteMeta;
    use crate::feed::Feed;
    use crate::{BTreeStore, Timestamp};

    const DOT: Dot = Dot { origin: Incarnation(2), seq: 1 };
    const REQUESTERS: [Incarnation; 2] = [Incarnation(3), Incarnation(4)];

    fn element() -> Entry {
        let value = Some([7].into());
        Entry {
            dot: DOT,
            timestamp: Timestamp(1),
            meta: WriteMeta::default(),
            expires: None,
            value,
        }
    }

    fn reclaim(replica: &mut Replica<BTreeStore>) {
        replica.reclaim(b"k", DOT);
    }

    fn restore(replica: &mut Replica<BTreeStore>) {
        replica.restore(b"k", element().as_ref());
    }

    fn delete(replica: &mut Replica<BTreeStore>) {
        replica.merge(b"k", &[DOT], None, false);
    }

    fn forget(replica: &mut Replica<BTreeStore>) {
        let seen = replica.origins().seen_vector();
        (0..2).for_each(|_| _ = replica.reclaimed_mut().rotate(seen.clone(), &seen, 0));
    }

    /// Runs responses to two empty requesters, from a table with one element. The three `changes`
    /// run before the response begins, before its scan, and before its last message. Returns for
    /// each requester whether the last message lists the element as reclaimed.
    fn is_named(changes: [fn(&mut Replica<BTreeStore>); 3]) -> [bool; 2] {
        let config = TableConfig::database(Consistency::Ordered);
        let store = BTreeStore::default();
        let mut replica = Replica::new(Incarnation(1), store, &config, ConfigHistory::default());
        replica.merge(b"k", &[], Some(element().as_ref()), false);
        replica.advance(DOT.origin, DOT.seq);
        changes[0](&mut replica);
        let mut content = TableContent::new(replica, Conflicts::new(0, &config), Feed::new(0));
        let mut responses = Responses::default();
        for peer in REQUESTERS {
            let (seen, rest, live_beyond, checksums, reclaimed) = Default::default();
            let request = SyncRequest {
                seen,
                rest,
                live_beyond,
                checksums,
                reclaimed,
                purpose: SyncPurpose::Merge,
            };
            responses.begin(&mut content, peer, 1, request);
        }
        changes[1](content.replica_mut());
        for peer in REQUESTERS {
            while responses.0[&peer].next.is_some() {
                assert_eq!(responses.step(&mut content, peer, 1), ResponseStep::Walked);
            }
        }
        changes[2](content.replica_mut());
        REQUESTERS.map(|peer| {
            loop {
                match responses.step(&mut content, peer, 1) {
                    ResponseStep::Send(_, SyncBody::End(end)) => break DOT.is_in(&end.reclaimed),
                    ResponseStep::Send(_, SyncBody::Chunk(chunk)) if chunk.keys.is_empty() => {}
                    other => panic!("no chunk has the element: {other:?}"),
                }
            }
        })
    }

    #[test]
    fn an_element_that_the_walk_missed_counts_as_reclaimed_whatever_happens_to_it_next() {
        for next in [|_: &mut _| (), restore, delete, forget] {
            assert_eq!(is_named([|_| (), reclaim, next]), [true; 2]);
        }
    }

    #[test]
    fn an_element_beyond_a_gap_does_not_count_as_reclaimed() {
        assert_eq!(is_named([|it| it.rewind(DOT.origin), reclaim, |_| ()]), [false; 2]);
    }

    #[test]
    fn an_element_that_was_restored_before_the_snapshot_does_not_count_as_reclaimed() {
        let before = |replica: &mut _| {
            reclaim(replica);
            restore(replica);
        };
        assert_eq!(is_named([before, delete, |_| ()]), [false; 2]);
    }
}
