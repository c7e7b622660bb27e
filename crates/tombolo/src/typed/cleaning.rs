//! Removing the records that name a node, once that node is down.

use super::{Bag, Table};
use crate::orphans;
use serde::Serialize;
use serde::de::DeserializeOwned;

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// From now on, automatically removes the records that belong to a node that is down or has
    /// stopped. Call this once on every node.
    ///
    /// `belongs` gets the name of such a node, a key and its value, and returns true if the record
    /// belongs to that node. If each node writes its own records,
    /// [`OwnerDown::Hide`](crate::OwnerDown::Hide) is simpler, and also shows the records again
    /// when the node returns.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// // The key is the user, and the node that the user is connected to.
    /// let sessions = node.open::<tombolo::Table<(String, String), u32>>("sessions").await?;
    /// sessions.remove_when_down(|node, (_user, home), _| home == node);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The state of the nodes is checked every second. So the cleanup also covers records that
    /// arrive later or come from snapshots, and the last 64 nodes that stopped before this call.
    /// After this node restarts, it also removes the records that belonged to this node before the
    /// restart. If a node returns, the records that it wrote after it went down are kept.
    ///
    /// In a network partition, only the larger side removes records. If the sides have the same
    /// size, the side with the lowest node name counts as larger. The smaller side removes a node's
    /// records only once that node is known to have stopped or is forgotten, or once this side has
    /// been the larger one for ten seconds.
    ///
    /// The records that the larger side has removed do not come back when the partition heals. So
    /// each node should write its records again on [`NodeEvent::NodeUp`](crate::NodeEvent::NodeUp).
    pub fn remove_when_down(&self, belongs: impl Fn(&str, &K, &V) -> bool + Send + Sync + 'static) {
        let codec = self.codec.clone();
        orphans::remove(self.raw(), move |nodes, key, value| {
            let record = codec.pair(key, value);
            record.is_ok_and(|(key, value)| nodes.iter().any(|node| belongs(node, &key, &value)))
        });
    }
}

impl<K, V> Bag<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Automatically removes the values that belong to a node that is down, like
    /// [`Table::remove_when_down`]. `belongs` is called for each value.
    pub fn remove_when_down(&self, belongs: impl Fn(&str, &K, &V) -> bool + Send + Sync + 'static) {
        self.table.remove_when_down(belongs);
    }
}
