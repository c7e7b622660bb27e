use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::info;

/// The events that ask the node to stop.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// Removed after its first use, because a cancelled token would otherwise resolve again at
    /// once.
    parent: Option<CancellationToken>,
}

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: signal(SignalKind::terminate())?, parent: None })
    }

    /// Adds the end of the parent process as a reason to stop.
    pub(super) fn add(&mut self, death: CancellationToken) {
        self.parent = Some(death);
    }

    /// Resolves each time the node is asked to stop.
    pub(super) async fn next(&mut self) {
        // The future below borrows this clone, so that `self.parent` can be cleared when it
        // completes.
        let parent = self.parent.clone();
        let death = async {
            match &parent {
                Some(token) => token.cancelled().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => info!("SIGINT: leaving"),
            _ = self.terminate.recv() => info!("SIGTERM: leaving"),
            () = death => {
                self.parent = None;
                info!("the parent process ended: leaving");
            }
        }
    }
}
