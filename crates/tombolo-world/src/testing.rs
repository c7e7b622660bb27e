//! Runs a test on one simulated machine, so that its sleeps and timeouts take no real time.

use crate::chance;
use parking_lot::Mutex;
use std::panic::resume_unwind;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tombolo_io::task::spawn_blocking;

/// Length of a step, and so the time that a packet takes.
const TICK: Duration = Duration::from_millis(1);

/// Simulated time after which a test counts as hanging.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Makes a function a test on a simulated machine: `#[apply(simulated)]`.
///
/// The nodes that the test starts get the sockets, the disk and the clocks of that machine. An
/// `async` function runs as a task. Any other runs on a simulated thread, and may block only by
/// way of `tombolo_io::task`. There is one real thread, so no race between threads shows.
#[macro_export]
macro_rules! simulated {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            $crate::testing::run(Box::pin(async $body));
        }
    };
    ($(#[$attribute:meta])* fn $name:ident() $body:block) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            $crate::testing::run_blocking(|| $body);
        }
    };
}

/// Runs a test as a task, and passes on its panic.
pub fn run(test: crate::LocalTask) {
    // Run one test at a time: the world is global state, and `cargo test` runs several tests in one
    // process.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    chance::seed(0);
    let (sender, mut ended) = oneshot::channel();
    crate::run(TICK, TICK, |_| {
        Box::pin(async {
            _ = sender.send(timeout(TEST_TIMEOUT, tokio::task::spawn_local(test)).await)
        })
    });
    let ended = ended.try_recv().expect("the run ends with its director");
    if let Err(error) = ended.expect("the test hangs") {
        resume_unwind(error.into_panic());
    }
}

/// Runs a test on a simulated thread, and passes on its panic.
pub fn run_blocking(test: fn()) {
    run(Box::pin(async move {
        spawn_blocking(test).await.unwrap_or_else(|error| resume_unwind(error.into_panic()));
    }));
}

#[cfg(test)]
mod tests {
    use crate::apply;
    use std::time::Duration;
    use tombolo_io::{task, wall};

    #[apply(simulated)]
    #[should_panic(expected = "of the task")]
    async fn a_panic_of_a_task_fails_its_test() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        panic!("of the task");
    }

    #[apply(simulated)]
    #[should_panic(expected = "after 2 s")]
    fn a_panic_of_a_thread_fails_its_test() {
        let began = wall();
        task::sleep(Duration::from_secs(2));
        panic!("after {} s", wall().duration_since(began).unwrap().as_secs());
    }
}
