//! A value of the type stream, and the commands that write it.

use std::collections::BTreeMap;

use tombolo_redis::protocol::Command;
use tombolo_redis::rdb::{self, Item, Message, Producers, Remembering, StreamId, StreamItem};

/// Bytes of entries up to which a stream is written in one step.
const SMALL: usize = 1 << 20;
/// Bytes that an entry counts for besides its fields.
const OVERHEAD: usize = 100;

/// A whole stream. Its groups come behind its entries in a file, and decide how those are written.
#[derive(Default)]
pub(super) struct Stream {
    /// The names and values of each entry.
    entries: BTreeMap<StreamId, Command>,
    size: usize,
    /// The last id, the highest deleted id, and the number of entries ever added.
    head: Option<(StreamId, StreamId, u64)>,
    groups: Vec<Group>,
    /// The limits and the counts of the producers, if the stream has had any.
    producers: Option<(Remembering, [u64; 2])>,
    /// The producer, the name and the entry of each message that is remembered.
    messages: Vec<([Vec<u8>; 2], StreamId)>,
}

struct Group {
    name: Vec<u8>,
    last_delivered: StreamId,
    read: Option<u64>,
    consumers: Vec<Consumer>,
}

struct Consumer {
    name: Vec<u8>,
    seen: u64,
    active: Option<u64>,
    /// The id, the time of the last delivery, and the number of deliveries.
    pending: Vec<(StreamId, u64, u64)>,
}

/// A function that gets the words of each command.
type Send<'a> = &'a mut dyn FnMut(&[&[u8]]) -> anyhow::Result<()>;

impl Stream {
    /// Adds an item. A consumer follows its group, and a pending entry its consumer.
    pub(super) fn add(&mut self, item: StreamItem<'_>) {
        let consumers = self.groups.last_mut().map(|group| &mut group.consumers);
        match item {
            StreamItem::Entry { id, fields } => {
                let fields: Command = fields.iter().copied().collect();
                self.size += OVERHEAD + fields.size();
                self.entries.insert(id, fields);
            }
            StreamItem::Head { last, max_deleted, added } => {
                self.head = Some((last, max_deleted, added));
            }
            StreamItem::Group { name, last_delivered, read } => {
                let name = name.to_vec();
                self.groups.push(Group { name, last_delivered, read, consumers: Vec::new() });
            }
            StreamItem::Consumer { name, seen, active, .. } => {
                let consumer = Consumer { name: name.to_vec(), seen, active, pending: Vec::new() };
                consumers.expect("a group precedes it").push(consumer);
            }
            StreamItem::Pending { id, delivered, deliveries, .. } => {
                self.size += OVERHEAD;
                let consumer = consumers.and_then(|all| all.last_mut());
                consumer.expect("a consumer precedes it").pending.push((id, delivered, deliveries));
            }
            StreamItem::Producers(Producers { remembering, messages, counts }) => {
                self.size += OVERHEAD * messages.len();
                self.producers = Some((remembering, counts));
                let owned = |it: Message<'_>| [it.producer, it.name].map(<[u8]>::to_vec);
                self.messages = messages.iter().map(|(it, id)| (owned(*it), *id)).collect();
            }
        }
    }

    /// Encodes a small stream for RESTORE, which alone keeps the idle times of the consumers.
    pub(super) fn dump(&self) -> Option<Vec<u8>> {
        let (last, max_deleted, added) = self.head.filter(|_| self.size <= SMALL)?;
        let fields: Vec<Vec<&[u8]>> =
            self.entries.values().map(|it| it.args().from(0).collect()).collect();
        let entries = self.entries.keys().zip(&fields);
        let mut items: Vec<_> =
            entries.map(|(id, fields)| StreamItem::Entry { id: *id, fields }).collect();
        items.push(StreamItem::Head { last, max_deleted, added });
        for Group { name: group, last_delivered, read, consumers } in &self.groups {
            let last_delivered = *last_delivered;
            items.push(StreamItem::Group { name: group, last_delivered, read: *read });
            for Consumer { name, seen, active, pending } in consumers {
                items.push(StreamItem::Consumer { group, name, seen: *seen, active: *active });
                items.extend(pending.iter().map(|&(id, delivered, deliveries)| {
                    StreamItem::Pending { group, consumer: name, id, delivered, deliveries }
                }));
            }
        }
        let messages = self.messages.iter();
        let messages = messages.map(|([producer, name], id)| (Message { producer, name }, *id));
        let messages = &messages.collect::<Vec<_>>();
        items.extend(self.producers.map(|(remembering, counts)| {
            StreamItem::Producers(Producers { remembering, messages, counts })
        }));
        rdb::encode(&items.into_iter().map(Item::Stream).collect::<Vec<_>>())
    }

    /// The ids that are pending or remembered, and whose entries were deleted or trimmed.
    fn deleted(&self) -> impl Iterator<Item = StreamId> {
        let consumers = self.groups.iter().flat_map(|group| &group.consumers);
        let pending = consumers.flat_map(|consumer| &consumer.pending).map(|(id, ..)| *id);
        let remembered = self.messages.iter().map(|(_, id)| *id);
        pending.chain(remembered).filter(|id| !self.entries.contains_key(id))
    }

    /// Writes the entries and groups of a large stream. Only an entry that exists can be made
    /// pending, so those that were deleted get a placeholder until [`Stream::finish`].
    pub(super) fn write(&self, key: &[u8], send: Send<'_>) -> anyhow::Result<()> {
        let placeholder: Command = [&b""[..], b""].into_iter().collect();
        let mut entries: BTreeMap<_, _> = self.entries.iter().map(|(id, it)| (*id, it)).collect();
        entries.extend(self.deleted().map(|id| (id, &placeholder)));
        for (id, fields) in entries {
            let id = id.to_string();
            let mut words = vec![&b"XADD"[..], key, id.as_bytes()];
            words.extend(fields.args().from(0));
            send(&words)?;
        }
        for Group { name: group, last_delivered, read, consumers } in &self.groups {
            let last = last_delivered.to_string();
            let read = read.map_or("-1".to_owned(), |read| read.to_string());
            let [last, read] = [&last, &read].map(String::as_bytes);
            send(&[b"XGROUP", b"CREATE", key, group, last, b"ENTRIESREAD", read])?;
            for Consumer { name, pending, .. } in consumers {
                send(&[b"XGROUP", b"CREATECONSUMER", key, group, name])?;
                for (id, time, count) in pending {
                    let options = format!("0 {id} TIME {time} RETRYCOUNT {count} FORCE JUSTID");
                    let mut words = vec![&b"XCLAIM"[..], key, group, name];
                    words.extend(options.split(' ').map(str::as_bytes));
                    send(&words)?;
                }
            }
        }
        self.write_producers(key, send)
    }

    fn write_producers(&self, key: &[u8], send: Send<'_>) -> anyhow::Result<()> {
        let Some((Remembering { seconds, messages }, _)) = self.producers else { return Ok(()) };
        let [seconds, most] = [seconds, messages].map(|it| it.to_string().into_bytes());
        send(&[b"XCFGSET", key, b"IDMP-DURATION", &seconds, b"IDMP-MAXSIZE", &most])?;
        for ([producer, name], id) in &self.messages {
            send(&[b"XIDMPRECORD", key, producer, name, id.to_string().as_bytes()])?;
        }
        Ok(())
    }

    /// Removes the placeholders, and writes the counters.
    pub(super) fn finish(&self, key: &[u8], send: Send<'_>) -> anyhow::Result<()> {
        let first = self.entries.keys().next();
        // Trimming takes the others, because XDEL would raise the highest deleted id.
        for id in self.deleted().filter(|id| Some(id) > first) {
            send(&[b"XDEL", key, id.to_string().as_bytes()])?;
        }
        send(&[b"XTRIM", key, b"MAXLEN", self.entries.len().to_string().as_bytes()])?;
        let (last, max_deleted, added) = self.head.expect("each stream has a head");
        let options = format!("{last} ENTRIESADDED {added} MAXDELETEDID {max_deleted}");
        let mut words = vec![&b"XSETID"[..], key];
        words.extend(options.split(' ').map(str::as_bytes));
        send(&words)
    }
}
