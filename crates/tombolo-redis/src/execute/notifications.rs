//! The keyspace notifications of a command, in the order of Redis.
//!
//! A command announces what it has done to each key. The events that follow from a key's coming and
//! going are added here: `new`, `overwritten`, `type_changed`, and `del` for an emptied key.

use tombolo_data::{Announcement, CollectionType, Meter, Transaction};

use super::header::{ClientContext, NotificationMode};

/// Returns the channel and the message of an event. `form` is `K` for the channel of the key, and
/// `E` for that of the event.
pub fn notification<'a>(
    form: u8,
    database: u8,
    event: &'a str,
    key: &'a [u8],
) -> (Vec<u8>, &'a [u8]) {
    let (space, name, message) = match form {
        b'K' => ("__keyspace@", key, event.as_bytes()),
        _ => ("__keyevent@", event.as_bytes(), key),
    };
    let mut digits = itoa::Buffer::new();
    ([space.as_bytes(), digits.format(database).as_bytes(), b"__:", name].concat(), message)
}

/// The type of a key's value, with `None` inside for a string. `None` if the key is missing.
type KeyType = Option<Option<CollectionType>>;

/// Returns what `key` holds after a command whose last event for that key has the name `event`.
///
/// A staged transaction would have to apply its writes to a clone of the key to find that out. But
/// most events prove the answer: after `lpush`, for example, the key is a list.
fn type_after(txn: &mut Transaction<'_>, key: &[u8], event: &str) -> KeyType {
    let proven = match event {
        // The command has stored a string whose time is over.
        "expired" => return Some(None),
        "incrby" | "incrbyfloat" => None,
        "hset" | "hincrby" | "hincrbyfloat" => Some(CollectionType::Hash),
        "lpush" | "rpush" => Some(CollectionType::List),
        "sadd" => Some(CollectionType::Set),
        "zadd" | "zincr" => Some(CollectionType::SortedSet),
        "xadd" => Some(CollectionType::Stream),
        _ => return txn.type_of(key),
    };
    debug_assert!(
        txn.type_of(key) == Some(proven) || txn.meter().and_then(Meter::halt).is_some(),
        "the last event `{event}` proves the type of its key"
    );
    Some(proven)
}

/// One key of a command.
struct CommandKey<'a> {
    key: &'a [u8],
    /// What the key holds, according to the events so far.
    state: KeyType,
    /// The index of the key's last event among those of the command.
    last_event: usize,
}

/// The keys of a command, as they were before it. They are sorted, and none is repeated.
pub(super) struct KeysBeforeCommand<'a>(Vec<CommandKey<'a>>);

impl<'a> KeysBeforeCommand<'a> {
    pub(super) fn of(
        txn: &mut Transaction<'_>,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> KeysBeforeCommand<'a> {
        let read = |key| CommandKey { key, state: txn.type_of(key), last_event: 0 };
        let mut keys: Vec<_> = keys.map(read).collect();
        keys.sort_unstable_by_key(|it| it.key);
        keys.dedup_by_key(|it| it.key);
        KeysBeforeCommand(keys)
    }

    fn find(&mut self, key: &[u8]) -> Option<&mut CommandKey<'a>> {
        let index = self.0.binary_search_by(|it| it.key.cmp(key)).ok()?;
        Some(&mut self.0[index])
    }

    /// Replaces the announcements of the command by those that subscribers get.
    pub(super) fn complete(mut self, txn: &mut Transaction<'_>, client: &ClientContext) {
        let notifications = client.notifications;
        let events = txn.take_announcements();
        let events: Vec<_> = Announcement::all_in(&events)
            .filter(|_| notifications != NotificationMode::Nothing)
            .collect();
        for (index, event) in events.iter().enumerate() {
            self.find(event.key).into_iter().for_each(|it| it.last_event = index);
        }
        for (&Announcement { class, name, key }, index) in events.iter().zip(0..) {
            let Some(CommandKey { state, last_event, .. }) = self.find(key) else { continue };
            let after = type_after(txn, key, events[*last_event].name);
            let name = match (name, notifications) {
                ("restore", NotificationMode::Move) => "move_to",
                ("del", NotificationMode::Move) => "move_from",
                ("restore", NotificationMode::Copy) => "copy_to",
                _ => name,
            };
            // A value or an expiry that does not last only deletes what was there.
            let is_stored = events[..index].last().is_some_and(|it| it.name == "overwritten");
            let exists_after = after.is_some();
            match name {
                "del" | "rename_from" | "move_from" => {
                    client.announce(txn, class, name, key);
                    *state = None;
                }
                "overwritten" if exists_after => {
                    announce_replacement(txn, client, key, *state, after, true);
                    *state = after;
                }
                "new" if exists_after => client.announce(txn, class, name, key),
                "rename_to" | "copy_to" | "move_to" | "restore" if exists_after => {
                    client.announce(txn, class, name, key);
                    announce_replacement(txn, client, key, *state, after, false);
                }
                _ if !exists_after && (is_stored || matches!(class, b'g' | b'n' | b'o' | b'$')) => {
                }
                _ => {
                    if state.replace(after.flatten()).is_none() {
                        client.announce(txn, b'n', "new", key);
                    }
                    client.announce(txn, class, name, key);
                }
            }
            if *last_event == index && !exists_after && state.is_some() {
                client.announce(txn, b'g', "del", key);
            }
        }
    }
}

/// Announces that a whole value has taken the place of what a key held.
fn announce_replacement(
    txn: &mut Transaction<'_>,
    client: &ClientContext,
    key: &[u8],
    before: KeyType,
    after: KeyType,
    announces_new: bool,
) {
    if before.is_none() && announces_new {
        client.announce(txn, b'n', "new", key);
    }
    if before.is_some() {
        client.announce(txn, b'o', "overwritten", key);
    }
    if before.is_some() && before != after {
        client.announce(txn, b'c', "type_changed", key);
    }
}
