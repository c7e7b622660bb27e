//! Encoding of the messages of a sync.

use crate::atomic::{read_remembered, write_remembered};
use crate::parts::{
    LAST_SEQ, LEAST_DOT, LEAST_ENTRY, LEAST_SET, read_dot, read_dots, read_entry, read_map,
    read_option, read_seq, read_set, read_vector, write_dot, write_dots, write_entry, write_map,
    write_option, write_set, write_vector,
};
use crate::read::{Read, Reader};
use crate::write;
use tombolo_core::{
    Ask, Begin, Chunk, ChunkKey, ChunkPage, DIGEST_PARTS, Dot, Dots, ForgottenMember, Incarnation,
    LeaseId, LeaseNotes, LiveSet, MAX_SMALL_KEY_ENTRIES, Millis, Purpose, Rest, Stamp, SyncBody,
    SyncEnd,
};

// Tags of the sync messages.
const ASK: u8 = 1;
const BEGIN: u8 = 2;
const CHUNK: u8 = 3;
const DONE: u8 = 4;
const ASK_MORE: u8 = 5;
const OFFER: u8 = 6;
const FULL: u8 = 7;
const CANCEL: u8 = 8;
const DONE_WITH_LEASES: u8 = 9;
const CHUNK_WITH_PAGES: u8 = 10;

// Tags for the purpose of a sync request.
const JOIN: u8 = 1;
const FILL: u8 = 2;
const LOOK: u8 = 3;

/// Shortest encoding of a key in a chunk: its length, two counts and a flag.
const LEAST_KEY: usize = 4;

/// Shortest encoding of a page in a chunk: two lengths, a count and a flag.
const LEAST_PAGE: usize = 4;

/// Shortest encoding of a forgotten member: two `u64`, a count and a flag.
const LEAST_FORGOTTEN: usize = 18;

pub(crate) fn write_body(out: &mut Vec<u8>, body: &SyncBody) {
    match body {
        SyncBody::Ask(ask) => {
            out.push(ASK);
            write_map(out, &ask.reclaimed, write_set);
            write_ask(out, ask);
        }
        SyncBody::AskMore { parts } => {
            out.push(ASK_MORE);
            write::bytes(out, parts);
        }
        SyncBody::Begin(begin) => {
            out.push(BEGIN);
            // Only components that differ from the asker's `seen` are sent.
            write_map(out, &begin.seen, |out, seq| write::varint(out, *seq));
            write::u64(out, begin.clock.0);
            write::u64(out, begin.fingerprint);
            write::varint(out, begin.lacking);
        }
        SyncBody::Chunk(chunk) => {
            out.push(if chunk.pages.is_empty() { CHUNK } else { CHUNK_WITH_PAGES });
            write_map(out, &chunk.reclaimed, write_set);
            write_chunk(out, chunk);
            if !chunk.pages.is_empty() {
                write::list(out, &chunk.pages, write_page);
            }
        }
        SyncBody::Offer => out.push(OFFER),
        SyncBody::Cancel => out.push(CANCEL),
        SyncBody::Full { missing } => {
            out.push(FULL);
            write::u64(out, *missing);
        }
        SyncBody::Done(SyncEnd { live, removed_ahead, reclaimed, leases }) => {
            let has_leases = *leases != LeaseNotes::default();
            out.push(if has_leases { DONE_WITH_LEASES } else { DONE });
            write::list(out, live, |out, set| {
                write::u64(out, set.origin.0);
                write_set(out, &set.live);
            });
            write_map(out, removed_ahead, write_set);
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
    write::list(out, &notes.forgotten, |out, member| {
        write::u64(out, member.process.0);
        write::u64(out, member.since.0);
        write_vector(out, &member.confirmed);
        write::flag(out, member.is_awaited);
    });
}

fn read_lease_notes(reader: &mut Reader<'_>) -> Read<LeaseNotes> {
    let losses = reader.list("losses", 8 + LEAST_DOT, |reader| {
        let owner = reader.u64("lease")?;
        let id = LeaseId::of_owner(Incarnation(owner));
        Ok((id.ok_or_else(|| reader.unknown("lease", owner))?, read_dot(reader, "record")?))
    })?;
    let forgotten = reader.list("forgotten", LEAST_FORGOTTEN, |reader| {
        Ok(ForgottenMember {
            process: Incarnation(reader.u64("process")?),
            since: Millis(reader.u64("since")?),
            confirmed: read_vector(reader, "confirmed")?,
            is_awaited: reader.flag("awaited")?,
        })
    })?;
    Ok(LeaseNotes { losses, forgotten })
}

fn read_end(reader: &mut Reader<'_>) -> Read<SyncEnd> {
    Ok(SyncEnd {
        live: reader.list("live", 8 + LEAST_SET, read_live)?,
        removed_ahead: read_sets(reader, "removed ahead")?,
        reclaimed: read_sets(reader, "reclaimed")?,
        leases: LeaseNotes::default(),
    })
}

fn read_sets(reader: &mut Reader<'_>, field: &'static str) -> Read<Dots> {
    read_map(reader, field, 8 + LEAST_SET, |reader| read_set(reader, field))
}

pub(crate) fn read_body(reader: &mut Reader<'_>) -> Read<SyncBody> {
    match reader.u8("step")? {
        // Rename the reader, so that an error names the sync message and not only the frame kind.
        ASK => {
            let reclaimed = read_sets(reader.rename("sync ask"), "reclaimed")?;
            read_ask(reader, reclaimed).map(SyncBody::Ask)
        }
        ASK_MORE => Ok(SyncBody::AskMore { parts: read_parts(reader.rename("sync ask more"))? }),
        BEGIN => {
            reader.rename("sync begin");
            Ok(SyncBody::Begin(Begin {
                seen: read_map(reader, "seen", LEAST_DOT, |reader| read_seq(reader, "seen"))?,
                clock: Stamp(reader.u64("clock")?),
                fingerprint: reader.u64("fingerprint")?,
                lacking: reader.varint("lacking")?,
            }))
        }
        step @ (CHUNK | CHUNK_WITH_PAGES) => {
            let reclaimed = read_sets(reader.rename("sync chunk"), "reclaimed")?;
            let mut chunk = read_chunk(reader, reclaimed)?;
            if step == CHUNK_WITH_PAGES {
                chunk.pages = reader.list("pages", LEAST_PAGE, read_page)?;
            }
            Ok(SyncBody::Chunk(chunk))
        }
        OFFER => Ok(SyncBody::Offer),
        CANCEL => Ok(SyncBody::Cancel),
        FULL => Ok(SyncBody::Full { missing: reader.rename("sync full").u64("missing")? }),
        DONE => read_end(reader.rename("sync done")).map(SyncBody::Done),
        DONE_WITH_LEASES => {
            let end = read_end(reader.rename("sync done"))?;
            Ok(SyncBody::Done(SyncEnd { leases: read_lease_notes(reader)?, ..end }))
        }
        other => Err(reader.unknown("step", other)),
    }
}

fn write_ask(out: &mut Vec<u8>, ask: &Ask) {
    write_vector(out, &ask.seen);
    write_option(out, ask.rest.as_ref(), write_rest);
    write_map(out, &ask.live_beyond, write_set);
    write_map(out, &ask.sums, |out, sum| write::u64(out, *sum));
    match ask.purpose {
        Purpose::Join => out.push(JOIN),
        Purpose::Fill { index, of } => {
            out.push(FILL);
            write::u32(out, index);
            write::u32(out, of);
        }
        Purpose::Look => out.push(LOOK),
    }
}

fn write_rest(out: &mut Vec<u8>, rest: &Rest) {
    write::bytes(out, &rest.whole);
    // There are always `DIGEST_PARTS` checksums, so no count is needed.
    rest.sums.iter().for_each(|sum| write::u64(out, *sum));
}

fn read_rest(reader: &mut Reader<'_>) -> Read<Rest> {
    let whole = read_parts(reader)?;
    let sums = (0..DIGEST_PARTS).map(|_| reader.u64("sums of the rest"));
    Ok(Rest { whole, sums: sums.collect::<Read<Vec<u64>>>()? })
}

/// Reads a list of digest parts (groups of origins), at most one byte for each part.
fn read_parts(reader: &mut Reader<'_>) -> Read<Vec<u8>> {
    let parts = reader.bytes("parts")?;
    // Each part is one byte, so a longer list must contain duplicates.
    reader.at_most("parts", parts.len(), DIGEST_PARTS)?;
    Ok(parts.to_vec())
}

fn read_ask(reader: &mut Reader<'_>, reclaimed: Dots) -> Read<Ask> {
    Ok(Ask {
        reclaimed,
        seen: read_vector(reader, "seen")?,
        rest: read_option(reader, "rest", read_rest)?,
        live_beyond: read_sets(reader, "live beyond")?,
        sums: read_map(reader, "sums", 16, |reader| reader.u64("sums"))?,
        purpose: read_purpose(reader)?,
    })
}

fn read_purpose(reader: &mut Reader<'_>) -> Read<Purpose> {
    match reader.u8("purpose")? {
        JOIN => Ok(Purpose::Join),
        FILL => {
            let index = reader.u32("part")?;
            let of = reader.u32("parts")?;
            match (index, of) {
                // Reject zero parts: keys are assigned to parts by their hash modulo this number.
                (_, 0) => Err(reader.unknown("parts", 0u8)),
                _ if index >= of => Err(reader.unknown("part", index)),
                _ => Ok(Purpose::Fill { index, of }),
            }
        }
        LOOK => Ok(Purpose::Look),
        other => Err(reader.unknown("purpose", other)),
    }
}

fn write_chunk(out: &mut Vec<u8>, chunk: &Chunk) {
    write_vector(out, &chunk.seen_since);
    write_vector(out, &chunk.ahead);
    write::list(out, &chunk.keys, |out, key| {
        write::bytes(out, &key.key);
        write_dots(out, &key.others);
        write::list(out, &key.entries, write_entry);
        write_option(out, key.rest_of_key.as_deref(), write_dot_runs);
    });
    write_remembered(out, &chunk.requests);
}

fn read_chunk(reader: &mut Reader<'_>, reclaimed: Dots) -> Read<Chunk> {
    let seen_since = read_vector(reader, "seen since")?;
    let ahead = read_vector(reader, "ahead")?;
    let keys = reader.list("keys", LEAST_KEY, |reader| {
        Ok(ChunkKey {
            key: Box::from(reader.bytes("key")?),
            others: read_dots(reader, "other live dots of a key")?,
            entries: reader.list("entries", LEAST_ENTRY, read_entry)?,
            rest_of_key: read_option(reader, "rest of a key", read_dot_runs)?,
        })
    })?;
    let requests = read_remembered(reader)?;
    Ok(Chunk { seen_since, ahead, reclaimed, keys, pages: Vec::new(), requests })
}

fn write_page(out: &mut Vec<u8>, page: &ChunkPage) {
    write::bytes(out, &page.key);
    write::varint(out, page.records.into());
    write::flag(out, page.is_entire_key);
    write::bytes(out, &page.bytes);
}

/// Reads a page, but leaves its bytes for the store to validate.
fn read_page(reader: &mut Reader<'_>) -> Read<ChunkPage> {
    let key = reader.bytes("page's key")?.into();
    let records = reader.varint("page's records")?;
    Ok(ChunkPage {
        key,
        records: records.try_into().map_err(|_| reader.unknown("page's records", records))?,
        is_entire_key: reader.flag("page's extent")?,
        bytes: reader.bytes("page")?.into(),
    })
}

/// Writes dots as runs of one origin and ascending sequence numbers. Each number is written as its
/// distance from the previous one, so the elements of a key mostly take a byte each.
fn write_dot_runs(out: &mut Vec<u8>, dots: &[Dot]) {
    let runs = || dots.chunk_by(is_one_run);
    write::count(out, runs().count());
    for run in runs() {
        write_dot(out, run[0]);
        write::count(out, run.len() - 1);
        run.windows(2).for_each(|pair| write::varint(out, pair[1].seq - pair[0].seq));
    }
}

fn read_dot_runs(reader: &mut Reader<'_>) -> Read<Vec<Dot>> {
    const FIELD: &str = "rest of a key";
    let mut dots: Vec<Dot> = Vec::new();
    for _ in 0..reader.count(FIELD, LEAST_DOT + 1)? {
        let mut dot = read_dot(reader, FIELD)?;
        // A list has one encoding.
        if dots.last().is_some_and(|last| is_one_run(last, &dot)) {
            return Err(reader.unknown(FIELD, dot.seq));
        }
        let further = reader.count(FIELD, 1)?;
        reader.at_most(FIELD, dots.len() + 1 + further, MAX_SMALL_KEY_ENTRIES)?;
        dots.push(dot);
        for _ in 0..further {
            dot.seq += read_seq(reader, FIELD)?;
            if dot.seq > LAST_SEQ {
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

fn read_live(reader: &mut Reader<'_>) -> Read<LiveSet> {
    Ok(LiveSet { origin: Incarnation(reader.u64("live")?), live: read_set(reader, "live")? })
}
