//! The writes that follow a snapshot, as commands in their databases.

use std::io::{self, BufRead, BufReader, Read};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use tombolo_redis::protocol::Command;

use crate::client::Reply;

/// Bytes of writes that are parsed before they are applied.
const MAX_PARSED_AHEAD: u64 = 8 << 20;

/// Offsets in the source's stream of writes.
#[derive(Default)]
pub(super) struct Offsets {
    pub(super) received: AtomicU64,
    pub(super) applied: AtomicU64,
    /// The offset up to which Tombolo has the effect of every write. The source is told this one.
    pub(super) acknowledged: AtomicU64,
}

/// One command or one transaction of the source.
pub(super) struct StreamStep {
    /// The writes, each with its database. A sign of life has none.
    pub(super) writes: Vec<(u64, Command)>,
    /// The offset behind the step.
    pub(super) end: u64,
}

/// Parses `input` on a thread of its own. It begins at the applied offset, in `database`.
pub(super) fn start_parser(
    input: impl Read + Send + 'static,
    database: u64,
    offsets: &Arc<Offsets>,
) -> Receiver<io::Result<StreamStep>> {
    let (sender, receiver) = channel();
    let start = offsets.applied.load(Relaxed);
    let offsets = Arc::downgrade(offsets);
    thread::spawn(move || {
        // The limit is never reached. Its rest tells the number of bytes that were read.
        let mut input = BufReader::with_capacity(1 << 16, input).take(u64::MAX - start);
        let mut parser = StepParser { database, writes: Vec::new(), is_in_transaction: false };
        loop {
            let writes = match parser.step(&mut input) {
                // Another snapshot has replaced this stream.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return,
                writes => writes,
            };
            let end = u64::MAX - input.limit();
            if sender.send(writes.map(|writes| StreamStep { writes, end })).is_err() {
                return;
            }
            while is_far_ahead(end, &offsets) {
                thread::sleep(Duration::from_millis(5));
            }
        }
    });
    receiver
}

fn is_far_ahead(offset: u64, offsets: &Weak<Offsets>) -> bool {
    offsets.upgrade().is_some_and(|it| offset > it.applied.load(Relaxed) + MAX_PARSED_AHEAD)
}

struct StepParser {
    database: u64,
    writes: Vec<(u64, Command)>,
    is_in_transaction: bool,
}

impl StepParser {
    fn step(&mut self, input: &mut impl BufRead) -> io::Result<Vec<(u64, Command)>> {
        loop {
            self.command(input)?;
            if !self.is_in_transaction {
                return Ok(std::mem::take(&mut self.writes));
            }
        }
    }

    fn command(&mut self, input: &mut impl BufRead) -> io::Result<()> {
        let reply = Reply::read(input)?;
        let command: Command = reply.elements().iter().filter_map(Reply::bytes).collect();
        let args = command.args();
        let wrong = || io::Error::other(format!("{:.80} is not a command", format!("{reply:?}")));
        let number = |at| str::from_utf8(args.get(at)?).ok()?.parse().ok();
        match &args.get(0).ok_or_else(wrong)?.to_ascii_lowercase()[..] {
            b"select" => self.database = number(1).ok_or_else(wrong)?,
            b"multi" => self.is_in_transaction = true,
            b"exec" => self.is_in_transaction = false,
            b"ping" | b"replconf" | b"cluster" => {}
            // An active replica of KeyDB wraps each write, and again if it passes one on.
            b"rreplay" => {
                self.database = number(3).unwrap_or(self.database);
                let mut inner = args.get(2).ok_or_else(wrong)?;
                while !inner.is_empty() {
                    self.command(&mut inner).map_err(|_| wrong())?;
                }
            }
            _ => self.writes.push((self.database, command)),
        }
        Ok(())
    }
}
