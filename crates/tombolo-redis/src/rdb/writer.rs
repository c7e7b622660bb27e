//! Writing files.

use std::io::{self, Write};

use tombolo_data::Value;
use tombolo_data::time::millis_at;

use super::encode::Outline;
use super::format::{CHECKSUM, Sum, opcode, version};
use super::item::each_item;
use super::output::{write_length, write_string};

/// Bytes that are gathered before they are written.
const CHUNK: usize = 64 << 10;

/// A file that is being written. Its methods fail only if the sink does.
///
/// The file has the version of Redis 7.2, so that Valkey loads it too. That version has no hashes
/// whose fields expire: only Redis 7.4 and later load a file with one, and the others refuse it.
pub struct Writer<W> {
    sink: W,
    sum: Sum,
    buffer: Vec<u8>,
    /// The database of the latest key.
    database: Option<u8>,
}

#[expect(clippy::missing_errors_doc, reason = "the type says it for all methods")]
impl<W: Write> Writer<W> {
    /// Begins a file.
    pub fn new(sink: W) -> Writer<W> {
        let buffer = format!("REDIS{:04}", version::REDIS_7_2).into_bytes();
        Writer { sink, sum: CHECKSUM.digest(), buffer, database: None }
    }

    /// Adds a note about the file. Servers ignore those whose name they do not know.
    pub fn aux(&mut self, name: &str, value: &str) -> io::Result<()> {
        self.buffer.push(opcode::AUX);
        write_string(&mut self.buffer, name.as_bytes());
        write_string(&mut self.buffer, value.as_bytes());
        self.settle()
    }

    /// Adds a library of functions.
    pub fn library(&mut self, source: &[u8]) -> io::Result<()> {
        self.buffer.push(opcode::LIBRARY);
        write_string(&mut self.buffer, source);
        self.settle()
    }

    /// Adds a key with its value and expiry. The databases may come in any order.
    pub fn key(&mut self, database: u8, name: &[u8], value: &Value<'_>) -> io::Result<()> {
        let mut outline = Outline::default();
        each_item(value, &mut |item| {
            outline.add(item);
            io::Result::Ok(())
        })?;
        let Some(form) = outline.form() else { return Ok(()) };
        let out = &mut self.buffer;
        if self.database.replace(database) != Some(database) {
            out.push(opcode::DATABASE);
            write_length(out, database.into());
        }
        if let Some(expires) = value.clone().expires() {
            out.push(opcode::EXPIRY);
            out.extend(i64::try_from(millis_at(expires).0).unwrap_or(i64::MAX).to_le_bytes());
        }
        out.push(form);
        write_string(out, name);
        let mut encoder = outline.begin(out);
        each_item(value, &mut |item| {
            encoder.add(item, &mut self.buffer);
            self.settle()
        })?;
        encoder.end(&mut self.buffer);
        self.settle()
    }

    /// Ends the file with its checksum.
    pub fn finish(mut self) -> io::Result<()> {
        self.buffer.push(opcode::END);
        self.sum.update(&self.buffer);
        self.buffer.extend(self.sum.finalize().to_le_bytes());
        self.sink.write_all(&self.buffer)
    }

    fn settle(&mut self) -> io::Result<()> {
        if self.buffer.len() >= CHUNK {
            self.sum.update(&self.buffer);
            self.sink.write_all(&self.buffer)?;
            self.buffer.clear();
            self.buffer.shrink_to(2 * CHUNK);
        }
        Ok(())
    }
}
