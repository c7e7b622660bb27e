//! The log of `tombolo serve`, on stderr.
//!
//! Logging must never stop or slow down the node. So a separate thread writes the lines, the queue
//! in front of that thread is bounded, and write errors are ignored. A full disk, a closed stderr
//! or a pipe that nobody reads costs log lines and nothing else.

use std::fmt::{self, Debug};
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use tracing::Level;
use tracing::field::Field;
use tracing_subscriber::Layer;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::terminal::printable;
use crate::timeouts::LOG_FLUSH_TIMEOUT;

/// Maximum number of queued log lines. Further lines are dropped.
const MAX_QUEUED_LINES: usize = 4096;
/// Target of the messages of the Raft library.
const RAFT: &str = "openraft";

/// Starts the log. `filter` selects the messages. With `json` each line is a JSON object.
pub(super) fn start_log(filter: &Targets, json: bool) -> LogQueue {
    let (sender, receiver) = sync_channel(MAX_QUEUED_LINES);
    let lost = Arc::new(AtomicU64::new(0));
    let queue = LogQueue { sender, lost: lost.clone() };
    let writes = move || write_queued(&receiver, &lost, &mut io::stderr());
    if thread::Builder::new().name("tombolo-log".to_owned()).spawn(writes).is_err() {
        // Without the thread, the queue fills up and all lines are lost. The node still runs.
        let _ = writeln!(
            io::stderr(),
            "tombolo: cannot start a thread for the log, so there is no log"
        );
    }
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let writer = queue.clone();
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(io::stderr().is_terminal() && !plain)
        .with_writer(move || writer.clone());
    let lines = if json {
        lines.json().flatten_event(true).boxed()
    } else {
        lines.fmt_fields(debug_fn(write_field).delimited(" ")).boxed()
    };
    // Ignore the error if a logger is already installed, as in tests.
    let _ = tracing_subscriber::registry().with(without_raft(filter)).with(lines).try_init();
    queue
}

/// Silences `openraft` unless the filter enables its debug messages. `openraft` logs each attempt
/// to reach a peer that is down as an error, and the node already logs what an operator must know.
fn without_raft(filter: &Targets) -> Targets {
    if filter.would_enable(RAFT, &Level::DEBUG) {
        return filter.clone();
    }
    filter.clone().with_target(RAFT, LevelFilter::OFF)
}

/// Writes one field of a log line, and escapes control characters, so that text from a client
/// cannot forge a line. The JSON format does its own escaping.
fn write_field(line: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> fmt::Result {
    let value = printable(format_args!("{value:?}"));
    match field.name() {
        "message" => line.write_str(&value),
        name => write!(line, "{name}={value}"),
    }
}

impl LogQueue {
    /// Waits until the queued lines are written, or the time limit is reached.
    pub(super) fn finish(&self) {
        let (done, wait) = sync_channel(1);
        // A full queue means that the output is stuck. Then the exit does not wait for it.
        if self.sender.try_send(LogEntry::Flush(done)).is_ok() {
            let _ = wait.recv_timeout(LOG_FLUSH_TIMEOUT);
        }
    }
}

enum LogEntry {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

/// The sending end of the queue. Every call of `write` passes one complete line.
#[derive(Clone)]
pub(super) struct LogQueue {
    sender: SyncSender<LogEntry>,
    lost: Arc<AtomicU64>,
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // A dropped line is not an error: the writer thread reports the number of dropped lines.
        if self.sender.try_send(LogEntry::Line(line.to_vec())).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_queued(entries: &Receiver<LogEntry>, lost: &AtomicU64, out: &mut impl Write) {
    for entry in entries {
        match entry {
            LogEntry::Line(line) => {
                let _ = out.write_all(&line);
            }
            LogEntry::Flush(done) => {
                let _ = out.flush();
                let _ = done.send(());
            }
        }
        // Report dropped lines after a completed write, because the output accepts data again by
        // then.
        let count = lost.swap(0, Ordering::Relaxed);
        if count > 0 {
            let _ =
                writeln!(out, "... {count} log lines were lost, because the output was too slow");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer that fails like a full disk.
    struct Full(usize);

    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            self.0 += 1;
            Err(io::ErrorKind::StorageFull.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn queue(length: usize) -> (LogQueue, Receiver<LogEntry>) {
        let (sender, receiver) = sync_channel(length);
        (LogQueue { sender, lost: Arc::default() }, receiver)
    }

    #[test]
    fn the_raft_library_logs_only_at_the_level_debug() {
        let is_logged = |filter: &str| {
            without_raft(&filter.parse().unwrap()).would_enable("openraft::core", &Level::ERROR)
        };
        assert!(!is_logged("info") && !is_logged("info,tombolo=debug"));
        assert!(is_logged("debug") && is_logged("info,openraft=debug"));
    }

    #[test]
    fn a_full_disk_is_ignored() {
        let (mut queue, receiver) = queue(8);
        for _ in 0..3 {
            queue.write_all(b"line\n").unwrap();
        }
        let lost = queue.lost.clone();
        drop(queue);
        let mut out = Full(0);
        write_queued(&receiver, &lost, &mut out);
        assert_eq!(out.0, 3);
    }

    #[test]
    fn lines_beyond_the_queue_are_counted_and_do_not_block() {
        let (mut queue, receiver) = queue(2);
        for _ in 0..5 {
            queue.write_all(b"line\n").unwrap();
        }
        let lost = queue.lost.clone();
        drop(queue);
        let mut out = Vec::new();
        write_queued(&receiver, &lost, &mut out);
        let text = String::from_utf8(out).unwrap();
        let expected = "line\n... 3 log lines were lost, because the output was too slow\nline\n";
        assert_eq!(text, expected);
    }
}
