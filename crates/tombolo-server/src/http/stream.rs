//! A response whose body is made piece by piece while the client reads it.

use std::convert::Infallible;
use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::Frame;
use tokio::sync::mpsc;

/// Returns a body, and the sender of its pieces. One piece is made ahead while the client reads the
/// one before. The body ends when the sender is dropped, and sending fails once the client is gone.
pub(super) fn stream() -> (mpsc::Sender<Vec<u8>>, Body) {
    open(Ok::<_, Infallible>)
}

/// Does the same as [`stream`]. An error cuts the response off, so that the client sees no end.
pub(super) fn fallible_stream<E: Error + Send + Sync + 'static>()
-> (mpsc::Sender<Result<Vec<u8>, E>>, Body) {
    open(|piece| piece)
}

fn open<T: Send + 'static, E: Error + Send + Sync + 'static>(
    bytes: fn(T) -> Result<Vec<u8>, E>,
) -> (mpsc::Sender<T>, Body) {
    let (sender, pieces) = mpsc::channel(1);
    (sender, Body::new(Pieces { pieces, bytes }))
}

struct Pieces<T, E> {
    pieces: mpsc::Receiver<T>,
    bytes: fn(T) -> Result<Vec<u8>, E>,
}

impl<T, E> HttpBody for Pieces<T, E> {
    type Data = Bytes;
    type Error = E;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, E>>> {
        let piece = self.pieces.poll_recv(context);
        piece.map(|piece| piece.map(|piece| Ok(Frame::data((self.bytes)(piece)?.into()))))
    }
}
