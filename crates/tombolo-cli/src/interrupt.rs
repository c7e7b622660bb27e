//! Signals that ask a command to end in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tokio::signal::unix::{SignalKind, signal};

/// Exit status after Ctrl-C, by the shells' convention.
pub(crate) const INTERRUPTED: u8 = 130;

/// Flag that a signal asked the command to stop, such as Ctrl-C.
#[derive(Clone)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Starts to listen. The first signal sets the flag, for an orderly shutdown. The second ends
    /// this process at once.
    pub(crate) fn listen(also_to_hangup: bool) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // Signals can only be registered inside a runtime.
        let inside = runtime.enter();
        let mut interrupts = signal(SignalKind::interrupt())?;
        let mut terminations = signal(SignalKind::terminate())?;
        let mut hangups = also_to_hangup.then(|| signal(SignalKind::hangup())).transpose()?;
        drop(inside);
        let interrupt = Interrupt(Arc::default());
        let mark = interrupt.clone();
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
            mark.0.store(true, Ordering::Relaxed);
            runtime.block_on(next());
            std::process::exit(i32::from(INTERRUPTED));
        };
        thread::Builder::new().name("signals".to_owned()).spawn(listen)?;
        Ok(interrupt)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
