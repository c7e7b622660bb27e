//! Frozen nodes, which behave like a suspended process: their sockets are open, but nothing reads
//! them.

use crate::common::builder;
use std::sync::mpsc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tombolo::{Node, NodeBuilder};

/// Stops the thread of a node.
pub struct Freezer {
    orders: UnboundedSender<Freeze>,
}

/// An order to freeze: the sender reports that the thread has stopped, and the receiver gets the
/// way to end the freeze.
type Freeze = (oneshot::Sender<()>, mpsc::Receiver<End>);

enum End {
    Thaw,
    Crash,
}

/// A frozen node. Dropping this value ends the freeze, too.
pub struct Frozen {
    end: mpsc::Sender<End>,
}

impl Frozen {
    /// Lets the node continue.
    pub fn thaw(self) {
        self.end.send(End::Thaw).unwrap();
    }

    /// Ends the node like a killed process: the data in its sockets is never read.
    pub fn crash(self) {
        self.end.send(End::Crash).unwrap();
    }
}

impl Freezer {
    pub async fn freeze(&self) -> Frozen {
        let (report_frozen, frozen) = oneshot::channel();
        let (end, ended) = mpsc::channel();
        self.orders.send((report_frozen, ended)).expect("the thread lives");
        frozen.await.unwrap();
        Frozen { end }
    }
}

pub async fn freezable(name: &str, join: &[&Node]) -> (Node, Freezer) {
    let join: Vec<String> = join.iter().map(|node| node.status().address).collect();
    // With such an interval the node does not notice the freeze, and does not say that it is busy.
    let rarely = Duration::from_secs(600);
    on_own_runtime(builder(name).join(join).ping_interval(rarely).node_timeout(2 * rarely)).await
}

/// Starts a node on a runtime with one thread, as the server does.
pub async fn on_own_runtime(described: NodeBuilder) -> (Node, Freezer) {
    let (orders, mut taken) = unbounded_channel::<Freeze>();
    let (started, starting) = oneshot::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let node = described.on_current_runtime().start().await.unwrap();
            started.send(node).expect("somebody waits for it");
            while let Some((report_frozen, ended)) = taken.recv().await {
                report_frozen.send(()).unwrap();
                if let Ok(End::Crash) = ended.recv() {
                    return;
                }
            }
        });
        runtime.shutdown_background();
    });
    (starting.await.unwrap(), Freezer { orders })
}

/// Starts a node whose writers keep waiting for a frozen peer, for as long as a test needs. With
/// the default ping interval, they would skip that peer in less than a second.
pub async fn with_long_timeouts(name: &str, join: &[&Node]) -> Node {
    let rarely = Duration::from_secs(30);
    let builder = builder(name).ping_interval(rarely).node_timeout(2 * rarely);
    builder.join(join.iter().map(|node| node.status().address)).start().await.unwrap()
}
