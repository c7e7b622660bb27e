//! `tombolo serve`: runs one node with its Redis and HTTP servers, until a signal stops it.
//!
//! This file does what depends on the real process: it reads the configuration, starts the log and
//! the runtime, measures the limits of the machine, and listens for signals. It then calls
//! [`node()`], which starts the node and its servers. The node simulator calls that function
//! directly, so the simulated nodes start in the same way as real ones.

mod log;
mod node;
mod resources;

pub use node::{NodeResources, node};
pub use resources::Connections;

use std::io;
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread::{self, available_parallelism};

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tombolo_node::{CountedSystem, StartError};
use tracing::{error, info, warn};

use crate::args::ServeArgs;
use crate::config::{Config, Sources};
use crate::exit::{Exit, NOT_STARTED};
use crate::terminal::print_error;
use crate::timeouts::RUNTIME_SHUTDOWN_TIMEOUT;

/// Runs `tombolo serve`.
pub fn run(args: &ServeArgs) -> Exit {
    // This comes first, because a configuration from a pipe can be read only once.
    args.settings.hide_secrets();
    let sources = Sources::of_process(args.config.as_deref(), &args.settings)?;
    let config = Config::new(&sources)?;
    let log = log::start_log(&config.log, config.log_json);
    sources.ignored_values(&config).iter().for_each(|line| warn!("{line}"));
    let ended = run_node(&config, args.exit_with_parent);
    let code = match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!("{error:#}");
            if !tracing::enabled!(tracing::Level::ERROR) {
                // With the log off, the reason must still be visible somewhere.
                print_error(format!("{error:#}"));
            }
            match error.downcast_ref() {
                // These are configuration errors that span several values, so only the library
                // detects them.
                Some(StartError::Detector | StartError::TooMany { .. }) => NOT_STARTED.into(),
                _ => ExitCode::FAILURE,
            }
        }
    };
    log.finish();
    Ok(code)
}

fn run_node(config: &Config, exit_with_parent: bool) -> anyhow::Result<()> {
    // Use half of the CPUs by default. The other half is for the kernel's work on the sockets, and
    // for long commands.
    let half = available_parallelism().map_or(1, |processors| processors.get() / 2).min(8);
    let threads = NonZeroUsize::new(config.threads.unwrap_or(half)).unwrap_or(NonZeroUsize::MIN);
    let runtime = tombolo_node::runtime(threads).context("cannot start the runtime")?;
    let resources = NodeResources {
        connections: Connections::allowed(config.max_clients),
        memory: resources::granted_memory(),
        max_memory: resources::memory_limit(config.max_memory),
        host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
    };
    if let Some(bytes) = resources.max_memory {
        CountedSystem::fit(bytes, threads.get());
    }
    let ended = runtime.block_on(async {
        let signals = Signals::listen(exit_with_parent).context("cannot listen to signals")?;
        let signals = &tokio::sync::Mutex::new(signals);
        node(config, &resources, || async { signals.lock().await.next().await }).await
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    ended
}

/// The events that ask the node to stop.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    parent_ended: Arc<Notify>,
}

impl Signals {
    /// Starts to listen. With `to_parent`, the end of the parent process is such an event, too.
    fn listen(to_parent: bool) -> io::Result<Self> {
        let parent_ended = Arc::default();
        if to_parent {
            watch_parent(Arc::clone(&parent_ended));
        }
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { interrupt, terminate: signal(SignalKind::terminate())?, parent_ended })
    }

    /// Resolves each time the node is asked to stop.
    async fn next(&mut self) {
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
