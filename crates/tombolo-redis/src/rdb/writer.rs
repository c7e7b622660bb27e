//! Writes an RDB file that Redis, Valkey or KeyDB can load.
//!
//! Create a [`Writer`] for the target's [`Dialect`], add libraries and keys, and call
//! [`Writer::finish`]. The output is streamed in blocks of about 64 KiB.

use std::io::{self, Write};
use std::time::SystemTime;

use tombolo_data::Value;
use tombolo_data::time::millis_at;

use super::dialect::Dialect;
use super::encode::{ValueOutline, write_length, write_string};
use super::format::{CHECKSUM, RunningChecksum, opcode, version};
use super::item::{Item, ItemVisitor, each_item};
use crate::lua::Library;

/// Name of the auxiliary fields that each describe something that was left out of the file.
pub const LEFT_OUT: &str = "tombolo-left-out";

/// Name of the auxiliary fields that warn of data which will outlive its owner. In Tombolo, a
/// record can disappear when its lease ends or its node goes down. In Redis, the exported data
/// stays.
pub const WARNING: &str = "tombolo-warning";

/// Number of bytes that are buffered before they are written to the sink.
const FLUSH_BYTES: usize = 64 << 10;

/// Writes one file. Its methods fail only if the sink fails.
///
/// A server refuses to start from a file with anything that it cannot read. So the writer leaves
/// out what the dialect lacks, and says so in an auxiliary field named [`LEFT_OUT`].
pub struct Writer<W> {
    dialect: Dialect,
    /// The number of hashes that were written without the expiries of their fields.
    without_expiries: u64,
    /// The number of streams that were written without the messages that `XADD … IDMP` remembers,
    /// because the target server cannot load those.
    without_producers: u64,
    sink: W,
    checksum: RunningChecksum,
    buffer: Vec<u8>,
    /// The database of the latest key.
    database: Option<u8>,
}

#[expect(clippy::missing_errors_doc, reason = "the type says it for all methods")]
impl<W: Write> Writer<W> {
    /// Begins a file.
    pub fn new(sink: W, dialect: Dialect) -> Writer<W> {
        let buffer = dialect.header().into_bytes();
        Writer {
            dialect,
            without_expiries: 0,
            without_producers: 0,
            sink,
            checksum: CHECKSUM.digest(),
            buffer,
            database: None,
        }
    }

    /// Adds an auxiliary field. Servers ignore fields whose name they do not know.
    pub fn aux(&mut self, name: &str, value: &str) -> io::Result<()> {
        self.buffer.push(opcode::AUX);
        write_string(&mut self.buffer, name.as_bytes());
        write_string(&mut self.buffer, value.as_bytes());
        self.flush_if_full()
    }

    /// Adds a library of functions.
    pub fn library(&mut self, name: &[u8], source: &[u8]) -> io::Result<()> {
        let note = |why| format!("library {}: {why}", name.escape_ascii());
        if self.dialect.version < version::REDIS_7_0 {
            return self.aux(LEFT_OUT, &note("the target server does not support functions"));
        }
        if !self.dialect.has_name_server && Library::needs_name_server(source) {
            return self.aux(
                LEFT_OUT,
                &note("it uses the Lua global `server`, which Redis knows only as `redis`"),
            );
        }
        self.buffer.push(opcode::LIBRARY);
        write_string(&mut self.buffer, source);
        self.flush_if_full()
    }

    /// Adds a key with its value and expiry. The databases may come in any order.
    pub fn key(&mut self, database: u8, name: &[u8], value: &Value<'_>) -> io::Result<()> {
        self.key_with_expiry(database, name, value, value.clone().expires())
    }

    /// Adds a key as [`Writer::key`] does, but with another expiry than that of its value.
    pub fn key_with_expiry(
        &mut self,
        database: u8,
        name: &[u8],
        value: &Value<'_>,
        expires: Option<SystemTime>,
    ) -> io::Result<()> {
        self.write_key(database, name, expires, |visit| each_item(value, visit))
    }

    /// Adds a set. Its `members` must differ from each other.
    pub fn set(
        &mut self,
        database: u8,
        name: &[u8],
        members: &[&[u8]],
        expires: Option<SystemTime>,
    ) -> io::Result<()> {
        self.write_key(database, name, expires, |visit| {
            members.iter().try_for_each(|member| visit(Item::Member(member)))
        })
    }

    /// Adds a key, unless it has no items. `items` is called twice, and must pass the same items.
    fn write_key(
        &mut self,
        database: u8,
        name: &[u8],
        expires: Option<SystemTime>,
        items: impl Fn(ItemVisitor<'_, io::Error>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut outline = ValueOutline::new(self.dialect);
        items(&mut |item| {
            outline.add(item);
            io::Result::Ok(())
        })?;
        let Some(form) = outline.form() else { return Ok(()) };
        self.without_expiries += u64::from(outline.loses_expiries());
        self.without_producers += u64::from(outline.loses_producers);
        let out = &mut self.buffer;
        if self.database.replace(database) != Some(database) {
            out.push(opcode::DATABASE);
            write_length(out, database.into());
        }
        if let Some(expires) = expires {
            out.push(opcode::EXPIRY);
            out.extend(i64::try_from(millis_at(expires).0).unwrap_or(i64::MAX).to_le_bytes());
        }
        out.push(form);
        write_string(out, name);
        let mut encoder = outline.begin(out);
        items(&mut |item| {
            encoder.add(item, &mut self.buffer);
            self.flush_if_full()
        })?;
        encoder.end(&mut self.buffer);
        self.flush_if_full()
    }

    /// Ends the file with its checksum.
    pub fn finish(mut self) -> io::Result<()> {
        if let count @ 1.. = self.without_expiries {
            let note = format!(
                "the field TTLs of {count} hashes: the target server does not support them"
            );
            self.aux(LEFT_OUT, &note)?;
        }
        if let count @ 1.. = self.without_producers {
            let note = format!("the messages that IDMP remembers in {count} streams");
            self.aux(LEFT_OUT, &format!("{note}: only Redis 8.6 and later have them"))?;
        }
        self.buffer.push(opcode::END);
        self.checksum.update(&self.buffer);
        self.buffer.extend(self.checksum.finalize().to_le_bytes());
        self.sink.write_all(&self.buffer)
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() >= FLUSH_BYTES {
            self.checksum.update(&self.buffer);
            self.sink.write_all(&self.buffer)?;
            self.buffer.clear();
            self.buffer.shrink_to(2 * FLUSH_BYTES);
        }
        Ok(())
    }
}
