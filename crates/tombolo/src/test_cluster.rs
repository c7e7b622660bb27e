//! A cluster inside one process, for the tests of applications.
//!
//! An application must cope with partitions and crashes, which are hard to cause in a test. A
//! [`Cluster`] starts real nodes on the loopback interface, and injects these faults. For example,
//! `cluster.split(&[0])` cuts the links between `n0` and the other nodes, and `cluster.heal()`
//! restores them.

use crate::timeouts::{SETTLE_POLL_INTERVAL, SETTLE_TIMEOUT};
use crate::{Node, NodeBuilder};
use std::fmt;
use std::net::SocketAddr;
use std::ops::Index;
use tokio::time::Instant;
use tombolo_io::timer::sleep;
use tombolo_status::{NodeState, Status};

type Configure = Box<dyn Fn(usize, NodeBuilder) -> NodeBuilder + Send + Sync>;

/// A cluster of real nodes inside one process, for tests. You can partition and heal the network,
/// and crash and restart nodes.
///
/// The nodes listen on the loopback interface. `cluster[0]` is the node named `n0`. The methods
/// panic instead of returning errors, so that the test fails.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use tombolo::{Table, testing::Cluster};
///
/// let mut cluster = Cluster::start(3).await;
/// let left: Table<String, u32> = cluster[0].open("scores").await?;
/// let right: Table<String, u32> = cluster[2].open("scores").await?;
///
/// cluster.split(&[0]).await;
/// left.insert("ada", &1).await?;
/// right.insert("grace", &2).await?;
/// assert_eq!(left.get("grace")?, None);
///
/// cluster.heal().await;
/// assert_eq!((left.len(), right.len()), (2, 2));
/// # Ok(())
/// # }
/// ```
pub struct Cluster {
    /// `None` for a node that has crashed.
    nodes: Vec<Option<Node>>,
    /// For each node, the number of its side of the network partition.
    sides: Vec<usize>,
    configure: Configure,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.nodes).finish()
    }
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, index: usize) -> &Node {
        self.nodes[index].as_ref().unwrap_or_else(|| panic!("n{index} has crashed"))
    }
}

impl Cluster {
    /// Starts `count` nodes, and waits until they are one cluster.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call stops the nodes.
    pub async fn start(count: usize) -> Cluster {
        Cluster::start_with(count, |_, builder| builder).await
    }

    /// Like [`Cluster::start`], but lets you change each node's settings, for example to add a data
    /// directory or hooks. `configure` gets the node's index and its builder, at every start and
    /// restart.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call stops the nodes.
    pub async fn start_with(
        count: usize,
        configure: impl Fn(usize, NodeBuilder) -> NodeBuilder + Send + Sync + 'static,
    ) -> Cluster {
        let mut cluster =
            Cluster { nodes: Vec::new(), sides: Vec::new(), configure: Box::new(configure) };
        for index in 0..count {
            let node = cluster.launch(index).await;
            cluster.nodes.push(Some(node));
            cluster.sides.push(0);
        }
        cluster.settle().await;
        cluster
    }

    /// Creates a network partition between the nodes whose indexes are in `side` and all other
    /// nodes, and waits until the cluster has [settled](Cluster::settle). Call it again to create
    /// further partitions.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the partition stays in place.
    pub async fn split(&mut self, side: &[usize]) {
        let unused = self.sides.iter().max().map_or(0, |last| last + 1);
        for index in side {
            self.sides[*index] += unused;
        }
        for (index, node) in self.running() {
            let far = self.running().filter(|(other, _)| self.sides[*other] != self.sides[index]);
            far.for_each(|(_, other)| node.0.simulate_partition(other.name()));
        }
        self.settle().await;
    }

    /// Heals all partitions, and waits until the cluster has [settled](Cluster::settle).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the partitions are still healed.
    pub async fn heal(&mut self) {
        self.sides.fill(0);
        self.running().for_each(|(_, node)| node.admin().heal());
        self.settle().await;
    }

    /// Simulates a crash: stops a node at once, without notifying its peers or writing a last
    /// snapshot. Then waits until the cluster has [settled](Cluster::settle). Writes through the
    /// node's table handles fail from now on.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node is still stopped.
    pub async fn crash(&mut self, index: usize) {
        self[index].0.simulate_crash();
        self.nodes[index] = None;
        self.settle().await;
    }

    /// Restarts a crashed node, and [heals](Cluster::heal) all partitions. Open the node's tables
    /// again afterwards. If the node has a data directory, drop its old table handles before the
    /// call.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may leave the node crashed.
    pub async fn restart(&mut self, index: usize) {
        assert!(self.nodes[index].is_none(), "n{index} has not crashed");
        self.nodes[index] = Some(self.launch(index).await);
        self.heal().await;
    }

    /// Waits until the cluster is stable: each node reports exactly the nodes of its own side as
    /// up, and has the same tables and records as they do.
    ///
    /// Panics after one minute. This happens, for example, if a merge is blocked, or if a table is
    /// written continuously.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn settle(&self) {
        let begun = Instant::now();
        while let Some(why) = self.unsettled() {
            assert!(begun.elapsed() < SETTLE_TIMEOUT, "the cluster has not settled: {why}");
            sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    fn unsettled(&self) -> Option<String> {
        let all: Vec<(usize, Status)> = self.running().map(|(at, it)| (at, it.status())).collect();
        for (index, status) in &all {
            let side = || all.iter().filter(|(other, _)| self.sides[*other] == self.sides[*index]);
            let up = status.nodes.iter().filter(|node| node.state == NodeState::Up);
            let count = side().count();
            if up.count() != count || status.links.len() + 1 != count {
                return Some(format!("n{index} does not see exactly {count} nodes"));
            }
            if !self[*index].0.has_joined() {
                return Some(format!("n{index} has not joined"));
            }
            for table in self[*index].0.raw_tables() {
                let is_equal = |(other, _): &(usize, Status)| {
                    let theirs = self[*other].0.raw_table(table.name());
                    theirs.is_some_and(|it| it.fingerprint() == table.fingerprint())
                };
                if !side().all(is_equal) {
                    return Some(format!("table {:?} of n{index} differs", table.name()));
                }
            }
        }
        None
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.nodes.iter().enumerate().filter_map(|(index, node)| Some((index, node.as_ref()?)))
    }

    async fn launch(&self, index: usize) -> Node {
        let builder = Node::builder()
            .name(&format!("n{index}"))
            .listen(SocketAddr::from(([127, 0, 0, 1], 0)))
            .join(self.running().map(|(_, node)| node.status().address));
        let started = (self.configure)(index, builder).start().await;
        started.unwrap_or_else(|error| panic!("n{index} cannot start: {error}"))
    }
}
