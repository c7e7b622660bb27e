//! The engine's interface to the links of a node.
//!
//! The [`Mesh`] only moves bytes, and the tables use it directly. [`Links`] adds what the engine
//! needs on top: it adds and removes links, sends the messages of the node machine, limits the rate
//! at which syncs send, and passes incoming frames to Pub/Sub and to the strict tables.
//!
//! One step of the node machine may produce several messages for one peer, for example gossip and
//! a version vector report. The engine passes each to [`Links::send`], which only queues it and
//! updates an [`Unflushed`]. [`Links::flush`] then writes them together at the end of the step.
//!
//! Invariant: a peer process has at most one link at a time, and each link is removed only once.

use crate::lifecycle::Lifecycle;
use crate::pubsub::Topics;
use crate::registry::TableRegistry;
use crate::table::NodeResources;
use crate::timeouts::SEND_QUEUE_POLL_INTERVAL;
use crate::transport::Mesh;
use crate::transport::flow_control::Throttle;
use crate::transport::link::Link;
use crate::transport::writer::FlowId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tombolo_core::{Incarnation, LivenessTimeouts, Message, SyncWindow};
use tombolo_status::Latencies;

/// Maximum number of table names in `Links::refused_tables` for each peer.
const MAX_REFUSED_TABLES: usize = 32;

/// The receiver of the messages about strict tables. It is a trait, so that this module does not
/// depend on the module `strict`.
pub(crate) trait StrictEndpoint: Send + Sync {
    /// Queues the messages about strict tables that a peer must get when its link has just come up.
    fn greet(&self, link: &Link);

    /// Handles a message from the peer. Returns false if the message is malformed.
    fn receive(&self, link: &Link, message: &[u8]) -> bool;
}

/// The links that are up, with the state that all of them share.
pub(crate) struct Links {
    mesh: Arc<Mesh>,
    /// Publish/subscribe state of this node and its peers.
    topics: Arc<Topics>,
    /// Intervals and timeouts of the failure detector.
    timeouts: LivenessTimeouts,
    /// Limit on the bandwidth of syncs, if there is one.
    throttle: Option<Throttle>,
    /// The times from the arrival of remote writes until they were applied, for the status.
    applied: Latencies,
    /// For each linked peer, by name: the tables that the peer has, but that this node could not
    /// create. The status lists them.
    refused_tables: Mutex<BTreeMap<String, BTreeSet<String>>>,
    strict: OnceLock<Box<dyn StrictEndpoint>>,
}

impl Links {
    pub(crate) fn new(
        me: Incarnation,
        resources: &NodeResources,
        timeouts: LivenessTimeouts,
        throttle: Option<Throttle>,
    ) -> Links {
        assert!(timeouts.is_valid(), "the builder has checked the timeouts");
        Links {
            mesh: Arc::clone(&resources.mesh),
            topics: Arc::new(Topics::new(
                me.0,
                &resources.mesh,
                &resources.memory,
                timeouts.probe_timeout(),
            )),
            timeouts,
            throttle,
            applied: Latencies::default(),
            refused_tables: Mutex::default(),
            strict: OnceLock::new(),
        }
    }

    pub(crate) fn mesh(&self) -> &Arc<Mesh> {
        &self.mesh
    }

    pub(crate) fn topics(&self) -> &Arc<Topics> {
        &self.topics
    }

    pub(crate) fn timeouts(&self) -> &LivenessTimeouts {
        &self.timeouts
    }

    /// Sets the receiver of the messages about strict tables.
    pub(crate) fn set_strict(&self, strict: Box<dyn StrictEndpoint>) {
        assert!(self.strict.set(strict).is_ok(), "a node starts once");
    }

    pub(crate) fn greet_strict(&self, link: &Link) {
        self.strict.get().inspect(|strict| strict.greet(link));
    }

    /// Passes on a message about strict tables. Returns false if it is malformed.
    pub(crate) fn receive_strict(&self, link: &Link, message: &[u8]) -> bool {
        self.strict.get().is_none_or(|strict| strict.receive(link, message))
    }

    pub(crate) fn applied(&self) -> &Latencies {
        &self.applied
    }

    /// Returns the name of a peer, or the empty string if the peer is not linked.
    pub(crate) fn name_of(&self, peer: Incarnation) -> String {
        self.mesh.link(peer).map(|link| link.peer().name.clone()).unwrap_or_default()
    }

    /// Adds a link. The caller must have locked `LinkGate::linking`, the mutex that serializes
    /// adding and removing links.
    pub(crate) fn add(&self, link: &Arc<Link>) {
        assert!(self.mesh.link(link.incarnation()).is_none(), "a process has one link at a time");
        self.mesh.add(Arc::clone(link));
    }

    /// Removes a link, and closes its sockets. The caller must have locked `LinkGate::linking`, the
    /// mutex that serializes adding and removing links.
    pub(crate) fn remove(&self, link: &Arc<Link>) {
        assert!(self.mesh.has(link), "a link ends once");
        self.refused_tables.lock().remove(&link.peer().name);
        self.mesh.remove(link);
        link.close();
        // Dropping the link would not close its sockets. The application may keep a table after the
        // node has stopped, and that table still refers to its links.
        link.shut();
    }

    /// Records that this node or the peer is busy, for example with a large transaction. For the
    /// next `node_timeout`, late replies on `link` neither close the link nor make a writer time
    /// out.
    pub(crate) fn extend_grace(&self, link: &Link) {
        self.mesh.extend_grace(link, self.timeouts.node_timeout);
    }

    /// Tells Pub/Sub that a peer process has ended. Subscribers that have received its messages are
    /// disconnected, because they may have missed the last ones. They stay connected if the process
    /// has shut down cleanly (`left`) and was still reachable, because such a process delivers its
    /// messages before it stops.
    pub(crate) fn note_publisher_ended(
        &self,
        lifecycle: &Lifecycle,
        process: Incarnation,
        left: bool,
    ) {
        let may_have_lost = !(left && self.topics.reaches(process.0));
        let topics = Arc::clone(&self.topics);
        // Use a task, because the caller has locked the node machine, and waking a subscriber may
        // run code of the application.
        lifecycle
            .runtime()
            .spawn(async move { topics.note_publisher_ended(process.0, may_have_lost) });
    }

    /// Measures the memory usage of the node, including the bytes that wait in send queues. Also
    /// makes quiet links free their unused buffers, which count as used memory.
    pub(crate) fn measure_memory(&self, tables: &TableRegistry) {
        let links = self.mesh.links();
        links.iter().for_each(|link| link.data().shrink_if_quiet());
        let queued: u64 = links.iter().map(|it| it.data().waiting() + it.topics().waiting()).sum();
        tables.memory().measure(queued as usize + self.topics.waiting());
    }

    /// Records for the status that the `table` of `peer` cannot be created on this node. Returns
    /// true if the name was added. Returns false if it is listed already, or if the list has
    /// [`MAX_REFUSED_TABLES`] names for this peer.
    pub(crate) fn refuse_table(&self, peer: &str, table: &str) -> bool {
        let mut refused = self.refused_tables.lock();
        let tables = refused.entry(peer.to_owned()).or_default();
        tables.len() < MAX_REFUSED_TABLES && tables.insert(table.to_owned())
    }

    /// Returns the tables of linked peers that cannot be created here, by peer.
    pub(crate) fn refused_tables(&self) -> BTreeMap<String, BTreeSet<String>> {
        self.refused_tables.lock().clone()
    }

    // Sending

    /// Queues a message of the node machine for the peer `to`, and notes in `unflushed` which
    /// connection needs a flush. The caller passes `unflushed` to [`Links::flush`] later. The
    /// message is dropped if the peer is not linked.
    pub(crate) fn send(
        &self,
        tables: &TableRegistry,
        to: Incarnation,
        message: &Message,
        unflushed: &mut Unflushed,
    ) {
        let Some(link) = self.mesh.link(to) else { return };
        link.send(message);
        unflushed.control |= link.control().waiting() > 0;
        if let Message::ClockRequest { .. } | Message::ClockReply { .. } = message {
            link.send_memory_usage(tables.memory().used(), tables.memory().limit());
            unflushed.timed.push(link);
        } else {
            unflushed.data |= link.data().waiting() > 0;
        }
    }

    /// Flushes at the end of a step of the node machine, so that all control messages to a peer
    /// share a system call.
    pub(crate) fn flush(&self, unflushed: Unflushed) {
        if unflushed.control {
            self.mesh.flush_control();
        }
        // Clock requests and replies measure the difference between the clocks of two nodes. Flush
        // them at once, because a delay would distort that measurement.
        unflushed.timed.iter().for_each(|link| self.mesh.flush_data(link));
        if unflushed.data {
            self.mesh.schedule_flush();
        }
    }

    /// Returns the flow-control window of `link`, which limits how many *pieces* (messages with the
    /// records of a sync response) may be in flight. Returns `None` if no piece may be sent now. If
    /// the send queue is full, it is flushed first.
    pub(crate) fn sync_window(&self, link: &Link) -> Option<SyncWindow> {
        // The queue may be full only because nothing has flushed it yet, not because the peer is
        // slow.
        if !link.data().has_capacity() {
            self.mesh.flush_data(link);
        }
        link.piece_window().set_backlogged_syncs(link.data().count_backlogged_syncs());
        // Sync messages beyond this window would fill the socket buffers, and delay the ops that
        // are sent after them.
        link.piece_window().window()
    }

    /// Queues a *piece*, one message of a sync response, and counts its size against the bandwidth
    /// limit of syncs.
    pub(crate) fn send_piece(&self, link: &Link, piece: &Message) {
        let sent = link.send_piece(piece);
        if let Some(throttle) = &self.throttle {
            throttle.spend(sent);
        }
    }

    /// Returns how long syncs must wait before they send their next message, or `None` if their
    /// bandwidth limit is not used up.
    pub(crate) fn pause_of_syncs(&self) -> Option<Duration> {
        self.throttle.as_ref().and_then(Throttle::wait)
    }

    /// Serves the peer's *dump requests*, with which the peer reads this node's replica of a table
    /// page by page. Never returns, so cancel the future when the link closes.
    pub(crate) async fn serve_dumps(&self, tables: &TableRegistry, link: &Link) {
        loop {
            link.dumps().request_arrived().await;
            while !link.data().can_queue_dump() {
                tokio::time::sleep(SEND_QUEUE_POLL_INTERVAL).await;
            }
            if let Some(request) = link.dumps().take_request() {
                let part = tables.dump(request);
                let encode = |out: &mut Vec<u8>| tombolo_wire::encode_dump_part(out, &part);
                link.data().push_in_flow(FlowId::Dump, encode);
                self.mesh.flush_data(link);
            }
        }
    }
}

/// Says which connections got messages during one step of the node machine, and so must be flushed
/// at the end of the step.
#[derive(Default)]
pub(crate) struct Unflushed {
    data: bool,
    control: bool,
    /// The links with a queued clock request or reply, which must be flushed without delay.
    timed: Vec<Arc<Link>>,
}

impl Unflushed {
    /// Records that a table has queued bytes on a data connection.
    pub(crate) fn note_data(&mut self) {
        self.data = true;
    }
}
