//! Frames of the topics lane: published messages, subscriber counts, and uses of keys.

use crate::frame::framed;
use crate::parts::read_table;
use crate::read::{DecodeResult, FieldReader};
use crate::{Frame, write};
use tombolo_core::TableId;

pub(crate) const PUBLISHED: u8 = 20;
pub(crate) const SUBSCRIBERS: u8 = 21;
pub(crate) const KEY_USAGE: u8 = 27;

/// Number of subscribers that a node has for a topic, or for the topics that match a pattern.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subscribers<'a> {
    /// Topic or pattern.
    pub name: &'a [u8],
    /// True if the name is a pattern.
    pub pattern: bool,
    /// Current number of subscribers; 0 after the last one has gone.
    pub count: u64,
}

/// Appends a frame with a published message.
pub fn encode_published(out: &mut Vec<u8>, topic: &[u8], message: &[u8]) {
    framed(out, PUBLISHED, |out| {
        write::bytes(out, topic);
        write::bytes(out, message);
    });
}

/// Appends a frame with a number of subscribers.
pub fn encode_subscribers(out: &mut Vec<u8>, subscribers: Subscribers<'_>) {
    framed(out, SUBSCRIBERS, |out| {
        write::flag(out, subscribers.pattern);
        write::bytes(out, subscribers.name);
        write::varint(out, subscribers.count);
    });
}

/// Appends a frame with the keys of a table that were used lately.
pub fn encode_key_usage(out: &mut Vec<u8>, table: TableId, uses: &[u64]) {
    framed(out, KEY_USAGE, |out| {
        write::u64(out, table.0);
        write::list(out, uses, |out, used| write::u64(out, *used));
    });
}

pub(crate) fn read_key_usage<'a>(reader: &mut FieldReader<'a>) -> DecodeResult<Frame<'a>> {
    reader.name_frame("used");
    let table = read_table(reader)?;
    let uses = reader.list("uses", 8, |reader| reader.u64("use"))?;
    Ok(Frame::KeyUsage { table, uses })
}

pub(crate) fn read_published<'a>(reader: &mut FieldReader<'a>) -> DecodeResult<Frame<'a>> {
    reader.name_frame("published");
    let topic = reader.bytes("topic")?;
    let message = reader.bytes("message")?;
    Ok(Frame::Published { topic, message })
}

pub(crate) fn read_subscribers<'a>(reader: &mut FieldReader<'a>) -> DecodeResult<Frame<'a>> {
    reader.name_frame("subscribers");
    let pattern = reader.flag("pattern")?;
    let name = reader.bytes("name")?;
    let count = reader.varint("count")?;
    Ok(Frame::Subscribers(Subscribers { name, pattern, count }))
}
