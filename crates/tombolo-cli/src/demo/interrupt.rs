use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tokio::signal::unix::{SignalKind, signal};

/// Exit status after Ctrl-C, by the shells' convention.
pub(super) const INTERRUPTED: u8 = 130;

/// Flag that a signal asked the demo to stop, such as Ctrl-C.
#[derive(Clone)]
pub(super) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Starts to listen. The first signal sets the flag, for an orderly shutdown. The second ends
    /// this process at once; the nodes notice that their parent is gone, and stop.
    pub(super) fn listen() -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // Signals can only be registered inside a runtime.
        let inside = runtime.enter();
        let mut interrupts = signal(SignalKind::interrupt())?;
        let mut terminations = signal(SignalKind::terminate())?;
        let mut hangups = signal(SignalKind::hangup())?;
        drop(inside);
        let interrupt = Interrupt(Arc::default());
        let mark = interrupt.clone();
        // Listen on a separate thread, because the demo's thread blocks in sleeps and requests.
        let listen = move || {
            let mut next = async || {
                tokio::select! {
                    _ = interrupts.recv() => {}
                    _ = terminations.recv() => {}
                    _ = hangups.recv() => {}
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

    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
