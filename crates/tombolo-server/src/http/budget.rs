//! The memory of an HTTP connection, within the budget of clients.
//!
//! [`count`] charges every response until it is sent. A view of keys and values is charged before
//! it is made, so its constructor asks for a [`MemoryShare`].

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};
use tombolo::raw::{Account, aside};

use crate::lock::lock;

/// Size of a connection's buffers in bytes, which is also the limit of a request's head.
pub(super) const BUFFER: usize = 64 * 1024;

/// Number of times that a text is in memory while it is shown: as itself and in base64, in the view
/// and in the growing JSON.
const COPIES_PER_TEXT: usize = 8;

/// Size of a share, in bytes, from which its work would hold up the other clients of its thread.
const LARGE_SHARE_BYTES: usize = 2 << 20;

/// Error for an answer that the budget has no room for.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the response needs more memory than this node can give to one client now; request less data \
     at a time, or read large values over the Redis protocol"
)]
pub(super) struct OverBudget;

/// The account of a connection, which ends if the account is closed.
pub(super) struct ConnectionBudget {
    state: Mutex<BudgetState>,
}

struct BudgetState {
    account: Account,
    /// Bytes of the buffers and of all shares.
    total: usize,
    is_borrowed: bool,
}

impl BudgetState {
    /// Tells the account the total.
    fn update_account(&mut self) {
        self.account.set_borrowed(if self.is_borrowed { self.total } else { 0 });
        // An account that is closed has ended its connection.
        let _ = self.account.hold(self.total);
    }
}

impl ConnectionBudget {
    pub(super) fn new(account: Account) -> Arc<ConnectionBudget> {
        Arc::new(ConnectionBudget {
            state: Mutex::new(BudgetState { account, total: BUFFER, is_borrowed: false }),
        })
    }

    /// Says whether the connection's memory is borrowed beyond the node's limit, and not charged.
    pub(super) fn set_borrowed(&self, is_borrowed: bool) {
        let mut state = lock(&self.state);
        state.is_borrowed = is_borrowed;
        state.update_account();
    }

    /// Charges `bytes` bytes until the share is dropped.
    pub(super) fn share(self: &Arc<Self>, bytes: usize) -> MemoryShare {
        let mut share = MemoryShare { budget: Arc::clone(self), bytes: 0 };
        share.set_bytes(bytes);
        share
    }
}

/// A part of a connection's memory.
pub(super) struct MemoryShare {
    budget: Arc<ConnectionBudget>,
    bytes: usize,
}

impl MemoryShare {
    /// Sets the size of the share, for memory that is taken already.
    pub(super) fn set_bytes(&mut self, bytes: usize) {
        let mut state = lock(&self.budget.state);
        debug_assert!(state.total >= BUFFER + self.bytes, "the total includes every share");
        state.total = state.total - self.bytes + bytes;
        self.bytes = bytes;
        state.update_account();
    }

    /// Adds the memory that it takes to show `texts` in JSON.
    pub(super) fn reserve<'t>(
        &mut self,
        texts: impl IntoIterator<Item = &'t [u8]>,
    ) -> Result<(), OverBudget> {
        let escapes = |byte: &u8| match byte {
            ..b' ' => 5,
            b'"' | b'\\' => 1,
            // The replacement character has three bytes.
            0x80.. => 2,
            _ => 0,
        };
        for text in texts {
            self.grow(COPIES_PER_TEXT * text.len() + size_of::<String>())?;
            let count = || text.iter().map(escapes).sum::<usize>();
            self.grow(
                COPIES_PER_TEXT
                    * if text.len() > LARGE_SHARE_BYTES { aside(count) } else { count() },
            )?;
        }
        Ok(())
    }

    fn grow(&mut self, more: usize) -> Result<(), OverBudget> {
        let BudgetState { account, total, .. } = &mut *lock(&self.budget.state);
        // Near the limit, asking the account is too slow to do it for each short text.
        let is_due = (*total + more) / BUFFER > *total / BUFFER;
        if is_due && !account.try_hold(*total + more) {
            return Err(OverBudget);
        }
        *total += more;
        self.bytes += more;
        Ok(())
    }

    /// Runs work on the reserved texts. If they are large, another thread serves the clients.
    pub(super) fn work<R>(&self, work: impl FnOnce() -> R) -> R {
        if self.bytes > LARGE_SHARE_BYTES { aside(work) } else { work() }
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

/// Middleware that charges a response until it is sent. It may never be read.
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

/// A body that is passed on in small parts, because hyper copies whatever it is given.
struct ChargedBody {
    body: Body,
    /// The unsent end of the latest piece, which keeps the whole piece in memory.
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
