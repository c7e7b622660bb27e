//! Dumps: reading another node's copy of a table in parts.

use crate::parts::{read_option, read_table, write_option};
use crate::read::{DecodeResult, FieldReader};
use crate::write;
use crate::{Frame, frame::framed};
use tombolo_core::{Millis, TableId};

pub(crate) const DUMP_REQUEST: u8 = 14;
pub(crate) const DUMP_PART: u8 = 15;

/// Shortest encoding of a record: two lengths and a flag.
const MIN_RECORD_BYTES: usize = 3;

/// Request for the next part of a node's copy of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DumpRequest {
    /// The table to read.
    pub table: TableId,
    /// Number of the request, which the response repeats.
    pub call: u64,
    /// Cursor at which the part begins: 0, or `next` of the previous part.
    pub cursor: u64,
}

/// Response to a [`DumpRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DumpPart {
    /// The table that was read.
    pub table: TableId,
    /// Number of the request that this part answers.
    pub call: u64,
    /// The part, or `None` if the node does not have the table.
    pub page: Option<DumpPage>,
}

/// Content of a [`DumpPart`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DumpPage {
    /// Cursor of the next part; 0 after the last part.
    pub next: u64,
    /// The records that are visible on the responding node.
    pub records: Vec<DumpRecord>,
}

/// A record of a [`DumpPage`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DumpRecord {
    /// Key of the record.
    pub key: Box<[u8]>,
    /// Value of the record.
    pub value: Box<[u8]>,
    /// Expiry time, if there is one.
    pub expires: Option<Millis>,
}

/// Appends a frame with a dump request.
pub fn encode_dump_request(out: &mut Vec<u8>, request: &DumpRequest) {
    framed(out, DUMP_REQUEST, |out| {
        write::u64(out, request.table.0);
        write::varint(out, request.call);
        write::varint(out, request.cursor);
    });
}

/// Appends a frame with a dump response.
pub fn encode_dump_part(out: &mut Vec<u8>, part: &DumpPart) {
    framed(out, DUMP_PART, |out| {
        write::u64(out, part.table.0);
        write::varint(out, part.call);
        write_option(out, part.page.as_ref(), |out, page| {
            // The cursor is a position in the store, so the responding node keeps no state between
            // two parts.
            write::varint(out, page.next);
            write::list(out, &page.records, |out, record| {
                write::bytes(out, &record.key);
                write::bytes(out, &record.value);
                write_option(out, record.expires, |out, at| write::varint(out, at.0));
            });
        });
    });
}

pub(crate) fn read_dump_request(reader: &mut FieldReader<'_>) -> DecodeResult<Frame<'static>> {
    reader.name_frame("dump ask");
    Ok(Frame::DumpRequest(DumpRequest {
        table: read_table(reader)?,
        call: reader.varint("call")?,
        cursor: reader.varint("cursor")?,
    }))
}

pub(crate) fn read_dump_part(reader: &mut FieldReader<'_>) -> DecodeResult<Frame<'static>> {
    reader.name_frame("dump part");
    Ok(Frame::DumpPart(DumpPart {
        table: read_table(reader)?,
        call: reader.varint("call")?,
        page: read_option(reader, "page", |reader| {
            Ok(DumpPage {
                next: reader.varint("next")?,
                records: reader.list("records", MIN_RECORD_BYTES, read_dump_record)?,
            })
        })?,
    }))
}

fn read_dump_record(reader: &mut FieldReader<'_>) -> DecodeResult<DumpRecord> {
    Ok(DumpRecord {
        key: Box::from(reader.bytes("key")?),
        value: Box::from(reader.bytes("value")?),
        expires: read_option(reader, "expires", |reader| Ok(Millis(reader.varint("expires")?)))?,
    })
}
