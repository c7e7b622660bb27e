//! Commands that a pause of the process has delayed.
//!
//! A client that has given up may have sent a newer command to another node. Its old one must not
//! run after that.

use std::io;

use tombolo_platform::current;

use super::Connection;
use super::input::hung_up;

impl Connection {
    /// Returns true if [`Connection::wait_out_process_pause`] must come before the next command runs.
    #[inline]
    pub(super) fn may_be_stale(&mut self) -> bool {
        let now = current().steady();
        self.session.server.node.may_have_delayed(*self.input_seen_at.get_or_insert(now), now)
    }

    /// Waits until the node has caught up. Fails if the client has left.
    pub(super) async fn wait_out_process_pause(&mut self) -> io::Result<()> {
        let Connection { stream, read_buffer, session, .. } = self;
        session.barrier.expire();
        tokio::select! {
            biased;
            () = session.server.node.wait_while_behind() => {}
            // Reading on also finds an end that waits behind a long pipeline.
            error = hung_up(stream, read_buffer, &session.client, &session.server) => {
                return Err(error);
            }
        }
        if stream.tcp().has_input_ended() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        session.meter.restart();
        self.input_seen_at = Some(current().steady());
        self.charge_memory()
    }
}
