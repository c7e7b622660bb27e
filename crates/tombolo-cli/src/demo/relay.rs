//! TCP relays that delay the links between nodes, as a distance would.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

/// Size of one read, in bytes.
const CHUNK_BYTES: usize = 16 * 1024;
/// Reads that are under way in one direction of a connection. With more, the sender has to wait.
const MAX_CHUNKS_IN_FLIGHT: usize = 256;
/// Bytes at the start of a connection within which the dialler's name is expected. Every Hello is
/// longer, so that an unknown dialler is not kept waiting.
const NAME_SEARCH_BYTES: usize = 64;
/// Pause after a failed accept, which may be a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A relay in front of the cluster port of one node.
pub(super) struct Relay {
    /// Address that the other nodes dial.
    pub(super) listen: String,
    /// Cluster address of the node.
    pub(super) target: String,
    /// Name of each node that may dial, with the delay in each direction.
    pub(super) delays: Vec<(String, Duration)>,
}

impl Relay {
    /// The delay for the dialler whose connection begins with `first`, if its name is in there.
    fn delay_for(&self, first: &[u8]) -> Option<Duration> {
        // The Hello is never encrypted, and has the dialler's name after the name's length. Random
        // bytes follow and may look like another name, so the earliest match counts.
        let named_at = |at: usize| {
            let length = usize::from(first[at]);
            let word = first.get(at + 1..at + 1 + length)?;
            self.delays.iter().find(|(name, _)| name.as_bytes() == word).map(|(_, delay)| *delay)
        };
        (0..first.len()).find_map(named_at)
    }
}

/// Starts the relays on a thread that runs until the process ends.
pub(super) fn start_relays(relays: Vec<Relay>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for relay in relays {
        let listener = runtime.block_on(TcpListener::bind(relay.listen.as_str()))?;
        runtime.spawn(accept(listener, Arc::new(relay)));
    }
    thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(())
}

async fn accept(listener: TcpListener, relay: Arc<Relay>) {
    loop {
        let Ok((dialler, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // An error closes both connections. The nodes log that, and dial again.
        tokio::spawn(forward(dialler, Arc::clone(&relay)));
    }
}

/// Connects a dialler with the node, until both have closed or one fails.
async fn forward(mut dialler: TcpStream, relay: Arc<Relay>) -> io::Result<()> {
    let mut first = Vec::new();
    let delay = loop {
        if let Some(delay) = relay.delay_for(&first) {
            break delay;
        }
        // A node that the user has added is at no distance from any site.
        if first.len() >= NAME_SEARCH_BYTES || dialler.read_buf(&mut first).await? == 0 {
            break Duration::ZERO;
        }
    };
    sleep(delay).await;
    let mut node = TcpStream::connect(relay.target.as_str()).await?;
    node.set_nodelay(true)?;
    dialler.set_nodelay(true)?;
    node.write_all(&first).await?;
    if delay.is_zero() {
        // Even a timer that is due takes up to a millisecond, which would slow local writes.
        return tokio::io::copy_bidirectional(&mut dialler, &mut node).await.map(drop);
    }
    let (from_dialler, to_dialler) = dialler.into_split();
    let (from_node, to_node) = node.into_split();
    tokio::try_join!(
        copy_delayed(from_dialler, to_node, delay),
        copy_delayed(from_node, to_dialler, delay)
    )?;
    Ok(())
}

/// Copies one direction of a connection. Every byte arrives `delay` later, and so does the end.
async fn copy_delayed(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS_IN_FLIGHT);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            // A reset counts as the end, so that the bytes under way still arrive.
            let count = from.read(&mut buffer).await.unwrap_or(0);
            let sent = sender.send((Instant::now() + delay, buffer[..count].to_vec())).await;
            if count == 0 || sent.is_err() {
                return Ok::<(), io::Error>(());
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = receiver.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_whole_name_of_a_hello_chooses_the_delay() {
        let remote = Duration::from_millis(40);
        let delays = vec![("eu1".to_owned(), Duration::ZERO), ("us1".to_owned(), remote)];
        let relay = Relay { listen: String::new(), target: String::new(), delays };
        assert_eq!(relay.delay_for(b"TMBL\x07tombolo\x03us1\x1c\x03eu1"), Some(remote));
        assert_eq!(relay.delay_for(b"TMBL\x07tombolo\x03us"), None);
        assert_eq!(relay.delay_for(b"TMBL\x07tombolo\x04us10"), None);
    }
}
