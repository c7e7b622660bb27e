#![doc = include_str!("../README.md")]
#![deny(missing_docs)]

use async_trait::async_trait;
use tombolo::{CreateError, Node, Table, WriteError};
use tower_sessions_core::SessionStore;
use tower_sessions_core::session::{Id, Record};
use tower_sessions_core::session_store::{Error, Result};

/// Sessions in a replicated table. Each vanishes at its expiry, so none has to be deleted for that.
///
/// Both sides of a split go on serving. Of their saves and deletes of one session, the latest wins.
#[derive(Clone, Debug)]
pub struct Store(Table<Id, Record>);

impl Store {
    /// Opens the table `name`, or creates it on every node.
    ///
    /// # Errors
    ///
    /// As [`Node::open`].
    pub async fn open(node: &Node, name: &str) -> std::result::Result<Store, CreateError> {
        node.open(name).await.map(Store)
    }
}

/// Returns the outcome of a write. It is `made` also if a slow node has not acknowledged it.
fn outcome<T>(written: std::result::Result<T, WriteError>, made: T) -> Result<T> {
    match written {
        Err(WriteError::Timeout(timeout)) if !timeout.ended => Ok(made),
        Err(WriteError::Encode(error)) => Err(Error::Encode(error.to_string())),
        written => written.map_err(|error| Error::Backend(error.to_string())),
    }
}

#[async_trait]
impl SessionStore for Store {
    async fn create(&self, record: &mut Record) -> Result<()> {
        loop {
            let create = self.0.insert_new(&record.id, record).until(record.expiry_date.into());
            if outcome(create.await, true)? {
                return Ok(());
            }
            record.id = Id::default();
        }
    }

    async fn save(&self, record: &Record) -> Result<()> {
        let save = self.0.insert(&record.id, record).until(record.expiry_date.into());
        outcome(save.await.map(drop), ())
    }

    async fn load(&self, id: &Id) -> Result<Option<Record>> {
        self.0.get(id).map_err(|error| Error::Decode(error.to_string()))
    }

    async fn delete(&self, id: &Id) -> Result<()> {
        outcome(self.0.remove(id).await.map(drop), ())
    }
}
