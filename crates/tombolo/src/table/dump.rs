//! Another node's copy of a table, read over the link part by part.

use crate::mesh::link::Link;
use crate::patience::give_way;
use crate::table::{RawTable, Value};
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Cursor, Kind, TableId};
use tombolo_data::encoding::composite;
use tombolo_platform::timer;
use tombolo_wire::{DumpAsk, DumpPage, DumpRecord};

/// Number of this node's own records that are copied before other tasks get a turn.
const COPIED: usize = 1_024;

/// An error from [`Table::remote_dump`](crate::Table::remote_dump). It is safe to retry.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DumpError {
    /// No node with this name is connected: it is down, or does not exist. Wait until it
    /// reconnects, or use another node.
    #[error("no node called {node:?} is linked; the linked nodes are {linked:?}")]
    NotLinked {
        /// The name of the node whose copy was requested.
        node: String,
        /// The names of the connected nodes.
        linked: Vec<String>,
    },
    /// The node is connected, but does not have the table yet, because the table was just created.
    /// Retry shortly.
    #[error("node {node:?} does not have the table {table:?} yet; try again shortly")]
    UnknownTable {
        /// The name of the node whose copy was requested.
        node: String,
        /// Name of the table.
        table: String,
    },
    /// The connection closed before all records had arrived. The partial result is discarded.
    #[error(
        "the link to {node:?} broke before everything was read; try again once the node is linked"
    )]
    Lost {
        /// The name of the node whose copy was requested.
        node: String,
    },
    /// The next part of the records did not arrive in time. The partial result is discarded. A
    /// timeout of zero always gives this error.
    #[error("node {node:?} did not send the next part in time; try again with a longer timeout")]
    Timeout {
        /// The name of the node whose copy was requested.
        node: String,
    },
    /// A record does not match the types that the table was opened with.
    #[error(transparent)]
    Decode(#[from] crate::codec::DecodeError),
}

impl RawTable {
    /// Returns every record of the table as readers on the linked node `node` see it: keys and
    /// values, or keys and objects of a bag. With this node's own name it returns the local copy.
    ///
    /// A record that exists during the whole call is returned exactly once. The copy is read in
    /// parts of 256 KiB. `timeout` is the limit for each part, not for the whole call; zero is
    /// always too short for another node. All records are held in memory until the call returns.
    ///
    /// # Errors
    ///
    /// [`DumpError`]; each variant says what to do.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use tombolo::{Ack, TableConfig, Node};
    /// let any = "127.0.0.1:0".parse()?;
    /// let a = Node::builder().name("a").listen(any).start().await?;
    /// let b = Node::builder().name("b").listen(any).join([a.status().address]).start().await?;
    /// let pages = b.raw_table_with("pages", TableConfig::default()).await?;
    /// let receipt = pages.insert(b"/", b"<h1>", None)?;
    /// pages.acknowledged(receipt, Ack::All, Duration::from_secs(5)).await?;
    /// let of_a = pages.remote_dump("a", Duration::from_secs(5)).await?;
    /// assert_eq!((&of_a[0].0[..], &*of_a[0].1), (&b"/"[..], &b"<h1>"[..]));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn remote_dump(
        &self,
        node: &str,
        timeout: Duration,
    ) -> Result<Vec<(Vec<u8>, Value)>, DumpError> {
        let engine = self.engine();
        let mut records = Vec::new();
        // There is no link to this node itself, so its own records are read directly.
        if node == engine.me().name {
            let mut next = Some(Cursor::START);
            while let Some(from) = next {
                let mut left = COPIED;
                next = self.records().resume(&from, self.now(), |stored, entry| {
                    self.fold(stored, entry, |key, entry| {
                        let bytes = entry.value.unwrap_or_default().into();
                        let expires = entry.expires.map(|at| self.clock_offset().shown(at));
                        records.push((key.to_vec(), Value::new(bytes, expires)));
                    });
                    left = left.saturating_sub(1);
                    if left > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                });
                // Other tasks of the thread run between two steps.
                give_way().await;
            }
        } else {
            let linked = engine.mesh().named(node);
            let link = linked.ok_or_else(|| DumpError::NotLinked {
                node: node.to_owned(),
                linked: engine.mesh().links().iter().map(|link| link.peer.name.clone()).collect(),
            })?;
            self.dump_from(&link, self.id(), timeout, &mut records).await?;
        }
        Ok(match self.kind() {
            Kind::Bag => records.into_iter().filter_map(|kept| self.object_of(kept)).collect(),
            Kind::Set | Kind::OrderedSet => records,
        })
    }

    async fn dump_from(
        &self,
        link: &Link,
        table: TableId,
        timeout: Duration,
        records: &mut Vec<(Vec<u8>, Value)>,
    ) -> Result<(), DumpError> {
        let mut cursor = 0;
        loop {
            let page = self.dump_part(link, table, cursor, timeout).await?;
            let page = page.ok_or_else(|| DumpError::UnknownTable {
                node: link.peer.name.clone(),
                table: self.name().to_owned(),
            })?;
            records.extend(page.records.into_iter().map(|DumpRecord { key, value, expires }| {
                let expires = expires.map(|at| self.clock_offset().shown(at));
                (key.into_vec(), Value::new(value.into(), expires))
            }));
            // The last page has the cursor 0. A cursor that does not advance would repeat pages for
            // ever.
            if page.next <= cursor {
                return Ok(());
            }
            cursor = page.next;
        }
    }

    /// Reads the part of the peer's copy of a table that begins at `cursor`. `None` if the peer has
    /// no such table.
    async fn dump_part(
        &self,
        link: &Link,
        table: TableId,
        cursor: u64,
        timeout: Duration,
    ) -> Result<Option<DumpPage>, DumpError> {
        let node = || link.peer.name.clone();
        let begun = Instant::now();
        let asking = link.dumps.ask(|call| {
            let ask = DumpAsk { table, call, cursor };
            link.data.push_message(|out| tombolo_wire::encode_dump_ask(out, &ask));
            // Flush now, because there may be no later write to flush the request.
            self.engine().mesh().flush_data(link);
        });
        tokio::select! {
            answered = timer::timeout(timeout, asking) => match answered {
                // A late answer can arrive before the coarse timer fires, so check the elapsed
                // time.
                Ok(Some(part)) if begun.elapsed() < timeout => Ok(part.page),
                Ok(None) => Err(DumpError::Lost { node: node() }),
                Ok(Some(_)) | Err(_) => Err(DumpError::Timeout { node: node() }),
            },
            // Other tasks may keep a closed link alive, so the request would not fail by itself.
            () = link.closed.cancelled() => Err(DumpError::Lost { node: node() }),
        }
    }

    /// Returns the key and the object of a bag's record.
    fn object_of(&self, (composite, value): (Vec<u8>, Value)) -> Option<(Vec<u8>, Value)> {
        let (key, identity) = composite::decode(&composite)?;
        let object = match self.has_second_key() {
            true => value,
            false => Value::new(identity.into(), value.expires()),
        };
        Some((key.into_owned(), object))
    }
}
