//! Watches: streams of the changes to a typed table, or to one key of a database.
//!
//! Both types wrap the [`Watch`] of `tombolo-node`. A [`TableWatch`] decodes its events, and a
//! [`DatabaseWatch`] only reports that something has changed.

use crate::codec::{Codec, DecodeError, EncodeError};
use crate::database::Database;
use crate::typed::{Bag, BeginsWith, Table};
use futures_core::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use tombolo_node::{Cursor, Filter, RawTable, ReadError, Watch, WatchEvent, debug_as};

/// Stream of the changes of a [`Table`]'s keys; from [`Table::watch`].
///
/// The watch also implements [`Stream`]. It does not keep the node running, and ends when the node
/// stops or the table is dropped.
pub struct TableWatch<K, V> {
    watch: Watch,
    codec: Codec,
    types: PhantomData<fn() -> (K, V)>,
}

debug_as!(TableWatch<K, V>, watch, watch: watch.watch);

impl<K: Serialize + DeserializeOwned, V: DeserializeOwned> TableWatch<K, V> {
    fn new(watch: Watch, raw: &RawTable) -> TableWatch<K, V> {
        TableWatch { watch, codec: Codec::of(raw), types: PhantomData }
    }

    /// Makes the watch emit a delete at the moment a value expires, instead of seconds later. This
    /// uses more memory, because the watch keeps a copy of every value that it has emitted and that
    /// has a TTL.
    #[must_use]
    pub fn with_prompt_expiry(self) -> TableWatch<K, V> {
        TableWatch { watch: self.watch.with_prompt_expiry(), ..self }
    }

    /// Returns the next event, or `None` once the node has stopped or the table was dropped.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if a key or value cannot be decoded as the table's types. The error has the
    /// key, and the watch continues after it.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no item of the stream is lost.
    pub async fn next(&mut self) -> Option<Result<WatchEvent<K, V>, DecodeError>> {
        let event = self.watch.next().await?;
        Some(self.decode(event))
    }

    /// Returns the position after the last event that you have received, for [`Table::watch_from`].
    /// Before the first [`WatchEvent::Current`], the cursor stands for the start of the watch.
    pub fn cursor(&self) -> Cursor {
        self.watch.cursor()
    }

    fn decode(&self, event: WatchEvent) -> Result<WatchEvent<K, V>, DecodeError> {
        tombolo_node::decode_event(
            event,
            |key| self.codec.decode_key(key),
            |key, value| self.codec.decode_value(key, value),
        )
    }
}

impl<K: Serialize + DeserializeOwned, V: DeserializeOwned> Stream for TableWatch<K, V> {
    type Item = Result<WatchEvent<K, V>, DecodeError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = self.watch.poll(context);
        polled.map(|event| event.map(|event| self.decode(event)))
    }
}

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns a stream of the table's content and its changes, whichever node writes them.
    ///
    /// The stream starts with one [`WatchEvent::Insert`] for each existing key, followed by
    /// [`WatchEvent::Current`]. After that, it has one event for each change. No write is missed,
    /// and the changes of one key arrive in order. A write that happens while the initial content
    /// is read may be reported twice.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use tombolo::{Node, WatchEvent};
    ///
    /// let node = Node::builder().name("n1").listen("127.0.0.1:0".parse()?).start().await?;
    /// let online = node.open::<tombolo::Table<String, u32>>("online").await?;
    /// let mut watch = online.watch();
    /// assert_eq!(watch.next().await.transpose()?, Some(WatchEvent::Current));
    /// online.insert(&"ada".to_owned(), &3).await?;
    /// let (key, value, expires) = ("ada".to_owned(), 3, None);
    /// let expected = Some(WatchEvent::Insert { key, value, expires });
    /// assert_eq!(watch.next().await.transpose()?, expected);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A slow watch does not slow down writers or other watches. Each watch queues up to 1,024
    /// changes or 1 MiB, and reads further changes from a buffer that all watches of the table
    /// share. If that buffer has already dropped them, the watch sends [`WatchEvent::Reset`] and
    /// starts over.
    ///
    /// The shared buffer is created by the first watch, and keeps the newest 4 MiB of changes. Each
    /// write adds one entry, however many watches there are. After 3 s without a change, the buffer
    /// shrinks to 64 KiB, unless a watch is behind.
    ///
    /// Readers stop seeing a value as soon as it expires, but its [`WatchEvent::Delete`] arrives a
    /// few seconds later. [`TableWatch::with_prompt_expiry`] removes this delay.
    #[doc(alias = "subscribe")]
    pub fn watch(&self) -> TableWatch<K, V> {
        TableWatch::new(self.raw().watch(Filter::All), self.raw())
    }

    /// Like [`Table::watch`], but only for one key.
    ///
    /// # Errors
    ///
    /// [`EncodeError`] if the key cannot be encoded.
    pub fn watch_key(&self, key: &K) -> Result<TableWatch<K, V>, EncodeError> {
        let key = Codec::of(self.raw()).lookup_key::<K, _>(key)?;
        Ok(TableWatch::new(self.raw().watch(Filter::Key(key)), self.raw()))
    }

    /// Watches the keys of a sorted table that begin with `prefix`; see [`Table::prefix`].
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not [sorted](crate::Definition::sorted), or the prefix cannot
    /// be encoded.
    pub fn watch_prefix<P>(&self, prefix: &P) -> Result<TableWatch<K, V>, ReadError>
    where
        K: BeginsWith<P>,
        P: Serialize + ?Sized,
    {
        let filter = Filter::Prefix(self.encode_prefix(prefix)?);
        Ok(TableWatch::new(self.raw().watch(filter), self.raw()))
    }

    /// Resumes a watch of the entire table at `cursor`, and returns the changes since then.
    ///
    /// The cursor must come from this process, and the changes must still be buffered. Otherwise
    /// the stream starts with [`WatchEvent::Reset`], and continues like [`Table::watch`].
    pub fn watch_from(&self, cursor: &Cursor) -> TableWatch<K, V> {
        TableWatch::new(self.raw().watch_from(Filter::All, cursor), self.raw())
    }
}

impl<K, V> Bag<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Watches the bag, like [`Table::watch`]. Each event has a key and one of its values.
    pub fn watch(&self) -> TableWatch<K, V> {
        self.table.watch()
    }
}

/// Maximum number of further changes that one call of [`DatabaseWatch::changed`] consumes.
const MAX_DRAINED_CHANGES: usize = 4_096;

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
            for _ in 0..MAX_DRAINED_CHANGES {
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
