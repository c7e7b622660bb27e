#![doc = include_str!("../README.md")]
#![deny(missing_docs)]

use async_trait::async_trait;
use std::time::SystemTime;
use timeouts::LOGOUT_RETENTION;
use tombolo::{CreateError, Definition, Node, Policy, Table, WriteError};
use tower_sessions_core::SessionStore;
use tower_sessions_core::session::{Id, Record};
use tower_sessions_core::session_store::{Error, Result};

/// The durations of this crate. The timeouts of its writes are those of the node.
mod timeouts {
    use std::time::Duration;

    /// The shortest time for which a logout is stored. It must outlast a network partition, so that
    /// the logout still wins over the session after the heal.
    pub(crate) const LOGOUT_RETENTION: Duration = Duration::from_secs(24 * 3_600);
}

/// A session store that keeps its sessions in a replicated table. Sessions expire automatically, so
/// you need no cleanup task.
///
/// In a network partition, both sides keep serving. If both save or delete the same session, the
/// latest write wins. The [crate's documentation](crate#logouts) explains what that means for a
/// logout.
#[derive(Clone, Debug)]
pub struct Store(Table<Id, Record>);

impl Store {
    /// Opens the table `name`, or creates it on every node with the policy `last_writer_wins`.
    ///
    /// # Errors
    ///
    /// As [`Node::open`].
    pub async fn open(node: &Node, name: &str) -> std::result::Result<Store, CreateError> {
        node.open(Definition::new(name).policy(Policy::LastWriterWins)).await.map(Store)
    }
}

/// Returns the record that replaces a session at its logout.
///
/// Removing the key would not be enough. Suppose that a session is created on node A during a
/// partition, and its user then logs out on node B. B lacks the key, so a removal writes nothing,
/// and the session would be valid after the heal. A marker is an ordinary, later write, and wins.
fn logout_marker(id: Id) -> Record {
    Record { id, data: [].into(), expiry_date: SystemTime::UNIX_EPOCH.into() }
}

/// Returns false for a [`logout_marker`]. No session looks like one, because a session with the
/// marker's expiry date would have expired.
fn is_session(record: &Record) -> bool {
    SystemTime::from(record.expiry_date) != SystemTime::UNIX_EPOCH
}

/// Converts the result of a write. A write that was applied locally, but timed out while it waited
/// for the acknowledgement of a slow node, counts as a success with the value `if_applied`.
fn to_store_result<T>(written: std::result::Result<T, WriteError>, if_applied: T) -> Result<T> {
    match written {
        Err(WriteError::Timeout(timeout)) if !timeout.ended => Ok(if_applied),
        Err(WriteError::Encode(error)) => Err(Error::Encode(error.to_string())),
        written => written.map_err(|error| Error::Backend(error.to_string())),
    }
}

#[async_trait]
impl SessionStore for Store {
    async fn create(&self, record: &mut Record) -> Result<()> {
        loop {
            let create = self.0.insert_new(&record.id, record).until(record.expiry_date.into());
            if to_store_result(create.await, true)? {
                return Ok(());
            }
            record.id = Id::default();
        }
    }

    async fn save(&self, record: &Record) -> Result<()> {
        let save = self.0.replace_if(&record.id, record, is_session);
        to_store_result(save.until(record.expiry_date.into()).await.map(drop), ())
    }

    async fn load(&self, id: &Id) -> Result<Option<Record>> {
        let record = self.0.get(id).map_err(|error| Error::Decode(error.to_string()))?;
        Ok(record.filter(is_session))
    }

    async fn delete(&self, id: &Id) -> Result<()> {
        let retention = self.0.remaining(id).unwrap_or_default().max(LOGOUT_RETENTION);
        let logout = self.0.insert(id, &logout_marker(*id)).ttl(retention);
        let written = match logout.await {
            // A node at its memory limit refuses the marker, but accepts a removal. The removal
            // ends the session as far as this node has seen its writes.
            Err(WriteError::MemoryFull) => self.0.remove(id).await,
            written => written,
        };
        to_store_result(written.map(drop), ())
    }
}
