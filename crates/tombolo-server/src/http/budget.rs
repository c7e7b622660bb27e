//! Counts (*charges*) the memory of an HTTP connection against the node's *budget for clients*,
//! which limits the memory of all HTTP and Redis connections together.
//!
//! A value of 1 MB takes several MB while it is shown as JSON and base64, and a client may never
//! read the response. Without accounting, a few hundred connections could exhaust the node's
//! memory.
//!
//! Each connection has a [`ConnectionBudget`], and each use of memory is a [`MemoryShare`] of it,
//! which is released when it is dropped. [`charge_response`] charges every response until it is
//! sent. A response that shows keys and values is charged even before it is built. So the
//! constructors in `view` take a share, and fail with [`OverBudget`] if it cannot grow.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};
use tombolo_node::{Account, block_in_place};

use crate::lock::lock;

/// Size of a connection's buffers in bytes, which is also the limit of a request's head.
pub(super) const BUFFER: usize = 64 * 1024;

/// Memory that showing a key or value takes, as a multiple of its size. It is copied as text and as
/// base64, first into the view and then into the growing JSON output.
const COPIES_PER_TEXT: usize = 8;

/// Size of a [`MemoryShare`], in bytes, above which its response is built in `block_in_place`, so
/// that it does not delay other clients.
const LARGE_SHARE_BYTES: usize = 2 << 20;

/// The error for a response that does not fit into the budget.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the response needs more memory than this node can give to one client now; request less data \
     at a time, or read large values over the Redis protocol"
)]
pub(super) struct OverBudget;

/// One connection's account in the node's budget for clients. If the budget is exceeded and the
/// node closes this account, the connection is closed too.
pub(super) struct ConnectionBudget {
    state: Mutex<BudgetState>,
}

impl ConnectionBudget {
    pub(super) fn new(account: Account) -> Arc<ConnectionBudget> {
        Arc::new(ConnectionBudget {
            state: Mutex::new(BudgetState { account, total: BUFFER, is_borrowed: false }),
        })
    }

    /// Exempts the connection's memory from the budget, or ends that exemption. A backup uses this,
    /// so that it also works on a full node.
    pub(super) fn set_borrowed(&self, is_borrowed: bool) {
        let mut state = lock(&self.state);
        state.is_borrowed = is_borrowed;
        state.update_account();
    }

    /// Counts `bytes` bytes against the budget, until the returned value is dropped.
    pub(super) fn share(self: &Arc<Self>, bytes: usize) -> MemoryShare {
        let mut share = MemoryShare { budget: Arc::clone(self), bytes: 0 };
        share.set_bytes(bytes);
        share
    }
}

struct BudgetState {
    account: Account,
    /// The bytes of the connection's buffers and of all its shares.
    ///
    /// Invariant: `total` is [`BUFFER`] plus the `bytes` of every live [`MemoryShare`].
    total: usize,
    is_borrowed: bool,
}

impl BudgetState {
    /// Reports the total to the account.
    fn update_account(&mut self) {
        self.account.set_borrowed(if self.is_borrowed { self.total } else { 0 });
        // Ignore the error: if the budget is exceeded, the node has already closed this connection.
        let _ = self.account.set_usage(self.total);
    }
}

/// A part of a connection's memory, which counts against the node's budget for clients until this
/// value is dropped.
pub(super) struct MemoryShare {
    budget: Arc<ConnectionBudget>,
    bytes: usize,
}

impl MemoryShare {
    /// Sets the size of the share, for memory that is already allocated. This cannot be refused.
    pub(super) fn set_bytes(&mut self, bytes: usize) {
        let mut state = lock(&self.budget.state);
        debug_assert!(state.total >= BUFFER + self.bytes, "the total includes every share");
        state.total = state.total - self.bytes + bytes;
        self.bytes = bytes;
        state.update_account();
    }

    /// Reserves the memory for showing `texts` in JSON. Fails if that would exceed the budget.
    pub(super) fn reserve<'t>(
        &mut self,
        texts: impl IntoIterator<Item = &'t [u8]>,
    ) -> Result<(), OverBudget> {
        let escapes = |byte: &u8| match byte {
            ..b' ' => 5,
            b'"' | b'\\' => 1,
            // A byte above 127 may be invalid UTF-8. It is then shown as U+FFFD, which takes two
            // more bytes.
            0x80.. => 2,
            _ => 0,
        };
        for text in texts {
            self.grow(COPIES_PER_TEXT * text.len() + size_of::<String>())?;
            let count = || text.iter().map(escapes).sum::<usize>();
            self.grow(
                COPIES_PER_TEXT
                    * if text.len() > LARGE_SHARE_BYTES { block_in_place(count) } else { count() },
            )?;
        }
        Ok(())
    }

    fn grow(&mut self, more: usize) -> Result<(), OverBudget> {
        let BudgetState { account, total, .. } = &mut *lock(&self.budget.state);
        // Update the account only once for every `BUFFER` bytes, because an update is slow when the
        // budget is nearly used up.
        let is_due = (*total + more) / BUFFER > *total / BUFFER;
        if is_due && !account.try_set_usage(*total + more) {
            return Err(OverBudget);
        }
        *total += more;
        self.bytes += more;
        Ok(())
    }

    /// Runs `work`, which builds the response that this share has reserved memory for. Uses
    /// `block_in_place` if the share is large.
    pub(super) fn work<R>(&self, work: impl FnOnce() -> R) -> R {
        if self.bytes > LARGE_SHARE_BYTES { block_in_place(work) } else { work() }
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

/// Middleware that counts a response's memory against the budget for clients until the response is
/// sent. A client that does not read can delay that indefinitely.
pub(super) async fn charge_response(
    State(budget): State<Arc<ConnectionBudget>>,
    mut request: Request,
    next: Next,
) -> Response {
    request.extensions_mut().insert(Arc::clone(&budget));
    next.run(request).await.map(|body| {
        let share = budget.share(body.size_hint().lower() as usize);
        Body::new(ChargedBody { body, rest: Bytes::new(), share })
    })
}

/// A response body that is handed to hyper in small chunks, because hyper copies whatever it gets.
/// The body's memory stays charged until the body is dropped.
struct ChargedBody {
    body: Body,
    /// The unsent rest of the latest chunk. It keeps that entire chunk in memory.
    rest: Bytes,
    share: MemoryShare,
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let ChargedBody { body, rest, share } = self.get_mut();
        if rest.is_empty() {
            *rest = Bytes::new();
            share.set_bytes(0);
            *rest = match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            };
            share.set_bytes(rest.len());
        }
        Poll::Ready(Some(Ok(Frame::data(rest.split_to(rest.len().min(BUFFER))))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let size = self.body.size_hint().exact();
        size.map(|size| SizeHint::with_exact(size + self.rest.len() as u64)).unwrap_or_default()
    }
}
