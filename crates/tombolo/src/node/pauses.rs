//! Pauses of the process, for servers that answer clients from this node's copies.

use crate::clock::{millis, steady};
use crate::node::Node;
use std::time::Duration;
use tombolo_core::Millis;

impl Node {
    /// Waits while the node is behind after a pause of its process, such as the migration of its
    /// virtual machine. Writers on other nodes do not wait for a paused node, so its copies may
    /// lack writes that were acknowledged. Reads of tables never wait for this by themselves.
    ///
    /// It usually takes a round trip. A peer without a link is given up after the
    /// [`node_timeout`](crate::NodeBuilder::node_timeout), and a sync after five of them.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) async fn wait_while_behind(&self) {
        let pauses = self.engine().mesh().pauses();
        loop {
            // Register first, so that an end right after the test is not missed.
            let caught_up = pauses.caught_up();
            if !pauses.is_behind(steady()) {
                return;
            }
            caught_up.await;
        }
    }

    /// Returns true if a request that was `found` at that time may have waited through a pause of
    /// the process, as of `now`. A server should then call [`Node::wait_while_behind`], and drop
    /// the request if its client has left. Both times are readings of the steady clock of
    /// `tombolo-platform`. Takes no lock.
    #[inline]
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn may_have_delayed(&self, found: Duration, now: Duration) -> bool {
        self.engine().mesh().pauses().may_have_delayed(Millis(millis(found)), Millis(millis(now)))
    }
}
