//! Connections are served in the order in which their input has arrived, as in Redis.
//!
//! A program may send UNSUBSCRIBE on one connection and PUBLISH on another without waiting in
//! between. Of several tasks that wake together, tokio runs the last one first.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

thread_local! {
    /// Number of connections that this thread has woken since it ran one, and the last of them.
    static WOKEN: Cell<(usize, *const Noting)> = const { Cell::new((0, std::ptr::null())) };
}

/// The waker of a connection's task.
struct Noting(Waker);

impl Wake for Noting {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        WOKEN.set((WOKEN.get().0 + 1, Arc::as_ptr(self)));
        self.0.wake_by_ref();
    }
}

/// Runs the whole future of a task, which goes back in line whenever it would overtake others.
pub(crate) fn in_order<F: Future>(future: F) -> impl Future<Output = F::Output> {
    // An `async fn` would keep room for the future twice.
    let mut future = Box::pin(future);
    let mut own = None;
    poll_fn(move |context| {
        let (noting, waker) = own.get_or_insert_with(|| {
            let noting = Arc::new(Noting(context.waker().clone()));
            (Arc::clone(&noting), Waker::from(noting))
        });
        let (count, last) = WOKEN.replace((0, std::ptr::null()));
        if count > 1 && last == Arc::as_ptr(noting) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        future.as_mut().poll(&mut Context::from_waker(waker))
    })
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroUsize;

    use tokio::sync::{mpsc, oneshot};

    #[test]
    fn tasks_that_wake_together_run_in_their_order() {
        let runtime = tombolo_node::runtime(NonZeroUsize::MIN).unwrap();
        let order = runtime.spawn(async {
            let (ran, mut order) = mpsc::unbounded_channel();
            let spawn = |number| {
                let (wake, woken) = oneshot::channel::<()>();
                let ran = ran.clone();
                tokio::spawn(super::in_order(
                    async move { woken.await.map(|()| ran.send(number)) },
                ));
                wake
            };
            let wakes = [1, 2, 3].map(spawn);
            tokio::task::yield_now().await;
            wakes.into_iter().for_each(|wake| wake.send(()).unwrap());
            [order.recv().await, order.recv().await, order.recv().await]
        });
        assert_eq!(runtime.block_on(order).unwrap(), [1, 2, 3].map(Some));
    }
}
