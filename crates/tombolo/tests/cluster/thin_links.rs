//! Links with little bandwidth: the bulk data of one table delays nothing else.
//!
//! No test measures a time. Each checks that a small write is done while the bulk is on its way.

use crate::common::{
    TEST_TIMEOUT, builder, equal, tables, unresponsive_port, until, until_healthy, value, write,
};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tombolo::{Ack, Node};
use tombolo_core::TableId;
use tombolo_node::RawTable;

const MB: usize = 1_000_000;

/// The nodes `a` and `b`, whose connections carry about 4 Mbit/s until they are widened.
struct ThinLink {
    nodes: Vec<Node>,
    is_thin: Arc<AtomicBool>,
    /// While this is true, the connections stay open and carry nothing.
    is_stalled: Arc<AtomicBool>,
}

impl ThinLink {
    async fn start() -> ThinLink {
        ThinLink::of(&["a", "b"]).await
    }

    /// Starts nodes with these names, and a thin link between any two of them.
    async fn of(names: &[&str]) -> ThinLink {
        let is_thin = Arc::new(AtomicBool::new(true));
        let is_stalled = Arc::new(AtomicBool::new(false));
        let mut nodes: Vec<Node> = Vec::new();
        for name in names {
            // Keep the port until the relay has its own, which could otherwise be the same.
            let reserved = unresponsive_port();
            let address = reserved.local_addr().unwrap();
            let relay = relay(address, [&is_thin, &is_stalled].map(Arc::clone)).to_string();
            let join: Vec<String> = nodes.iter().map(|node| node.status().address).collect();
            drop(reserved);
            let node = builder(name).listen(address).advertise(&relay).join(join);
            nodes.push(node.start().await.unwrap());
        }
        until_healthy(&nodes).await;
        ThinLink { nodes, is_thin, is_stalled }
    }

    /// Returns the number of bytes that `b` has received on its present link.
    fn received(&self) -> usize {
        self.nodes[1].status().links.first().map_or(0, |link| link.bytes_in as usize)
    }

    async fn until_bulk_arrives(&self) {
        until("the bulk begins to arrive", || self.received() > 100_000).await;
    }

    /// Checks that most of the bulk was still on its way, and that all of it arrives.
    async fn finish(&self, bulk: &[RawTable]) {
        assert!(self.received() < 2 * MB, "{} bytes came first", self.received());
        self.is_thin.store(false, Relaxed);
        equal(bulk).await;
    }
}

/// Returns a socket that buffers little, so that the backlog stays with the sender.
fn small_socket() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(32 << 10).unwrap();
    socket
}

/// [`ThinLink::is_thin`] and [`ThinLink::is_stalled`].
type Switches = [Arc<AtomicBool>; 2];

fn relay(target: SocketAddr, switches: Switches) -> SocketAddr {
    let socket = small_socket();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(16).unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = small_socket().connect(target).await else { continue };
            let (near_in, near_out) = near.into_split();
            let (far_in, far_out) = far.into_split();
            tokio::spawn(pass(near_in, far_out, switches.clone()));
            tokio::spawn(pass(far_in, near_out, switches.clone()));
        }
    });
    address
}

async fn pass(mut from: OwnedReadHalf, mut into: OwnedWriteHalf, switches: Switches) {
    let [is_thin, is_stalled] = switches;
    let mut bytes = vec![0; 16 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        while is_stalled.load(Relaxed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if is_thin.load(Relaxed) {
            tokio::time::sleep(Duration::from_micros(2 * count as u64)).await;
        }
        if into.write_all(&bytes[..count]).await.is_err() {
            break;
        }
    }
}

fn fill(table: &RawTable, count: usize, size: usize) {
    let value = vec![7; size];
    for key in 0..count {
        table.insert(&key.to_be_bytes(), &value, None).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_passes_the_burst_or_the_large_value_of_another_table() {
    for (count, size) in [(500, 10_000), (1, 5 * MB)] {
        let link = ThinLink::start().await;
        let cache = tables(&link.nodes, "cache").await;
        let rooms = tables(&link.nodes, "rooms").await;
        fill(&cache[0], count, size);
        link.until_bulk_arrives().await;
        write(&rooms[0], b"lobby", b"ada").await;
        assert_eq!(value(&rooms[1], b"lobby").unwrap(), b"ada");
        link.finish(&cache).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overflow_costs_another_table_no_op() {
    let link = ThinLink::start().await;
    let cache = tables(&link.nodes, "cache").await;
    let rooms = tables(&link.nodes, "rooms").await;
    fill(&cache[0], 80, 100_000);
    let receipt = rooms[0].insert(b"lobby", b"ada", None).unwrap();
    fill(&cache[0], 80, 100_000);
    assert!(link.nodes[0].status().links[0].overflows > 0);
    let acked = rooms[0].acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    assert_eq!(*acked.by, ["b"]);
    link.finish(&cache).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_sync_delays_neither_a_small_sync_nor_new_writes_to_its_table() {
    for (count, size) in [(500, 10_000), (1, 5 * MB)] {
        let link = ThinLink::start().await;
        // The large table is the one that comes first in the order of the ids.
        let mut names = ["one", "two"];
        names.sort_by_key(|name| TableId::of(name));
        let large = tables(&link.nodes, names[0]).await;
        let small = tables(&link.nodes, names[1]).await;
        link.nodes[0].admin().cut("b").unwrap();
        fill(&large[0], count, size);
        fill(&small[0], 10, 10_000);
        link.nodes[0].admin().heal();
        link.until_bulk_arrives().await;
        equal(&small).await;
        large[0].insert(b"new", b"value", None).unwrap();
        until("the new write is there", || value(&large[1], b"new").is_some()).await;
        link.finish(&large).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_in_several_syncs_do_not_stop_a_small_sync() {
    let link = ThinLink::start().await;
    let mut names = ["one", "two", "three"];
    names.sort_by_key(|name| TableId::of(name));
    let first = tables(&link.nodes, names[0]).await;
    let second = tables(&link.nodes, names[1]).await;
    let small = tables(&link.nodes, names[2]).await;
    link.nodes[0].admin().cut("b").unwrap();
    fill(&first[0], 1, 5 * MB);
    fill(&second[0], 1, 5 * MB);
    fill(&small[0], 10, 10_000);
    link.nodes[0].admin().heal();
    link.until_bulk_arrives().await;
    equal(&small).await;
    link.finish(&first).await;
    equal(&second).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_does_not_wait_for_the_backlog_of_a_peer_that_was_unresponsive() {
    // Neither backlog overflows the queue.
    for (count, size) in [(500, 10_000), (1, 5 * MB)] {
        let link = ThinLink::start().await;
        let cache = tables(&link.nodes, "cache").await;
        link.is_stalled.store(true, Relaxed);
        write(&cache[0], b"skips", b"b").await;
        fill(&cache[0], count, size);
        link.is_stalled.store(false, Relaxed);
        link.until_bulk_arrives().await;
        write(&cache[0], b"new", b"value").await;
        link.finish(&cache).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_passes_a_backlog_of_messages_in_either_direction() {
    for subscribing in [0, 1] {
        let link = ThinLink::start().await;
        let mut bulk = link.nodes[1].subscribe("bulk").await.unwrap();
        let message = vec![7; 10_000];
        (0..600).for_each(|_| assert_eq!(link.nodes[0].publish("bulk", &message), Ok(1)));
        link.until_bulk_arrives().await;
        let mut news = link.nodes[subscribing].subscriber(MB);
        // The stream has the end of an earlier subscription too, which must not undo the later one.
        news.subscribe("news").unwrap();
        news.unsubscribe("news");
        news.subscribe("news").unwrap();
        news.subscribe_matching("n*").unwrap();
        news.settled().await;
        assert!(link.received() < 2 * MB, "{} bytes came first", link.received());
        let publisher = &link.nodes[1 - subscribing];
        assert_eq!(publisher.publish("news", "confirmed"), Ok(2));
        link.is_thin.store(false, Relaxed);
        for _ in 0..600 {
            assert_eq!(*bulk.next().await.unwrap().message, *message);
        }
        assert_eq!(publisher.publish("news", "later"), Ok(2));
        for expected in ["confirmed", "confirmed", "later", "later"] {
            assert_eq!(*news.next().await.unwrap().message, *expected.as_bytes());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_node_fetches_the_missed_writes_from_one_peer() {
    let link = ThinLink::of(&["a", "b", "c"]).await;
    let cache = tables(&link.nodes, "cache").await;
    let returning = &link.nodes[0];
    link.is_thin.store(false, Relaxed);
    returning.admin().cut("b").unwrap();
    returning.admin().cut("c").unwrap();
    let is_alone = |node: &Node| node.status().links.iter().all(|it| it.peer != "a");
    until("a is cut off", || link.nodes.iter().all(is_alone)).await;
    fill(&cache[1], 400, 10_000);
    equal(&cache[1..]).await;
    link.is_thin.store(true, Relaxed);
    returning.admin().heal();
    equal(&cache).await;
    until_healthy(&link.nodes).await;
    let received: u64 = returning.status().links.iter().map(|link| link.bytes_in).sum();
    assert!(received < 6 * MB as u64, "{received} bytes came for 4 MB");
}
