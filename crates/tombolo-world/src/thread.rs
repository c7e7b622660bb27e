//! Simulates blocking threads as coroutines.
//!
//! Real threads would make a run depend on the operating system's scheduler. A coroutine has its
//! own stack, and runs as a task on the one real thread. It runs until it blocks in [`block_on`],
//! and the seed decides what runs next.
#![allow(unsafe_code)]

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::ptr::NonNull;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tombolo_io::{Output, Work};

/// Twice the stack of a real thread, because the build may not be optimised.
const STACK_BYTES: usize = 4 << 20;

thread_local! {
    /// The handle by which the running coroutine suspends itself. `None` outside of a coroutine.
    static RUNNING: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
    /// The waker of the task that runs the coroutine.
    static WAKER: RefCell<Waker> = RefCell::new(Waker::noop().clone());
}

/// A thread as a future. Dropping it unwinds its stack.
pub struct Thread(Coroutine<(), (), Output>);

// SAFETY: A simulation has one real thread, so a coroutine never moves to another.
unsafe impl Send for Thread {}

impl Thread {
    pub fn new(work: Work) -> Thread {
        let stack = DefaultStack::new(STACK_BYTES).expect("a stack can be allocated");
        Thread(Coroutine::with_stack(stack, |yielder, ()| {
            RUNNING.set(Some(yielder.into()));
            work()
        }))
    }
}

impl Future for Thread {
    type Output = Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Output> {
        WAKER.set(context.waker().clone());
        let step = self.0.resume(());
        RUNNING.set(None);
        match step {
            CoroutineResult::Yield(()) => Poll::Pending,
            CoroutineResult::Return(output) => Poll::Ready(output),
        }
    }
}

/// Returns true on a simulated thread, and false in a task.
pub fn may_block() -> bool {
    RUNNING.get().is_some()
}

/// Lets other work run until `future` is ready, or `limit` is over.
pub fn block_on(future: Pin<&mut dyn Future<Output = ()>>, limit: Option<Duration>) {
    // Bypass Tokio's cooperative budget, which could make a ready future return `Pending`.
    let mut future = pin!(tokio::task::unconstrained(future));
    let mut timer = limit.map(|limit| Box::pin(tokio::time::sleep(limit)));
    loop {
        let waker = WAKER.with_borrow(Waker::clone);
        let context = &mut Context::from_waker(&waker);
        if future.as_mut().poll(context).is_ready()
            || timer.as_mut().is_some_and(|timer| timer.as_mut().poll(context).is_ready())
        {
            return;
        }
        let yielder = RUNNING.take().expect("a task must not block its thread");
        // SAFETY: The pointer is set only while its coroutine runs, whose stack has the yielder.
        unsafe { yielder.as_ref() }.suspend(());
        RUNNING.set(Some(yielder));
    }
}
