//! Idempotent `XADD` (the option `IDMP` of Redis).
//!
//! A producer that gets no reply sends its message again, which would add a second entry. So the
//! producer names each message, and the stream remembers the names for a while. For example, a
//! second `XADD s IDMP p 1 * f a` adds nothing, and returns the id of the first entry.
//!
//! The state is stored in these records of the stream:
//!
//! | name, after [`PRODUCERS`] | value |
//! |---|---|
//! | `0` | [`DedupLimits`] |
//! | `1` | the numbers of added and of repeated messages |
//! | `2`, producer, message | the id of the entry |
//! | `3`, producer, id | the name of the message |
//!
//! Each message has two records: one to find it by name, and one to forget the oldest first.

use super::{Stream, StreamMut};
use crate::encoding::StreamId;
use crate::encoding::stream::{PRODUCERS, decode};
use crate::error::{TransactionError, TxResult};
use crate::records::Element;
use serde::{Deserialize, Serialize};

const SETTINGS: u8 = 0;
const COUNTS: u8 = 1;
const BY_NAME: u8 = 2;
const BY_ID: u8 = 3;

/// Each new message checks this many randomly chosen earlier messages, and forgets those that have
/// expired. So the messages of producers that have stopped sending are forgotten too.
const EXPIRY_SAMPLES: usize = 3;

/// The identity of a message for idempotent `XADD`: the two arguments of the option `IDMP`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Message<'a> {
    /// The name of the producer.
    pub producer: &'a [u8],
    /// The name of the message among those of the producer.
    pub name: &'a [u8],
}

/// How long and how many messages a stream remembers, to recognize a repeated `XADD … IDMP`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DedupLimits {
    /// How long a message is remembered, in seconds from the time in its entry's id. The default is
    /// 100.
    pub seconds: u64,
    /// How many of each producer's latest messages are remembered. The default is 100.
    pub messages: u64,
}

impl Default for DedupLimits {
    fn default() -> DedupLimits {
        DedupLimits { seconds: 100, messages: 100 }
    }
}

impl DedupLimits {
    fn covers(self, id: StreamId, now: u64) -> bool {
        now < id.ms.saturating_add(self.seconds.saturating_mul(1000))
    }
}

/// The entire state of idempotent `XADD` in one stream, for copying or importing the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Producers<'a> {
    /// See [`Stream::dedup_limits`].
    pub dedup_limits: DedupLimits,
    /// See [`Stream::messages`].
    pub messages: &'a [(Message<'a>, StreamId)],
    /// See [`Stream::message_counts`].
    pub counts: [u64; 2],
}

fn name_prefix(kind: u8) -> Vec<u8> {
    [&PRODUCERS[..], &[kind]].concat()
}

fn name_in(kind: u8, producer: &[u8], rest: &[u8]) -> Vec<u8> {
    [&name_prefix(kind)[..], &(producer.len() as u32).to_be_bytes(), producer, rest].concat()
}

/// Returns the producer in the name of a `BY_ID` record.
fn producer_of(name: &[u8]) -> &[u8] {
    name.get(PRODUCERS.len() + 5..name.len().saturating_sub(16)).unwrap_or_default()
}

impl Stream {
    /// Returns the names of a message's records, given its `BY_ID` record.
    fn records_of_message(&self, record: &Element<'_>) -> impl Iterator<Item = Vec<u8>> + use<> {
        let message = Message { producer: producer_of(record.name()), name: record.value() };
        // The producer may have reused the message's name. The `BY_NAME` record then belongs to the
        // newer message, and must stay.
        let is_latest = self.entry_of(message) == Some(StreamId::ending(record.name()));
        let by_name = is_latest.then(|| name_in(BY_NAME, message.producer, message.name));
        by_name.into_iter().chain([record.name().to_vec()])
    }

    /// The limits within which the stream remembers messages.
    pub fn dedup_limits(&self) -> DedupLimits {
        self.records.get(&name_prefix(SETTINGS)).map(|it| decode(it.value())).unwrap_or_default()
    }

    /// Returns the numbers of named messages that were added, and that were repeated. After a
    /// partition they are the counts of only one side.
    pub fn message_counts(&self) -> [u64; 2] {
        self.records.get(&name_prefix(COUNTS)).map(|it| decode(it.value())).unwrap_or_default()
    }

    /// Numbers of the producers and of the messages that are remembered at the time `now`, in
    /// milliseconds since the Unix epoch. Looks at each message.
    pub fn remembered(&self, now: u64) -> [usize; 2] {
        let dedup_limits = self.dedup_limits();
        let all = self.with_prefix(name_prefix(BY_ID));
        let mut last = None;
        let mut counts = [0, 0];
        for record in all.filter(|it| dedup_limits.covers(StreamId::ending(it.name()), now)) {
            let producer = producer_of(record.stored_name());
            counts[0] += usize::from(last.replace(producer) != Some(producer));
            counts[1] += 1;
        }
        counts
    }

    /// The messages that were not forgotten yet, with the ids of their entries. They are in the
    /// order of their producers, and then of those ids.
    pub fn messages(&self) -> impl Iterator<Item = (Message<'_>, StreamId)> {
        let all = self.with_prefix(name_prefix(BY_ID)).map(|record| {
            let producer = producer_of(record.stored_name());
            (Message { producer, name: record.stored_value() }, StreamId::ending(record.name()))
        });
        all.filter(|(message, id)| self.entry_of(*message) == Some(*id))
    }

    fn entry_of(&self, message: Message<'_>) -> Option<StreamId> {
        let record = self.records.get(&name_in(BY_NAME, message.producer, message.name))?;
        Some(decode(record.value()))
    }
}

impl StreamMut<'_, '_> {
    /// Calls `add` to add the entry of a message, unless the stream remembers the message. Returns
    /// the id of the entry, and true if it is new.
    pub fn add_once<E: From<TransactionError>>(
        &mut self,
        message: Message<'_>,
        add: impl FnOnce(&mut Self) -> Result<StreamId, E>,
    ) -> Result<(StreamId, bool), E> {
        let stream = self.stream()?;
        let dedup_limits = stream.dedup_limits();
        let now = self.editor.transaction.cluster_millis().0;
        if let Some(id) = stream.entry_of(message).filter(|id| dedup_limits.covers(*id, now)) {
            let [added, repeated] = stream.message_counts();
            drop(stream);
            self.put(&name_prefix(COUNTS), &[added, repeated.saturating_add(1)])?;
            return Ok((id, false));
        }
        drop(stream);
        let id = add(self)?;
        self.remember(message, id)?;
        Ok((id, true))
    }

    /// Remembers that a message has the entry `id`, and forgets those that are beyond the limits.
    pub fn remember(&mut self, message: Message<'_>, id: StreamId) -> TxResult {
        let stream = self.stream()?;
        if stream.entry_of(message) == Some(id) {
            return Ok(());
        }
        let dedup_limits = stream.dedup_limits();
        let now = self.editor.transaction.cluster_millis().0;
        let [added, repeated] = stream.message_counts();
        let rank = |name: Vec<u8>| stream.records.count_below(&name);
        let own = |id: &[u8]| rank(name_in(BY_ID, message.producer, id));
        let first = own(&[]);
        let end = own(&[0xff; 17]);
        let excess = (end - first + 1).saturating_sub(dedup_limits.messages as usize);
        let mut forgotten = Vec::new();
        for record in stream.records.range(first..end).take(excess) {
            forgotten.extend(stream.records_of_message(&record));
        }
        let all = rank(name_prefix(BY_ID))..rank(name_prefix(BY_ID + 1));
        for _ in 0..EXPIRY_SAMPLES.min(all.len()) {
            let at = all.start + self.editor.transaction.random() as usize % all.len();
            let is_over = |it: &Element<'_>| !dedup_limits.covers(StreamId::ending(it.name()), now);
            if let Some(record) = stream.records.nth(at).filter(is_over) {
                forgotten.extend(stream.records_of_message(&record));
            }
        }
        drop(stream);
        for name in &forgotten {
            self.editor.remove(name)?;
        }
        self.put_message(message, id)?;
        self.put(&name_prefix(COUNTS), &[added.saturating_add(1), repeated])
    }

    fn put_message(&mut self, Message { producer, name }: Message<'_>, id: StreamId) -> TxResult {
        self.put(&name_in(BY_NAME, producer, name), &id)?;
        self.editor.put(&name_in(BY_ID, producer, &id.to_bytes()), name, None).map(drop)
    }

    /// Restores the producers of a copied or imported stream.
    pub fn restore_producers(&mut self, producers: Producers<'_>) -> TxResult {
        let Producers { dedup_limits, messages, counts } = producers;
        self.set_dedup_limits(dedup_limits)?;
        messages.iter().try_for_each(|(message, id)| self.put_message(*message, *id))?;
        self.put(&name_prefix(COUNTS), &counts)
    }

    /// Sets the limits within which the stream remembers messages. A change forgets all messages.
    pub fn set_dedup_limits(&mut self, dedup_limits: DedupLimits) -> TxResult {
        let stream = self.stream()?;
        if stream.dedup_limits() == dedup_limits {
            return Ok(());
        }
        for record in
            stream.with_prefix(name_prefix(BY_NAME)).chain(stream.with_prefix(name_prefix(BY_ID)))
        {
            self.editor.remove_known(record.name())?;
        }
        self.put(&name_prefix(SETTINGS), &dedup_limits)
    }
}
