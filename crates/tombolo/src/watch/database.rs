//! Watching a key of a database.

use super::{Filter, Watch};
use crate::database::Database;
use std::future::poll_fn;
use std::task::Poll;

/// Number of changes that one call takes at most.
const AT_ONCE: usize = 4_096;

/// The changes of one key of a [`Database`]; from [`Database::watch`]. It does not keep the node
/// running.
#[derive(Debug)]
pub struct DatabaseWatch(Watch);

impl DatabaseWatch {
    /// Waits until the key may have changed since the previous call. Several changes may be
    /// reported as one. Returns false once the node has stopped, or the database was dropped.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no change is missed.
    pub async fn changed(&mut self) -> bool {
        poll_fn(|context| {
            let first = std::task::ready!(self.0.poll(context));
            // The caller reads the key after this call, and so sees these changes too.
            for _ in 0..AT_ONCE {
                let Poll::Ready(Some(_)) = self.0.poll_latest(context) else { break };
            }
            Poll::Ready(first.is_some())
        })
        .await
    }
}

impl Database {
    /// Watches `key` for changes from now on, whatever its data type is, and whichever node writes
    /// it. An expiry is reported a few seconds late, when the expired key is removed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// let chat: tombolo::Database = node.open("chat").await?;
    /// let online = chat.set::<String>("online");
    /// let mut watch = chat.watch("online");
    /// online.insert("ada").await?;
    /// assert!(watch.changed().await);
    /// assert_eq!(online.to_vec()?, ["ada"]);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "subscribe")]
    pub fn watch(&self, key: impl AsRef<[u8]>) -> DatabaseWatch {
        DatabaseWatch(self.raw().watch_changes(Filter::Key(key.as_ref().to_vec())))
    }
}
