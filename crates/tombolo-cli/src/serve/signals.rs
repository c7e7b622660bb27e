use std::sync::Arc;
use std::{io, thread};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tracing::{info, warn};

/// The events that ask the node to stop.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    parent_ended: Arc<Notify>,
}

impl Signals {
    /// Starts to listen. With `to_parent`, the end of the parent process is such an event, too.
    pub(super) fn listen(to_parent: bool) -> io::Result<Self> {
        let parent_ended = Arc::default();
        if to_parent {
            watch_parent(Arc::clone(&parent_ended));
        }
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: signal(SignalKind::terminate())?, parent_ended })
    }

    /// Resolves each time the node is asked to stop.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => info!("SIGINT: shutting down"),
            _ = self.terminate.recv() => info!("SIGTERM: shutting down"),
            () = self.parent_ended.notified() => info!("the parent process ended: shutting down"),
        }
    }
}

/// Notifies `ended` when standard input closes. The parent process holds the other end of that
/// pipe, so this detects its end by any cause, even SIGKILL.
fn watch_parent(ended: Arc<Notify>) {
    // A separate thread, because a pending read of tokio's stdin would block the runtime's
    // shutdown.
    let watch = move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        ended.notify_one();
    };
    if thread::Builder::new().name("tombolo-parent".to_owned()).spawn(watch).is_err() {
        warn!(
            "cannot start a thread to watch the parent process: this node will keep running after \
             the parent ends"
        );
    }
}
