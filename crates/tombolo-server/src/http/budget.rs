//! The memory of an HTTP connection, within the budget of clients.
//!
//! [`count`] charges every response until it is sent. A view of keys and values is charged before
//! it is made, so its constructor asks for a [`Share`].

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use hyper::body::{Frame, SizeHint};
use tombolo_node::{Account, aside};

use crate::lock::lock;

/// Size of a connection's buffers in bytes, which is also the limit of a request's head.
pub(super) const BUFFER: usize = 64 * 1024;

/// Number of times that a text is in memory while it is shown: as itself and in base64, in the view
/// and in the growing JSON.
const COPIES: usize = 8;

/// Size of a share, in bytes, from which its work would hold up the other clients of its thread.
const LARGE: usize = 2 << 20;

/// Error for an answer that the budget has no room for.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the response needs more memory than this node can give to one client now; request less data \
     at a time, or read large values over the Redis protocol"
)]
pub(super) struct OverBudget;

/// The account of a connection, which ends if the account is closed.
pub(super) struct Budget {
    books: Mutex<Books>,
}

struct Books {
    account: Account,
    /// Bytes of the buffers and of all shares.
    total: usize,
    is_borrowed: bool,
}

impl Books {
    /// Tells the account the total.
    fn settle(&mut self) {
        self.account.set_borrowed(if self.is_borrowed { self.total } else { 0 });
        // An account that is closed has ended its connection.
        let _ = self.account.hold(self.total);
    }
}

impl Budget {
    pub(super) fn new(account: Account) -> Arc<Budget> {
        Arc::new(Budget { books: Mutex::new(Books { account, total: BUFFER, is_borrowed: false }) })
    }

    /// Says whether the connection's memory is borrowed beyond the node's limit, and not charged.
    pub(super) fn set_borrowed(&self, is_borrowed: bool) {
        let mut books = lock(&self.books);
        books.is_borrowed = is_borrowed;
        books.settle();
    }

    /// Charges `bytes` bytes until the share is dropped.
    pub(super) fn share(self: &Arc<Self>, bytes: usize) -> Share {
        let mut share = Share { budget: Arc::clone(self), bytes: 0 };
        share.hold(bytes);
        share
    }
}

/// A part of a connection's memory.
pub(super) struct Share {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Share {
    /// Sets the size of the share, for memory that is taken already.
    pub(super) fn hold(&mut self, bytes: usize) {
        let mut books = lock(&self.budget.books);
        books.total = books.total - self.bytes + bytes;
        self.bytes = bytes;
        books.settle();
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
            self.grow(COPIES * text.len() + size_of::<String>())?;
            let count = || text.iter().map(escapes).sum::<usize>();
            self.grow(COPIES * if text.len() > LARGE { aside(count) } else { count() })?;
        }
        Ok(())
    }

    fn grow(&mut self, more: usize) -> Result<(), OverBudget> {
        let Books { account, total, .. } = &mut *lock(&self.budget.books);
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
        if self.bytes > LARGE { aside(work) } else { work() }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.hold(0);
    }
}

/// Middleware that charges a response until it is sent. It may never be read.
pub(super) async fn count(
    State(budget): State<Arc<Budget>>,
    mut request: Request,
    next: Next,
) -> Response {
    request.extensions_mut().insert(Arc::clone(&budget));
    next.run(request).await.map(|body| {
        let share = budget.share(body.size_hint().lower() as usize);
        Body::new(Counted { body, rest: Bytes::new(), share })
    })
}

/// A body that is passed on in small parts, because hyper copies whatever it is given.
struct Counted {
    body: Body,
    /// The unsent end of the latest piece, which keeps the whole piece in memory.
    rest: Bytes,
    share: Share,
}

impl HttpBody for Counted {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Counted { body, rest, share } = self.get_mut();
        if rest.is_empty() {
            *rest = Bytes::new();
            share.hold(0);
            *rest = match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            };
            share.hold(rest.len());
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
