//! The cluster that is written to, as one of its clients sees it.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};

use super::replies::{self, accepted};
use crate::client::{Batch, Client, Reply};
use crate::progress::{Progress, Unit, say};
use crate::transfer::keys_in;

/// Longest wait for an answer.
const TARGET_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a request is repeated while the cluster fails.
const TARGET_RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// Age at which the cluster's clock is read again.
const TARGET_CLOCK_MAX_AGE: Duration = Duration::from_secs(10);
/// Errors that go away when the cluster has a leader and a majority again.
const TRANSIENT_ERRORS: [&str; 5] =
    ["TRYAGAIN", "UNCERTAIN", "NOACK", "LOADING", "ERR this node has stopped"];

/// Bytes of commands that fit into the buffers of the sockets, however large their replies are.
pub(super) const MAX_BATCH_BYTES: usize = 64 << 10;

/// Connections to one of the nodes.
pub(super) struct Target {
    /// The addresses of the nodes, first the one in use.
    addresses: Vec<String>,
    /// A connection for each database. With a SELECT in a pipeline, the writes behind it would go
    /// to the wrong database if it failed.
    clients: HashMap<u64, Client>,
    /// A reading of the cluster's clock, and the moment before it was asked for.
    clock: Option<(u64, Instant)>,
}

/// Commands whose replies were not read yet.
pub(super) struct PendingReplies {
    pub(super) database: u64,
    /// The connection on which the replies will come, or the reply that has refused the database.
    outcome: anyhow::Result<Result<Client, Reply>>,
}

/// The replies to commands that were sent until they got a result or a lasting error.
pub(super) struct FinalReplies {
    pub(super) replies: Vec<Reply>,
    /// True if the commands were sent more than once, so an earlier attempt may have taken effect.
    pub(super) was_resent: bool,
}

impl Target {
    /// Connects to the first of the nodes that answers.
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
    pub(super) fn send(&mut self, database: u64, batch: &Batch) -> PendingReplies {
        let outcome = self.connection(database).and_then(|connection| match connection {
            Ok(mut client) => Ok(client.write(batch).map(|()| Ok(client))?),
            refusal => Ok(refusal),
        });
        PendingReplies { database, outcome }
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
        let replies = sent.outcome.and_then(|connection| {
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
            say(format!("a request to node {} failed; retrying: {error}", self.addresses[0]));
            self.clients.clear();
            self.addresses.rotate_left(1);
            thread::sleep(Duration::from_millis(500));
        }
        replies
    }

    /// Sends commands that must not be executed twice. Returns `None` if their outcome is unknown.
    pub(super) fn exchange_once(&mut self, database: u64, batch: &Batch) -> Option<Vec<Reply>> {
        let sent = self.send(database, batch);
        self.receive(sent, batch).ok()
    }

    /// Sends commands that may be executed twice, until each has a result or a lasting error.
    pub(super) fn exchange_retrying(
        &mut self,
        database: u64,
        batch: &Batch,
    ) -> anyhow::Result<Vec<Reply>> {
        let sent = self.send(database, batch);
        Ok(self.complete(sent, batch)?.replies)
    }

    /// Does the rest of [`Target::exchange_retrying`] for commands that were sent once.
    pub(super) fn complete(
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

    /// Sends a command that may be executed twice. An error reply is an error.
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

    /// The cluster's time in milliseconds since the Unix epoch, or a moment later.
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
        // The first call waits until a node answers, so that the second is quick.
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
