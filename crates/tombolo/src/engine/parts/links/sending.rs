//! Sending on the links: messages of the node machine, pieces of syncs, and dumps.

use super::Links;
use crate::engine::parts::tables::Tables;
use crate::mesh::link::Link;
use crate::mesh::send_queue::FlowId;
use crate::mesh::throttle::Throttle;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{Incarnation, Message, SyncWindow};

/// Interval at which the queue to a peer is checked while it has no room for a part.
const NO_ROOM: Duration = Duration::from_millis(5);

/// The flushes that are due after one step of the node machine.
#[derive(Default)]
pub(in crate::engine) struct Unflushed {
    data: bool,
    control: bool,
    /// Links with a message that measures a clock.
    timed: Vec<Arc<Link>>,
}

impl Unflushed {
    /// Notes that a table has queued something.
    pub(in crate::engine) fn note_data(&mut self) {
        self.data = true;
    }
}

impl Links {
    /// Queues a message of the node machine, if the peer is linked.
    pub(in crate::engine) fn send(
        &self,
        tables: &Tables,
        to: Incarnation,
        message: &Message,
        unflushed: &mut Unflushed,
    ) {
        let Some(link) = self.mesh.link(to) else { return };
        link.send(message);
        unflushed.control |= link.control.waiting() > 0;
        if let Message::AskClock { .. } | Message::Clock { .. } = message {
            link.say_memory(tables.memory().used(), tables.memory().limit());
            unflushed.timed.push(link);
        } else {
            unflushed.data |= link.data.waiting() > 0;
        }
    }

    /// Flushes at the end of a step, so that all control messages to a peer share a packet.
    pub(in crate::engine) fn flush(&self, unflushed: Unflushed) {
        if unflushed.control {
            self.mesh.flush_control();
        }
        // Flush clock messages at once, because a scheduled flush would distort the measurement.
        unflushed.timed.iter().for_each(|link| self.mesh.flush_data(link));
        if unflushed.data {
            self.mesh.schedule_flush();
        }
    }

    /// Returns which pieces of syncs a link takes now, or `None` if it takes no piece at all.
    pub(in crate::engine) fn make_room_for_piece(&self, link: &Link) -> Option<SyncWindow> {
        // The queue may only be full because no flush has come yet.
        if !link.data.has_room() {
            self.mesh.flush_data(link);
        }
        link.in_flight.set_backlogged_syncs(link.data.count_backlogged_syncs());
        // More pieces would fill the sockets, and delay the ops behind them.
        link.in_flight.window()
    }

    /// Queues a piece of a sync, and counts it against the limit on the bandwidth.
    pub(in crate::engine) fn send_piece(&self, link: &Link, piece: &Message) {
        let sent = link.send_piece(piece);
        if let Some(throttle) = &self.throttle {
            throttle.spend(sent);
        }
    }

    /// Returns the pause before the next piece of a sync, if the bandwidth is used up.
    pub(in crate::engine) fn pause_of_syncs(&self) -> Option<Duration> {
        self.throttle.as_ref().and_then(Throttle::wait)
    }

    /// Answers the peer's requests for dumps for as long as the link is up.
    pub(in crate::engine) async fn answer_dumps(&self, tables: &Tables, link: &Link) {
        loop {
            link.dumps.wanted().await;
            while !link.data.has_room_for_dump() {
                tokio::time::sleep(NO_ROOM).await;
            }
            if let Some(ask) = link.dumps.take_wanted() {
                let part = tables.dump(ask);
                let encode = |out: &mut Vec<u8>| tombolo_wire::encode_dump_part(out, &part);
                link.data.push_in_flow(FlowId::Dump, encode);
                self.mesh.flush_data(link);
            }
        }
    }
}
