//! The encoding of the messages of a sync, the anti-entropy exchange between two nodes
//! (rule "Syncs").
//!
//! For example, node B has missed some writes of a table, and syncs with node A:
//!
//! 1. B sends a *request* with its version vector, and with a checksum of its values from each
//!    origin. If there are many old origins, B sends only a *digest* of them: one checksum for each
//!    group of origins. A may then ask for the origins of the groups that differ.
//! 2. A replies with a *begin* message, which says how its version vector differs from B's.
//! 3. A sends *chunks* with the records that B lacks. Elements of a collection may come as entire
//!    *pages*, the blocks of a few KB in which the store keeps them.
//! 4. A finishes with an *end* message. For each origin on which the two differ, it lists the dots
//!    that A still stores, so that B can remove the records that A has deleted.
//!
//! Each message is the body of a sync frame, and begins with a tag. A chunk that contains pages or
//! pending removals has a tag of its own, and so has an end message with information about client
//! leases. The usual messages therefore need no bytes for those lists.
//!
//! A *pending removal* is the dot of a version that was replaced before it arrived. A node
//! remembers the dot, so that it can refuse the version later.

use crate::fields::{
    MAX_SEQ, MIN_DOT_BYTES, MIN_ENTRY_BYTES, MIN_SET_BYTES, read_dot, read_dots, read_entry,
    read_map, read_option, read_seq, read_set, read_vector, write_dot, write_dots, write_entry,
    write_map, write_option, write_set, write_vector,
};
use crate::leader::{read_executed_requests, write_executed_requests};
use crate::read::{DecodeResult, FieldReader};
use crate::write;
use tombolo_core::{
    Chunk, ChunkKey, ChunkPage, DIGEST_PARTS, Dot, Dots, ForgottenNode, Incarnation, LeaseId,
    LeaseNotes, LiveSet, MAX_SMALL_KEY_ENTRIES, Millis, OriginDigest, SyncBegin, SyncBody, SyncEnd,
    SyncPurpose, SyncRequest, Timestamp,
};

// Tags of the variants of `SyncBody`.
const REQUEST: u8 = 1;
const BEGIN: u8 = 2;
const CHUNK: u8 = 3;
const END: u8 = 4;
const NEED_ORIGINS: u8 = 5;
const OFFER: u8 = 6;
const OUT_OF_MEMORY: u8 = 7;
const CANCEL: u8 = 8;
const END_WITH_LEASES: u8 = 9;
const CHUNK_WITH_PAGES: u8 = 10;
const CHUNK_WITH_REMOVALS: u8 = 11;

// Tags for the purpose of a sync request.
const MERGE: u8 = 1;
const INITIAL_SYNC: u8 = 2;
const PREVIEW: u8 = 3;

/// Shortest encoding of a key in a chunk: its length, two counts and a flag.
const MIN_KEY_BYTES: usize = 4;

/// Shortest encoding of a page (a stored block of a collection's elements) in a chunk: the lengths
/// of its key and its bytes, the number of its records, and a flag.
const MIN_PAGE_BYTES: usize = 4;

/// Shortest encoding of a [`ForgottenNode`], a process that was removed from the membership but may
/// still run: two `u64`, an empty version vector and a flag.
const MIN_FORGOTTEN_BYTES: usize = 18;

pub(crate) fn write_sync_body(out: &mut Vec<u8>, body: &SyncBody) {
    match body {
        SyncBody::Request(request) => {
            out.push(REQUEST);
            write_map(out, &request.reclaimed, write_set);
            write_request(out, request);
        }
        SyncBody::NeedOrigins { parts } => {
            out.push(NEED_ORIGINS);
            write::bytes(out, parts);
        }
        SyncBody::Begin(begin) => {
            out.push(BEGIN);
            // To keep the message short, the core has left out each origin whose sequence number is
            // the same in the responder's and the requester's `seen`.
            write_map(out, &begin.seen, |out, seq| write::varint(out, *seq));
            write::u64(out, begin.clock.0);
            write::u64(out, begin.fingerprint);
            write::varint(out, begin.lacking);
        }
        SyncBody::Chunk(chunk) => {
            let tag = match (chunk.pending_removals.is_empty(), chunk.pages.is_empty()) {
                (true, true) => CHUNK,
                (true, false) => CHUNK_WITH_PAGES,
                (false, _) => CHUNK_WITH_REMOVALS,
            };
            out.push(tag);
            write_map(out, &chunk.reclaimed, write_set);
            write_chunk(out, chunk);
            if tag != CHUNK {
                write::list(out, &chunk.pages, write_page);
            }
            if tag == CHUNK_WITH_REMOVALS {
                write_map(out, &chunk.pending_removals, write_set);
            }
        }
        SyncBody::Offer => out.push(OFFER),
        SyncBody::Cancel => out.push(CANCEL),
        SyncBody::OutOfMemory { missing } => {
            out.push(OUT_OF_MEMORY);
            write::u64(out, *missing);
        }
        SyncBody::End(SyncEnd { live, pending_removals, reclaimed, leases }) => {
            let has_leases = *leases != LeaseNotes::default();
            out.push(if has_leases { END_WITH_LEASES } else { END });
            write::list(out, live, |out, set| {
                write::u64(out, set.origin.0);
                write_set(out, &set.live);
            });
            write_map(out, pending_removals, write_set);
            write_map(out, reclaimed, write_set);
            if has_leases {
                write_lease_notes(out, leases);
            }
        }
    }
}

fn write_lease_notes(out: &mut Vec<u8>, notes: &LeaseNotes) {
    write::list(out, &notes.losses, |out, (id, dot)| {
        write::u64(out, id.owner().0);
        write_dot(out, *dot);
    });
    write::list(out, &notes.forgotten, |out, node| {
        write::u64(out, node.process.0);
        write::u64(out, node.since.0);
        write_vector(out, &node.confirmed);
        write::flag(out, node.is_awaited);
    });
}

fn read_lease_notes(reader: &mut FieldReader<'_>) -> DecodeResult<LeaseNotes> {
    let losses = reader.list("losses", 8 + MIN_DOT_BYTES, |reader| {
        let owner = reader.u64("lease")?;
        let id = LeaseId::of_owner(Incarnation(owner));
        Ok((id.ok_or_else(|| reader.unknown("lease", owner))?, read_dot(reader, "record")?))
    })?;
    let forgotten = reader.list("forgotten", MIN_FORGOTTEN_BYTES, |reader| {
        Ok(ForgottenNode {
            process: Incarnation(reader.u64("process")?),
            since: Millis(reader.u64("since")?),
            confirmed: read_vector(reader, "confirmed")?,
            is_awaited: reader.flag("awaited")?,
        })
    })?;
    Ok(LeaseNotes { losses, forgotten })
}

fn read_end(reader: &mut FieldReader<'_>) -> DecodeResult<SyncEnd> {
    Ok(SyncEnd {
        live: reader.list("live", 8 + MIN_SET_BYTES, read_live)?,
        pending_removals: read_sets(reader, "pending removals")?,
        reclaimed: read_sets(reader, "reclaimed")?,
        leases: LeaseNotes::default(),
    })
}

fn read_sets(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<Dots> {
    read_map(reader, field, 8 + MIN_SET_BYTES, |reader| read_set(reader, field))
}

pub(crate) fn read_sync_body(reader: &mut FieldReader<'_>) -> DecodeResult<SyncBody> {
    match reader.u8("step")? {
        // Name the frame more precisely, so that an error mentions the sync message and not only
        // the frame's kind.
        REQUEST => {
            let reclaimed = read_sets(reader.name_frame("sync request"), "reclaimed")?;
            read_request(reader, reclaimed).map(SyncBody::Request)
        }
        NEED_ORIGINS => {
            Ok(SyncBody::NeedOrigins { parts: read_parts(reader.name_frame("sync need origins"))? })
        }
        BEGIN => {
            reader.name_frame("sync begin");
            Ok(SyncBody::Begin(SyncBegin {
                seen: read_map(reader, "seen", MIN_DOT_BYTES, |reader| read_seq(reader, "seen"))?,
                clock: Timestamp(reader.u64("clock")?),
                fingerprint: reader.u64("fingerprint")?,
                lacking: reader.varint("lacking")?,
            }))
        }
        step @ (CHUNK | CHUNK_WITH_PAGES | CHUNK_WITH_REMOVALS) => {
            let reclaimed = read_sets(reader.name_frame("sync chunk"), "reclaimed")?;
            let mut chunk = read_chunk(reader, reclaimed)?;
            if step != CHUNK {
                chunk.pages = reader.list("pages", MIN_PAGE_BYTES, read_page)?;
            }
            if step == CHUNK_WITH_REMOVALS {
                chunk.pending_removals = read_sets(reader, "pending removals")?;
            }
            Ok(SyncBody::Chunk(chunk))
        }
        OFFER => Ok(SyncBody::Offer),
        CANCEL => Ok(SyncBody::Cancel),
        OUT_OF_MEMORY => Ok(SyncBody::OutOfMemory {
            missing: reader.name_frame("sync out of memory").u64("missing")?,
        }),
        END => read_end(reader.name_frame("sync end")).map(SyncBody::End),
        END_WITH_LEASES => {
            let end = read_end(reader.name_frame("sync end"))?;
            Ok(SyncBody::End(SyncEnd { leases: read_lease_notes(reader)?, ..end }))
        }
        other => Err(reader.unknown("step", other)),
    }
}

fn write_request(out: &mut Vec<u8>, request: &SyncRequest) {
    write_vector(out, &request.seen);
    write_option(out, request.rest.as_ref(), write_origin_digest);
    write_map(out, &request.live_beyond, write_set);
    write_map(out, &request.checksums, |out, checksum| write::u64(out, *checksum));
    match request.purpose {
        SyncPurpose::Merge => out.push(MERGE),
        SyncPurpose::InitialSync { index, of } => {
            out.push(INITIAL_SYNC);
            write::u32(out, index);
            write::u32(out, of);
        }
        SyncPurpose::Preview => out.push(PREVIEW),
    }
}

fn write_origin_digest(out: &mut Vec<u8>, rest: &OriginDigest) {
    write::bytes(out, &rest.named_parts);
    // There are always `DIGEST_PARTS` checksums, so no count is needed.
    rest.checksums.iter().for_each(|checksum| write::u64(out, *checksum));
}

fn read_origin_digest(reader: &mut FieldReader<'_>) -> DecodeResult<OriginDigest> {
    let named_parts = read_parts(reader)?;
    let checksums = (0..DIGEST_PARTS).map(|_| reader.u64("digest checksums"));
    Ok(OriginDigest { named_parts, checksums: checksums.collect::<DecodeResult<Vec<u64>>>()? })
}

/// Reads a list of parts of an [`OriginDigest`]. A digest divides the origins into groups, called
/// parts, with one checksum each. A part is named by one byte.
fn read_parts(reader: &mut FieldReader<'_>) -> DecodeResult<Vec<u8>> {
    let parts = reader.bytes("parts")?;
    // A list with more items than there are parts must contain duplicates.
    reader.check_count("parts", parts.len(), DIGEST_PARTS)?;
    Ok(parts.to_vec())
}

fn read_request(reader: &mut FieldReader<'_>, reclaimed: Dots) -> DecodeResult<SyncRequest> {
    Ok(SyncRequest {
        reclaimed,
        seen: read_vector(reader, "seen")?,
        rest: read_option(reader, "origin digest", read_origin_digest)?,
        live_beyond: read_sets(reader, "live beyond")?,
        checksums: read_map(reader, "checksums", 16, |reader| reader.u64("checksums"))?,
        purpose: read_purpose(reader)?,
    })
}

fn read_purpose(reader: &mut FieldReader<'_>) -> DecodeResult<SyncPurpose> {
    match reader.u8("purpose")? {
        MERGE => Ok(SyncPurpose::Merge),
        INITIAL_SYNC => {
            let index = reader.u32("part")?;
            let of = reader.u32("parts")?;
            match (index, of) {
                // In an initial sync, a new node fetches one part of the keys from each peer.
                // Reject zero parts, because a key's part is its hash modulo the number of parts.
                (_, 0) => Err(reader.unknown("parts", 0u8)),
                _ if index >= of => Err(reader.unknown("part", index)),
                _ => Ok(SyncPurpose::InitialSync { index, of }),
            }
        }
        PREVIEW => Ok(SyncPurpose::Preview),
        other => Err(reader.unknown("purpose", other)),
    }
}

fn write_chunk(out: &mut Vec<u8>, chunk: &Chunk) {
    write_vector(out, &chunk.seen_since);
    write_vector(out, &chunk.high_water_mark);
    write::list(out, &chunk.keys, |out, key| {
        write::bytes(out, &key.key);
        write_dots(out, &key.others);
        write::list(out, &key.entries, write_entry);
        write_option(out, key.rest_of_key.as_deref(), write_dot_runs);
    });
    write_executed_requests(out, &chunk.requests);
}

fn read_chunk(reader: &mut FieldReader<'_>, reclaimed: Dots) -> DecodeResult<Chunk> {
    let seen_since = read_vector(reader, "seen since")?;
    let high_water_mark = read_vector(reader, "ahead")?;
    let keys = reader.list("keys", MIN_KEY_BYTES, |reader| {
        Ok(ChunkKey {
            key: Box::from(reader.bytes("key")?),
            others: read_dots(reader, "other live dots of a key")?,
            entries: reader.list("entries", MIN_ENTRY_BYTES, read_entry)?,
            rest_of_key: read_option(reader, "rest of a key", read_dot_runs)?,
        })
    })?;
    let requests = read_executed_requests(reader)?;
    Ok(Chunk { seen_since, high_water_mark, reclaimed, keys, requests, ..Chunk::default() })
}

fn write_page(out: &mut Vec<u8>, page: &ChunkPage) {
    write::bytes(out, &page.key);
    write::varint(out, page.records.into());
    write::flag(out, page.is_entire_key);
    write::bytes(out, &page.bytes);
}

/// Reads a page, which is a block of a collection's elements in the store's own format. The page's
/// bytes are not checked here: the store validates them.
fn read_page(reader: &mut FieldReader<'_>) -> DecodeResult<ChunkPage> {
    let key = reader.bytes("page's key")?.into();
    let records = reader.varint("page's records")?;
    Ok(ChunkPage {
        key,
        records: records.try_into().map_err(|_| reader.unknown("page's records", records))?,
        is_entire_key: reader.flag("page's extent")?,
        bytes: reader.bytes("page")?.into(),
    })
}

/// Writes dots as runs that each have one origin and ascending sequence numbers. After the first
/// dot of a run, each number is written as its distance from the previous one: A.7, A.8, A.10
/// becomes A.7, 1, 2. So the dots of a key's elements mostly take a byte each.
fn write_dot_runs(out: &mut Vec<u8>, dots: &[Dot]) {
    let runs = || dots.chunk_by(is_one_run);
    write::count(out, runs().count());
    for run in runs() {
        write_dot(out, run[0]);
        write::count(out, run.len() - 1);
        run.windows(2).for_each(|pair| write::varint(out, pair[1].seq - pair[0].seq));
    }
}

fn read_dot_runs(reader: &mut FieldReader<'_>) -> DecodeResult<Vec<Dot>> {
    const FIELD: &str = "rest of a key";
    let mut dots: Vec<Dot> = Vec::new();
    for _ in 0..reader.count(FIELD, MIN_DOT_BYTES + 1)? {
        let mut dot = read_dot(reader, FIELD)?;
        // The encoder would have continued the previous run. Refuse this, so that a list has only
        // one encoding.
        if dots.last().is_some_and(|last| is_one_run(last, &dot)) {
            return Err(reader.unknown(FIELD, dot.seq));
        }
        let further = reader.count(FIELD, 1)?;
        reader.check_count(FIELD, dots.len() + 1 + further, MAX_SMALL_KEY_ENTRIES)?;
        dots.push(dot);
        for _ in 0..further {
            dot.seq += read_seq(reader, FIELD)?;
            if dot.seq > MAX_SEQ {
                return Err(reader.unknown(FIELD, dot.seq));
            }
            dots.push(dot);
        }
    }
    Ok(dots)
}

fn is_one_run(one: &Dot, next: &Dot) -> bool {
    one.origin == next.origin && one.seq <= next.seq
}

fn read_live(reader: &mut FieldReader<'_>) -> DecodeResult<LiveSet> {
    Ok(LiveSet { origin: Incarnation(reader.u64("live")?), live: read_set(reader, "live")? })
}
