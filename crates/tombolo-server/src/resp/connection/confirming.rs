//! Delivers the messages of existing subscriptions while new subscriptions wait for other nodes.
//!
//! A subscription is confirmed only once the other nodes know it
//! ([`Subscriber::settled`](tombolo_node::Subscriber::settled)). That takes most of a second if a
//! node has just been suspended. A websocket server subscribes for each of its users on one
//! connection, so the messages of all other users must not wait that long.
//!
//! Suppose that a client listens to `news`, and sends `SUBSCRIBE user:7`. The connection splits its
//! reply buffer before the confirmation. It sends the first part, and then each message of `news`
//! as that arrives. It appends the messages of `user:7` to the second part, which it sends last.
//!
//! Invariant: no message precedes the confirmation of its subscription, and the messages of each
//! subscription keep their order.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use tokio::time::timeout;
use tombolo_redis::protocol::{Protocol, Reply};

use super::{Connection, REPLY_LIMIT};
use crate::resp::session::Session;
use crate::resp::session::listening::{Unconfirmed, missed};

/// Time after which messages begin to overtake a confirmation. Healthy nodes answer sooner, so that
/// the messages of one publisher keep their order even across old and new channels.
const OVERTAKE_AFTER: Duration = Duration::from_millis(20);

impl Connection {
    /// Waits until the confirmations in the reply buffer may be sent.
    pub(super) async fn await_confirmation(
        &mut self,
        mut unconfirmed: Box<Unconfirmed>,
    ) -> io::Result<()> {
        let ahead = std::mem::take(&mut unconfirmed.ahead);
        self.reply.insert(unconfirmed.held_from, &ahead);
        let held_from = unconfirmed.held_from + ahead.len();
        drop(ahead);
        let Some(settled) = self.session.listening.settled() else { return Ok(()) };
        let mut settled = pin!(settled);
        if timeout(OVERTAKE_AFTER, &mut settled).await.is_err() {
            let mut held = Reply::new(self.reply.protocol);
            held.raw(&self.reply.bytes()[held_from..]);
            self.reply.truncate(held_from);
            self.deliver_until(settled, &unconfirmed, &mut held).await?;
            self.reply.raw(held.bytes());
            self.session.release_command();
        }
        // The wait is not the run time of the next command.
        self.session.meter.restart();
        Ok(())
    }

    /// Sends the messages of confirmed subscriptions until `settled`. Appends the others to `held`.
    async fn deliver_until(
        &mut self,
        mut settled: Pin<&mut impl Future<Output = ()>>,
        unconfirmed: &Unconfirmed,
        held: &mut Reply,
    ) -> io::Result<()> {
        let most_held = held.len().saturating_add(self.session.shared.settings.max_unread);
        // A RESP2 client expects no message before its first confirmation, and an invalidation must
        // not overtake the value that it concerns.
        let expects_pushes = unconfirmed.was_subscribed || self.reply.protocol == Protocol::Resp3;
        let sends_invalidations = expects_pushes && !unconfirmed.has_transaction;
        loop {
            if held.len() > most_held || !self.session.follows_user() {
                return Err(missed());
            }
            self.session.hold(held.held()).map_err(|_| io::ErrorKind::OutOfMemory)?;
            self.reply.begin(usize::MAX);
            if sends_invalidations {
                self.session.client.stale.write(true, &mut self.reply);
            }
            self.write_reply().await?;
            // A flood of messages would otherwise keep the thread.
            tokio::task::yield_now().await;
            let Connection { session: Session { client, listening, .. }, reply, .. } = self;
            let pushed = poll_fn(|context| {
                let buffers = [&mut *reply, &mut *held];
                match listening.poll_sort(context, unconfirmed, buffers, REPLY_LIMIT) {
                    Poll::Pending if sends_invalidations => client.stale.poll_any(context).map(Ok),
                    sorted => sorted,
                }
            });
            tokio::select! {
                biased;
                () = &mut settled => return Ok(()),
                pushed = pushed => pushed?,
            }
        }
    }
}
