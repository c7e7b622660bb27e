//! Handles Ctrl-C and SIGTERM in commands that must clean up before they exit.
//!
//! The first signal starts the clean-up. A second signal ends the process at once, so that a user
//! can always get out.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tokio::signal::unix::{SignalKind, signal};

/// Exit status after Ctrl-C, by the shells' convention.
pub(crate) const INTERRUPTED: u8 = 130;

/// A flag that is set by the first Ctrl-C or SIGTERM.
#[derive(Clone)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs the signal handlers. With `also_to_hangup`, SIGHUP counts as a signal too.
    pub(crate) fn listen(also_to_hangup: bool) -> std::io::Result<Self> {
        let interrupt = Interrupt(Arc::default());
        let mark = interrupt.clone();
        on_signal(also_to_hangup, move || mark.0.store(true, Ordering::Relaxed))?;
        Ok(interrupt)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Makes a signal remove an unfinished file, and end this process.
pub(crate) fn remove_on_signal(file: PathBuf) -> std::io::Result<()> {
    on_signal(false, move || {
        // If the file was finished, it has been renamed, and this call fails harmlessly.
        let _ = std::fs::remove_file(file);
        std::process::exit(i32::from(INTERRUPTED));
    })
}

/// Calls `first` at the first signal, and ends this process at the second.
fn on_signal(also_to_hangup: bool, first: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Signals can only be registered inside a runtime.
    let inside = runtime.enter();
    let mut interrupts = signal(SignalKind::interrupt())?;
    let mut terminations = signal(SignalKind::terminate())?;
    let mut hangups = also_to_hangup.then(|| signal(SignalKind::hangup())).transpose()?;
    drop(inside);
    // Listen on a separate thread, because the command's thread blocks in sleeps and requests.
    let listen = move || {
        let mut next = async || {
            tokio::select! {
                _ = interrupts.recv() => {}
                _ = terminations.recv() => {}
                Some(()) = async { hangups.as_mut()?.recv().await } => {}
            }
        };
        runtime.block_on(next());
        first();
        runtime.block_on(next());
        std::process::exit(i32::from(INTERRUPTED));
    };
    thread::Builder::new().name("signals".to_owned()).spawn(listen)?;
    Ok(())
}
