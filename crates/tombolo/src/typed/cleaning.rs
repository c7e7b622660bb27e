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
    /// From now on, removes the records that belong to a process which is down or has ended.
    /// `belongs` gets the name of a node, and a key and its value. Call it once on every node.
    ///
    /// It goes by the state of the members, at which it looks every second. So it also removes
    /// records that arrive later or come from snapshots, and those of nodes that ended before the
    /// call, for the latest 64 former members. The records of this node's name that were written
    /// before it started are removed too.
    ///
    /// Records that a node wrote after it went down stay, if it returns.
    ///
    /// In a split only the larger side removes, and of equal sides the one with the lowest name.
    /// The other side waits until the process has ended or is forgotten, or until it has been the
    /// larger side for ten seconds. So it harms nobody. But its own older records stay removed
    /// after the split: write them again at [`NodeEvent::NodeUp`](crate::NodeEvent::NodeUp). If
    /// each node writes its own records,
    /// [`OwnerDown::Hide`](crate::OwnerDown::Hide) is simpler, and brings them back by itself.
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
    /// As [`Table::remove_when_down`], for each object.
    pub fn remove_when_down(&self, belongs: impl Fn(&str, &K, &V) -> bool + Send + Sync + 'static) {
        self.table.remove_when_down(belongs);
    }
}
