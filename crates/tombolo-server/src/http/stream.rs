//! A response whose body is made piece by piece while the client reads it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::Frame;
use tokio::sync::mpsc;

use super::budget::{Budget, Share};

type Piece = (io::Result<Vec<u8>>, Share);

/// Returns a body, and the sender of its pieces. One piece is made ahead while the client reads the
/// one before. The body ends when the sender is dropped.
pub(super) fn stream(budget: &Arc<Budget>) -> (Sender, Body) {
    let (pieces, receiver) = mpsc::channel(1);
    (Sender { pieces, budget: Arc::clone(budget) }, Body::new(Pieces(receiver)))
}

pub(super) struct Sender {
    pieces: mpsc::Sender<Piece>,
    budget: Arc<Budget>,
}

impl Sender {
    /// Sends a piece, and waits until the next one may be made. Returns false if the client is
    /// gone. An error cuts the response off, so that the client sees no end.
    pub(super) async fn send(&self, piece: io::Result<Vec<u8>>) -> bool {
        let share = self.budget.share(piece.as_ref().map_or(0, Vec::len));
        self.pieces.send((piece, share)).await.is_ok() && self.pieces.reserve().await.is_ok()
    }

    /// Resolves when the client is gone.
    pub(super) async fn closed(&self) {
        self.pieces.closed().await;
    }
}

struct Pieces(mpsc::Receiver<Piece>);

impl HttpBody for Pieces {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let piece = self.0.poll_recv(context);
        piece.map(|piece| piece.map(|(piece, _)| Ok(Frame::data(piece?.into()))))
    }
}
