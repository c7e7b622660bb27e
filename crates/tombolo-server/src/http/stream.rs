//! A response whose body is made piece by piece while the client reads it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::Frame;
use tokio::sync::mpsc;

use super::budget::{ConnectionBudget, MemoryShare};

type Chunk = (io::Result<Vec<u8>>, MemoryShare);

/// Returns a body, and the sender of its pieces. One piece is made ahead while the client reads the
/// one before. The body ends when the sender is dropped.
pub(super) fn stream(budget: &Arc<ConnectionBudget>) -> (Sender, Body) {
    let (chunks, receiver) = mpsc::channel(1);
    (Sender { chunks, budget: Arc::clone(budget) }, Body::new(ChunkBody(receiver)))
}

pub(super) struct Sender {
    chunks: mpsc::Sender<Chunk>,
    budget: Arc<ConnectionBudget>,
}

impl Sender {
    /// Sends a piece, and waits until the next one may be made. Returns false if the client is
    /// gone. An error cuts the response off, so that the client sees no end.
    pub(super) async fn send(&self, chunk: io::Result<Vec<u8>>) -> bool {
        let share = self.budget.share(chunk.as_ref().map_or(0, Vec::len));
        self.chunks.send((chunk, share)).await.is_ok() && self.chunks.reserve().await.is_ok()
    }

    /// Resolves when the client is gone.
    pub(super) async fn closed(&self) {
        self.chunks.closed().await;
    }
}

struct ChunkBody(mpsc::Receiver<Chunk>);

impl HttpBody for ChunkBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let chunk = self.0.poll_recv(context);
        chunk.map(|chunk| chunk.map(|(chunk, _)| Ok(Frame::data(chunk?.into()))))
    }
}
