//! MONITOR: a stream of the commands that this node receives, including those that scripts call.

use std::fmt::{Display, Write as _};
use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::UNIX_EPOCH;

use tokio::sync::mpsc;
use tombolo_redis::protocol::Reply;

use crate::lock::lock;
use crate::resp::statistics::RedactedArgs;

/// Maximum number of lines queued for one monitor. A client that falls further behind is
/// disconnected.
const MAX_QUEUED_LINES: usize = 1024;
/// Maximum number of commands shown per script. They arrive all at once, and must not fill a
/// monitor's queue.
const MAX_LINES_PER_SCRIPT: usize = MAX_QUEUED_LINES / 4;

type Line = Arc<str>;

/// The clients that have sent MONITOR.
#[derive(Default)]
pub(crate) struct Monitors {
    clients: Mutex<Vec<mpsc::Sender<Line>>>,
    /// Length of `clients`. While it is 0, commands skip the lock.
    count: AtomicUsize,
}

impl Monitors {
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.count.load(Relaxed) > 0
    }

    pub(crate) fn join(&self) -> MonitorReceiver {
        let (client, lines) = mpsc::channel(MAX_QUEUED_LINES);
        let mut clients = lock(&self.clients);
        clients.push(client);
        self.count.store(clients.len(), Relaxed);
        MonitorReceiver(lines)
    }

    /// Number of commands that are shown of a script that begins now.
    pub(crate) fn shown_of_script(&self) -> usize {
        if self.count.load(Relaxed) > 0 { MAX_LINES_PER_SCRIPT } else { 0 }
    }

    /// Shows a command that `client` has sent in a database.
    pub(crate) fn show(
        &self,
        database: Option<u8>,
        client: &dyn Display,
        RedactedArgs(args): &RedactedArgs,
    ) {
        let line: Line = line(database, client, args).into();
        let mut clients = lock(&self.clients);
        // Commands never wait for a monitor: a client whose queue is full is dropped instead.
        clients.retain(|client| client.try_send(Arc::clone(&line)).is_ok());
        self.count.store(clients.len(), Relaxed);
    }
}

/// Queue of MONITOR lines for one client.
pub(crate) struct MonitorReceiver(mpsc::Receiver<Line>);

impl MonitorReceiver {
    /// Resolves when a line has come, and writes it.
    pub(crate) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) -> Poll<io::Result<()>> {
        let unread = || io::Error::other("the client does not read its MONITOR output fast enough");
        self.0
            .poll_recv(context)
            .map(|line| line.map(|line| reply.simple(&line)).ok_or_else(unread))
    }

    /// Writes the lines that have come, until the reply has more than `limit` bytes.
    pub(crate) fn write(&mut self, reply: &mut Reply, limit: usize) {
        while reply.len() <= limit
            && let Ok(line) = self.0.try_recv()
        {
            reply.simple(&line);
        }
    }
}

/// The line for a command, in the form of Redis.
fn line(database: Option<u8>, client: &dyn Display, args: &[Vec<u8>]) -> String {
    let now = tombolo_platform::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    // -1 stands for a table without a number, because all numbers in Redis are 0 or more.
    let database = database.map_or(-1, i32::from);
    let mut line = format!("{}.{:06} [{database} {client}]", now.as_secs(), now.subsec_micros());
    args.iter().for_each(|word| {
        let _ = write!(line, " \"{}\"", word.escape_ascii());
    });
    line
}
