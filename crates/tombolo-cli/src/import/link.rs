//! The connection on which the import is a replica of the source.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};

use super::feed::Offsets;
use super::source::{SOURCE_REPLY_TIMEOUT, SourceAddress};
use super::spool::{self, TempFileError};
use crate::client::{Client, Reply};
use crate::progress::say;
use crate::transfer::{self, TransferError};

/// Longest delay of an acknowledgement.
const REPLICA_READ_TIMEOUT: Duration = Duration::from_millis(10);
/// Time between signs of life, and between attempts to connect.
const REPLICA_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// All data of the source at one offset, and the writes from there on.
pub(super) struct FullSync {
    pub(super) file: File,
    pub(super) writes: spool::SpoolReader,
    /// Dropping these asks for another snapshot.
    pub(super) offsets: Arc<Offsets>,
    /// True if it follows a snapshot of another history: the source was restarted or replaced.
    pub(super) is_of_other_history: bool,
}

/// The stream of writes that is being received.
struct ReplicationStream {
    id: String,
    writes: spool::SpoolWriter,
    offsets: Arc<Offsets>,
}

struct ReplicaLink {
    address: SourceAddress,
    full_syncs: Sender<anyhow::Result<FullSync>>,
    stream: Option<ReplicationStream>,
}

/// Follows the source on a thread of its own, until the process ends. There is a snapshot at first,
/// and again whenever the source has lost the writes that were missed. An error comes last.
pub(super) fn start_replica(address: &SourceAddress) -> Receiver<anyhow::Result<FullSync>> {
    let (full_syncs, receiver) = channel();
    let mut link = ReplicaLink { address: address.clone(), full_syncs, stream: None };
    thread::spawn(move || {
        loop {
            let Err(error) = link.run() else { continue };
            if link.stream.is_none() || error.is::<TempFileError>() {
                // Without a receiver the process is ending.
                let _ = link.full_syncs.send(Err(error));
                return;
            }
            say(format!("the link to the source is down; retrying: {error:#}"));
            thread::sleep(REPLICA_RETRY_INTERVAL);
        }
    });
    receiver
}

impl ReplicaLink {
    fn run(&mut self) -> anyhow::Result<()> {
        let mut client = self.address.connect()?;
        // Old servers refuse this, and do without. `activeExpire` is for KeyDB.
        client.call(&["REPLCONF", "capa", "eof", "capa", "psync2", "capa", "activeExpire"])?;
        // Otherwise Valkey writes an older format, and fails if a field has an expiry.
        client.call(&["REPLCONF", "version", "9.1.0"])?;
        let next = |it: &ReplicationStream| {
            [it.id.clone(), (it.offsets.received.load(Relaxed) + 1).to_string()]
        };
        let [id, offset] = self
            .stream
            .as_ref()
            .filter(|it| it.is_wanted())
            .map_or(["?".into(), "-1".into()], next);
        if self.stream.is_none() {
            say("waiting for the snapshot of the source");
        }
        let keys = transfer::expected_keys(&mut client)?;
        let reply = match client.call(&["PSYNC", &id, &offset])? {
            Reply::Simple(reply) => reply,
            refusal => bail!(
                "the source refuses replication: {}\nIf the source does not allow replicas, import \
                 its RDB file instead",
                refusal.error().unwrap_or_default()
            ),
        };
        let stream = match (&reply.split(' ').collect::<Vec<_>>()[..], &mut self.stream) {
            (["FULLRESYNC", id, offset, ..], _) => {
                self.full_resync(&mut client, id, offset.parse()?, keys)?
            }
            (["CONTINUE", new_id @ ..], Some(stream)) => {
                // After a failover the same history has another name.
                stream.id = new_id.first().map_or(id, |id| (*id).to_owned());
                say("the link to the source is up again, and no write was missed");
                stream
            }
            _ => bail!("the source replied to PSYNC with {reply}"),
        };
        stream.receive(&mut client)
    }

    /// Receives a snapshot, and passes it on.
    fn full_resync(
        &mut self,
        client: &mut Client,
        id: &str,
        offset: u64,
        keys: Option<u64>,
    ) -> anyhow::Result<&mut ReplicationStream> {
        let file = download(client, keys).context("the snapshot of the source has not arrived")?;
        let (writer, writes) = spool::spool();
        let offsets = Arc::new(Offsets::default());
        offsets.received.store(offset, Relaxed);
        offsets.applied.store(offset, Relaxed);
        let is_of_other_history = self.stream.as_ref().is_some_and(|it| it.id != id);
        let full_sync = FullSync { file, writes, offsets: offsets.clone(), is_of_other_history };
        self.full_syncs.send(Ok(full_sync)).map_err(|_| anyhow!("the import has ended"))?;
        Ok(self.stream.insert(ReplicationStream { id: id.to_owned(), writes: writer, offsets }))
    }
}

fn download(client: &mut Client, keys: Option<u64>) -> anyhow::Result<File> {
    let mut file = tempfile::tempfile().map_err(TempFileError)?;
    match transfer::receive(client.snapshot()?, &mut file, keys) {
        Ok(()) => Ok(file),
        Err(TransferError::Input(error)) => Err(error.into()),
        Err(TransferError::Output(error)) => Err(TempFileError(error).into()),
    }
}

impl ReplicationStream {
    fn is_wanted(&self) -> bool {
        Arc::strong_count(&self.offsets) > 1
    }

    /// Receives writes, and acknowledges those that Tombolo has, as long as they are wanted.
    fn receive(&mut self, client: &mut Client) -> anyhow::Result<()> {
        client.set_timeout(REPLICA_READ_TIMEOUT)?;
        let mut buffer = vec![0; 1 << 16];
        let mut last_received = Instant::now();
        let mut last_ack: Option<(u64, Instant)> = None;
        while self.is_wanted() {
            let offset = self.offsets.acknowledged.load(Relaxed);
            // A source that sends its snapshot from memory may miss the first acknowledgement, and
            // holds back all writes until the next.
            let pause =
                if offset == 0 { 10 * REPLICA_READ_TIMEOUT } else { REPLICA_RETRY_INTERVAL };
            if last_ack.is_none_or(|(last, at)| last != offset || at.elapsed() >= pause) {
                client.send(&["REPLCONF", "ACK", &offset.to_string()])?;
                last_ack = Some((offset, Instant::now()));
            }
            match client.read(&mut buffer) {
                Ok(0) => bail!("the source has closed the connection"),
                Ok(count) => {
                    self.offsets.received.fetch_add(count as u64, Relaxed);
                    self.writes.write(&buffer[..count])?;
                    last_received = Instant::now();
                }
                Err(error)
                    if is_timeout(&error) && last_received.elapsed() < SOURCE_REPLY_TIMEOUT => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::Interrupted)
}
