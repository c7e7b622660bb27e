//! `tombolo serve`: runs one node with its Redis and HTTP servers until a signal.

mod limits;
mod listen;
mod log;
mod memory;
mod node;
mod sentinel;
mod signals;
mod systemd;

use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::Context;
use tombolo_node::{CountedSystem, StartError};
use tracing::{error, warn};

use crate::args::ServeArgs;
use crate::config::{Config, Sources};
use crate::exit::{Exit, NOT_BEGUN};
use crate::terminal::print_error;
pub use limits::Connections;
pub use node::{Grant, node};
use signals::Signals;

/// Time limit at shutdown for tasks that block a thread, such as discovery.
const TASKS_END_WITHIN: Duration = Duration::from_millis(200);

/// Runs `tombolo serve`.
pub fn run(args: &ServeArgs) -> Exit {
    // This comes first, because a configuration from a pipe can be read only once.
    args.settings.hide_secrets();
    let sources = Sources::of_process(args.config.as_deref(), &args.settings)?;
    let config = Config::new(&sources)?;
    let log = log::start(&config.log, config.log_json);
    sources.overruled(&config).iter().for_each(|line| warn!("{line}"));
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
                Some(StartError::Detector | StartError::TooMany { .. }) => NOT_BEGUN.into(),
                _ => ExitCode::FAILURE,
            }
        }
    };
    log.finish();
    Ok(code)
}

fn run_node(config: &Config, exit_with_parent: bool) -> anyhow::Result<()> {
    // The other half is for the kernel's work on the sockets, and for long commands.
    let half = available_parallelism().map_or(1, |processors| processors.get() / 2).min(8);
    let threads = NonZeroUsize::new(config.threads.unwrap_or(half)).unwrap_or(NonZeroUsize::MIN);
    let runtime = tombolo_node::runtime(threads).context("cannot start the runtime")?;
    let grant = Grant {
        connections: Connections::allowed(config.max_clients),
        memory: memory::granted(),
        max_memory: memory::limit(config.max_memory),
        host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
    };
    if let Some(bytes) = grant.max_memory {
        CountedSystem::fit(bytes, threads.get());
    }
    let ended = runtime.block_on(async {
        let signals = Signals::listen(exit_with_parent).context("cannot listen to signals")?;
        let signals = &tokio::sync::Mutex::new(signals);
        node(config, &grant, || async { signals.lock().await.next().await }).await
    });
    runtime.shutdown_timeout(TASKS_END_WITHIN);
    ended
}
