//! Writes entire values, in requests of bounded size that may be executed twice.
//!
//! Strings go in `MSET` commands, and a small collection goes in one `RESTORE`. A *request* is a
//! pipeline of such commands. While the node executes one request, the import prepares the next.
//!
//! A large collection goes in [pieces](Splitter). For example, a list of 20,000 elements takes
//! `RESTORE q 0 ... REPLACE`, and then twice `RESTORE q 0 ... APPEND`.
//!
//! If a node fails, any commands of its request may have been executed, and the entire request is
//! sent again. `MSET` and `REPLACE` have the same result then. So has appending members to a hash,
//! a set or a sorted set. The piece of a list follows an `LTRIM` that undoes an earlier execution.
//! A stream refuses entries that it has already, and that error is ignored if the request was
//! sent again.
//!
//! No other client may write to a list or a stream between its pieces. After `XADD log * a b`, the
//! stream would refuse all remaining pieces, and after `RPUSH q a`, the next `LTRIM` would delete
//! `a`. The import detects both, by the stream's error and by the list's length, and fails.
//!
//! Invariant: a request is sent only after the previous one has succeeded, and a piece that is
//! appended is a request of its own. So a piece never takes effect before an earlier piece.

use std::mem::take;

use anyhow::{anyhow, bail};
use tombolo_redis::protocol::Command;
use tombolo_redis::rdb::{APPENDED_BEFORE, Item, Piece, Splitter};

use super::key::{ItemVisitor, Key};
use super::target::{FinalReplies, PendingReplies, Target};
use crate::client::{Batch, Reply};

/// Bytes of a request from which on it is sent.
const MAX_REQUEST_BYTES: usize = 256 << 10;
/// Number of commands from which on a request is sent. Their replies must fit into the buffers of
/// the sockets.
const MAX_REQUEST_COMMANDS: usize = 1_024;
/// Number of strings in one `MSET`. So few keep it a short command, which a node runs in place.
const MAX_MSET_KEYS: usize = 128;
/// Length of the longest value that joins an `MSET`, in bytes.
const MAX_MSET_VALUE: usize = 1_024;

/// Writes keys, in their order. The last ones wait for [`KeyWriter::flush`].
pub(super) struct KeyWriter<'a> {
    target: &'a mut Target,
    /// The database of `request` and of `strings`.
    database: u64,
    request: Request,
    /// The `MSET` that is not in `request` yet. It is empty while there is no such string.
    strings: Command,
    /// The request that the node is executing.
    in_flight: Option<(PendingReplies, Request)>,
    splitter: Splitter,
}

/// Commands that are sent together.
#[derive(Default)]
struct Request {
    batch: Batch,
    /// The key of each command, or its first key.
    names: Command,
    /// If the request appends a piece to a list: the length that the list must have before.
    list_length: Option<usize>,
}

impl Request {
    fn push<'w>(
        &mut self,
        name: &[u8],
        arguments: impl IntoIterator<Item = &'w [u8], IntoIter: Clone>,
    ) {
        self.batch.push(arguments);
        self.names.push(name);
    }

    /// Fails if a command was refused, or if another client has changed a key between its pieces.
    fn check(&self, database: u64, completed: &FinalReplies) -> anyhow::Result<()> {
        let FinalReplies { replies, was_resent } = completed;
        for (reply, name) in replies.iter().zip(self.names.args().from(0)) {
            match reply.error() {
                None => {}
                Some(error) if !error.starts_with(APPENDED_BEFORE) => {
                    bail!("Tombolo refuses {}: {error}", Key::new(database, name));
                }
                Some(_) if *was_resent => {}
                Some(_) => return Err(concurrent_write(&Key::new(database, name))),
            }
        }
        let Some(expected) = self.list_length.map(|length| length as i64) else { return Ok(()) };
        // The last reply is that of `EXEC`, and begins with the reply to `LLEN`.
        match replies.last().and_then(|exec| exec.elements().first()) {
            Some(&Reply::Integer(length)) if length == expected => Ok(()),
            Some(&Reply::Integer(length)) if length > expected && *was_resent => Ok(()),
            _ => Err(concurrent_write(&Key::new(database, self.names.args().at(0)))),
        }
    }
}

fn concurrent_write(key: &Key) -> anyhow::Error {
    anyhow!(
        "{key} has changed in Tombolo while it was being imported, and may be incomplete. Probably \
         another client writes to it. Stop all clients that write to Tombolo"
    )
}

impl<'a> KeyWriter<'a> {
    pub(super) fn new(target: &'a mut Target) -> KeyWriter<'a> {
        KeyWriter {
            target,
            database: 0,
            request: Request::default(),
            strings: Command::default(),
            in_flight: None,
            splitter: Splitter::default(),
        }
    }

    /// Replaces a key by the items that `items` visits. Without any, the key is deleted.
    pub(super) fn put(
        &mut self,
        key: &Key,
        expires: Option<u64>,
        items: impl FnOnce(ItemVisitor<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut expires = expires.map(|at| at.max(1).to_string());
        let mut has_items = false;
        self.splitter.begin(&key.name);
        items(&mut |item| {
            has_items = true;
            if let Item::String(value) = item {
                return self.put_string(key, value, expires.take());
            }
            self.splitter.add(item);
            while let Some(piece) = self.splitter.next_piece() {
                self.put_piece(key, &piece, b"0")?;
            }
            Ok(())
        })?;
        if !has_items {
            return self.delete(key);
        }
        self.splitter.finish();
        let mut next = self.splitter.next_piece();
        while let Some(piece) = next {
            next = self.splitter.next_piece();
            // Setting the expiry reads the key, so the node could not adopt pages of this piece.
            let own_expiry = expires.take_if(|_| piece.is_small && next.is_none());
            self.put_piece(key, &piece, own_expiry.as_deref().unwrap_or("0").as_bytes())?;
        }
        expires.map_or(Ok(()), |at| self.send(key, &[b"PEXPIREAT", &key.name, at.as_bytes()]))
    }

    pub(super) fn delete(&mut self, key: &Key) -> anyhow::Result<()> {
        if key.is_reserved() { Ok(()) } else { self.send(key, &[b"DEL", &key.name]) }
    }

    fn put_string(
        &mut self,
        key: &Key,
        value: &[u8],
        expires: Option<String>,
    ) -> anyhow::Result<()> {
        if let Some(at) = expires {
            return self.send(key, &[b"SET", &key.name, value, b"PXAT", at.as_bytes()]);
        }
        if value.len() > MAX_MSET_VALUE {
            return self.send(key, &[b"SET", &key.name, value]);
        }
        let size = key.name.len() + value.len();
        if key.database != self.database
            || self.strings.args().len() > 2 * MAX_MSET_KEYS
            || self.strings.size() + size > MAX_REQUEST_BYTES
        {
            self.send_if_full(key, size)?;
        }
        if self.strings.size() == 0 {
            self.strings.push(b"MSET");
        }
        self.strings.push(&key.name);
        self.strings.push(value);
        Ok(())
    }

    /// Restores a piece. `expires` is a time in milliseconds since the Unix epoch, or 0.
    fn put_piece(&mut self, key: &Key, piece: &Piece, expires: &[u8]) -> anyhow::Result<()> {
        let mode = if piece.is_first { "REPLACE" } else { "APPEND" };
        let restore = [b"RESTORE", &*key.name, expires, &piece.dump, mode.as_bytes(), b"ABSTTL"];
        if piece.is_first {
            return self.send(key, &restore);
        }
        self.send_request()?;
        match piece.earlier_elements {
            None => self.request.push(&key.name, restore),
            Some(count) => {
                let last = (count - 1).to_string();
                self.request.list_length = Some(count);
                self.request.push(&key.name, [&b"MULTI"[..]]);
                self.request.push(&key.name, [b"LLEN", &*key.name]);
                // The first attempt needs the `LTRIM` too: it may take effect after the second one.
                self.request.push(&key.name, [b"LTRIM", &*key.name, b"0", last.as_bytes()]);
                self.request.push(&key.name, restore);
                self.request.push(&key.name, [&b"EXEC"[..]]);
            }
        }
        self.send_request()
    }

    /// Sends a command on a key.
    pub(super) fn send(&mut self, key: &Key, arguments: &[&[u8]]) -> anyhow::Result<()> {
        self.send_if_full(key, arguments.iter().map(|word| word.len()).sum())?;
        self.request.push(&key.name, arguments.iter().copied());
        Ok(())
    }

    /// Prepares the request for a command on `key` that has `size` bytes.
    fn send_if_full(&mut self, key: &Key, size: usize) -> anyhow::Result<()> {
        self.end_mset();
        let batch = &self.request.batch;
        if batch.size() + size > MAX_REQUEST_BYTES
            || batch.count() >= MAX_REQUEST_COMMANDS
            || key.database != self.database
        {
            self.send_request()?;
        }
        self.database = key.database;
        Ok(())
    }

    fn end_mset(&mut self) {
        if self.strings.size() > 0 {
            self.request.push(self.strings.args().at(1), self.strings.args().from(0));
            self.strings.clear();
        }
    }

    /// Sends the commands that wait, once the previous request has succeeded.
    fn send_request(&mut self) -> anyhow::Result<()> {
        self.end_mset();
        if self.request.batch.count() == 0 {
            return Ok(());
        }
        self.complete_request()?;
        let request = take(&mut self.request);
        self.in_flight = Some((self.target.send(self.database, &request.batch), request));
        Ok(())
    }

    /// Waits until the request in flight has succeeded, if there is one.
    fn complete_request(&mut self) -> anyhow::Result<()> {
        let Some((sent, request)) = self.in_flight.take() else { return Ok(()) };
        let database = sent.database;
        let completed = self.target.complete(sent, &request.batch)?;
        request.check(database, &completed)
    }

    /// Writes all that waits.
    pub(super) fn flush(&mut self) -> anyhow::Result<()> {
        self.send_request()?;
        self.complete_request()
    }
}
