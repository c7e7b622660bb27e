//! Writes to the Tombolo cluster, and survives the failure of a node.
//!
//! [`Target`] is the connection to the cluster. After a lost connection or a transient error, such
//! as `TRYAGAIN`, it moves on to the next node of `--resp`. The failed commands may or may not have
//! been executed. So the caller chooses: [`Target::exchange_retrying`] resends idempotent commands,
//! and [`Target::exchange_once`] reports that the outcome is unknown.
//!
//! # Writing entire values
//!
//! [`KeyWriter`] writes entire values, in idempotent requests of bounded size.
//!
//! Strings go in `MSET` commands, and a small collection goes in one `RESTORE`. A *request* is a
//! pipeline of such commands. While the node executes one request, the import prepares the next.
//!
//! A large collection goes in [pieces](Splitter). For example, a list of 20,000 elements takes
//! `RESTORE q 0 ... REPLACE`, and then twice `RESTORE q 0 ... APPEND`.
//!
//! If a node fails, any commands of its request may have been executed, and the entire request is
//! sent again. `MSET` and `REPLACE` can be repeated without harm, and so can appending elements to
//! a hash, a set or a sorted set. The piece of a list follows an `LTRIM` that undoes an earlier
//! execution. A stream refuses entries that it has already, and that error is ignored if the
//! request was sent again.
//!
//! No other client may write to a list or a stream between its pieces. After `XADD log * a b`, the
//! stream would refuse all remaining pieces, and after `RPUSH q a`, the next `LTRIM` would delete
//! `a`. The import detects both, by the stream's error and by the list's length, and fails.
//!
//! Invariant: a request is sent only after the previous one has succeeded, and a piece that is
//! appended is a request of its own. So a piece never takes effect before an earlier piece.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::mem::take;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, anyhow, bail};
use tombolo_redis::protocol::Command;
use tombolo_redis::rdb::{APPENDED_BEFORE, Item, Piece, Splitter};

use super::key::{ItemVisitor, Key};
use super::replies::{self, accepted};
use crate::client::{Batch, Client, Reply};
use crate::terminal::{Progress, Unit, print_note};
use crate::timeouts::{
    TARGET_CLOCK_MAX_AGE, TARGET_REPLY_TIMEOUT, TARGET_RETRY_DELAY, TARGET_RETRY_TIMEOUT,
};
use crate::transfer::keys_in;

/// Errors that go away when the cluster has a leader and a majority again.
const TRANSIENT_ERRORS: [&str; 5] =
    ["TRYAGAIN", "UNCERTAIN", "NOACK", "LOADING", "ERR this node has stopped"];

/// Maximum size of a pipeline whose replies may be large. It fits into the socket buffers, so the
/// write finishes even if the node stops reading until its replies are read.
pub(super) const MAX_BATCH_BYTES: usize = 64 << 10;

/// A request is sent before it would exceed this size.
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// A request is sent once it has this many commands. Their replies must fit into the socket
/// buffers.
const MAX_REQUEST_COMMANDS: usize = 1_024;

/// Maximum number of keys in one `MSET`. With so few keys, a node runs the command on its fast path
/// for short commands.
const MAX_MSET_KEYS: usize = 128;

/// Length of the longest value that joins an `MSET`, in bytes.
const MAX_MSET_VALUE: usize = 1_024;

/// The connections to the node that the import currently uses.
pub(super) struct Target {
    /// The addresses of the nodes, first the one in use.
    addresses: Vec<String>,
    /// A connection for each database. With a SELECT in a pipeline, the writes behind it would go
    /// to the wrong database if it failed.
    clients: HashMap<u64, Client>,
    /// A reading of the cluster's clock in Unix milliseconds, and the moment just before it was
    /// requested.
    clock: Option<(u64, Instant)>,
}

/// Commands whose replies were not read yet.
struct PendingReplies {
    database: u64,
    /// The connection on which the replies will come, or the reply that has refused the database.
    connection: anyhow::Result<Result<Client, Reply>>,
}

/// The replies to the last attempt of commands that were retried after transient errors.
struct FinalReplies {
    replies: Vec<Reply>,
    /// True if the commands were sent more than once, so an earlier attempt may have taken effect.
    was_resent: bool,
}

impl Target {
    /// Connects to the first of the nodes that responds.
    pub(super) fn open(addresses: &str) -> anyhow::Result<Target> {
        let mut addresses: Vec<String> = addresses.split(',').map(str::to_owned).collect();
        let mut left = addresses.len();
        while let Err(error) = Client::to_node(&addresses[0], TARGET_REPLY_TIMEOUT) {
            left -= 1;
            if left == 0 {
                return Err(error);
            }
            addresses.rotate_left(1);
        }
        Ok(Target { addresses, clients: HashMap::new(), clock: None })
    }

    /// Sends commands once, and does not wait. The caller must pass the result to
    /// [`Target::complete`] before it sends anything else.
    fn send(&mut self, database: u64, batch: &Batch) -> PendingReplies {
        let connection = self.connection(database).and_then(|connection| match connection {
            Ok(mut client) => Ok(client.write(batch).map(|()| Ok(client))?),
            refusal => Ok(refusal),
        });
        PendingReplies { database, connection }
    }

    /// Returns the connection to a database, or else the reply that refuses the database.
    fn connection(&mut self, database: u64) -> anyhow::Result<Result<Client, Reply>> {
        if let Some(client) = self.clients.remove(&database) {
            return Ok(Ok(client));
        }
        let mut client = Client::to_node(&self.addresses[0], TARGET_REPLY_TIMEOUT)?;
        // Each connection begins in database 0.
        if database != 0
            && let refusal @ Reply::Error(_) = client.call(&["SELECT", &database.to_string()])?
        {
            return Ok(Err(refusal));
        }
        Ok(Ok(client))
    }

    /// Waits for the replies to `batch`. After an error, any of its commands may have been
    /// executed, and the next request goes to the next node.
    fn receive(&mut self, sent: PendingReplies, batch: &Batch) -> anyhow::Result<Vec<Reply>> {
        let replies = sent.connection.and_then(|connection| {
            let replies = match connection {
                Err(refusal) => vec![refusal; batch.count()],
                Ok(mut client) => {
                    let replies = client.replies(batch)?;
                    self.clients.insert(sent.database, client);
                    replies
                }
            };
            let is_transient =
                |error: &&str| TRANSIENT_ERRORS.iter().any(|it| error.starts_with(it));
            if let Some(error) = replies.iter().filter_map(Reply::error).find(is_transient) {
                bail!("{error}");
            }
            Ok(replies)
        });
        let replies = replies.map_err(explain_disconnection);
        if let Err(error) = &replies {
            print_note(format!(
                "a request to node {} failed; retrying: {error}",
                self.addresses[0]
            ));
            self.clients.clear();
            self.addresses.rotate_left(1);
            thread::sleep(TARGET_RETRY_DELAY);
        }
        replies
    }

    /// Sends commands that must not be executed twice. Returns `None` if their outcome is unknown.
    pub(super) fn exchange_once(&mut self, database: u64, batch: &Batch) -> Option<Vec<Reply>> {
        let sent = self.send(database, batch);
        self.receive(sent, batch).ok()
    }

    /// Sends idempotent commands, and retries until each has a result or a permanent error reply.
    /// Fails after [`TARGET_RETRY_TIMEOUT`].
    pub(super) fn exchange_retrying(
        &mut self,
        database: u64,
        batch: &Batch,
    ) -> anyhow::Result<Vec<Reply>> {
        let sent = self.send(database, batch);
        Ok(self.complete(sent, batch)?.replies)
    }

    /// Waits for the replies to commands from [`Target::send`], and retries as
    /// [`Target::exchange_retrying`] does.
    fn complete(
        &mut self,
        mut sent: PendingReplies,
        batch: &Batch,
    ) -> anyhow::Result<FinalReplies> {
        let started = Instant::now();
        let database = sent.database;
        let mut was_resent = false;
        loop {
            match self.receive(sent, batch) {
                Ok(replies) => return Ok(FinalReplies { replies, was_resent }),
                Err(_) if started.elapsed() < TARGET_RETRY_TIMEOUT => {
                    sent = self.send(database, batch)
                }
                Err(error) => {
                    return Err(
                        error.context("requests to the cluster have failed for five minutes")
                    );
                }
            }
            was_resent = true;
        }
    }

    /// Sends one idempotent command, with retries. An error reply becomes an `Err`.
    pub(super) fn call(&mut self, database: u64, arguments: &[&str]) -> anyhow::Result<Reply> {
        let replies = accepted(self.exchange_retrying(database, &Batch::of(arguments))?);
        Ok(replies.with_context(|| format!("Tombolo refuses {}", arguments[0]))?.remove(0))
    }

    /// Deletes all keys and all libraries of functions.
    pub(super) fn flush_all(&mut self) -> anyhow::Result<()> {
        let total = keys_in(&self.call(0, &["INFO", "keyspace"])?);
        let mut observer = Client::to_node(&self.addresses[0], TARGET_REPLY_TIMEOUT).ok();
        let deleted = || {
            let left = keys_in(&observer.as_mut()?.call(&["INFO", "keyspace"]).ok()?)?;
            Some(total?.saturating_sub(left))
        };
        let progress = Progress::start("deleting", Unit::Keys, total);
        progress.poll_during(deleted, || self.call(0, &["FLUSHALL"]))?;
        self.call(0, &["FUNCTION", "FLUSH"]).map(drop)
    }

    /// Estimates the cluster's time in Unix milliseconds. The estimate may be slightly ahead of the
    /// cluster's clock, but is not behind.
    pub(super) fn now(&mut self) -> anyhow::Result<u64> {
        let (time, requested_at) = match self
            .clock
            .filter(|(_, requested_at)| requested_at.elapsed() < TARGET_CLOCK_MAX_AGE)
        {
            Some(clock) => clock,
            None => self.read_clock()?,
        };
        Ok(time + requested_at.elapsed().as_millis() as u64)
    }

    fn read_clock(&mut self) -> anyhow::Result<(u64, Instant)> {
        // The first call may wait for a node to become available. Time only the second call.
        self.call(0, &["TIME"])?;
        let requested_at = Instant::now();
        let time = replies::millis(&self.call(0, &["TIME"])?)?;
        Ok(*self.clock.insert((time, requested_at)))
    }

    /// The sources of the cluster's libraries of functions.
    pub(super) fn libraries(&mut self) -> anyhow::Result<Vec<Vec<u8>>> {
        Ok(replies::libraries(&self.call(0, &["FUNCTION", "LIST", "WITHCODE"])?))
    }
}

/// Adds advice to the error if the node has closed the connection. A node disconnects a client
/// that uses too much memory, and only its log says why.
fn explain_disconnection(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref().map(io::Error::kind) {
        Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => {
            anyhow!(
                "{error:#}. If this repeats, look at the node's log: a value may be too large for \
                 the node's memory limit (--max-memory)"
            )
        }
        _ => error,
    }
}

/// Writes keys in the order of the calls. The caller must end with [`KeyWriter::flush`].
pub(super) struct KeyWriter<'a> {
    target: &'a mut Target,
    /// The database of `request` and of `strings`.
    database: u64,
    request: WriteRequest,
    /// The `MSET` that is being built, and is not in `request` yet. Empty if no string is waiting.
    strings: Command,
    /// The request that the node is executing.
    in_flight: Option<(PendingReplies, WriteRequest)>,
    splitter: Splitter,
}

/// Commands that are sent together.
#[derive(Default)]
struct WriteRequest {
    batch: Batch,
    /// The key of each command, or its first key.
    names: Command,
    /// If the request appends a piece to a list: the length that the list must have before.
    list_length: Option<usize>,
}

impl WriteRequest {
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
            request: WriteRequest::default(),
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
            // A node can store a large piece quickly, as prebuilt pages, but not if the same
            // command sets an expiry. So only a small last piece carries the expiry; otherwise
            // `PEXPIREAT` follows.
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
                // Even the first attempt needs the `LTRIM`, because a slow node may execute that
                // attempt after the retry.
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

    /// Sends the current request if a command of `size` bytes on `key` would not fit into it, or is
    /// for another database.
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

    /// Sends the buffered commands, once the previous request has succeeded.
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

    /// Sends all buffered commands, and waits until they have succeeded.
    pub(super) fn flush(&mut self) -> anyhow::Result<()> {
        self.send_request()?;
        self.complete_request()
    }
}
