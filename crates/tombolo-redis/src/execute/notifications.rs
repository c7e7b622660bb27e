//! Completes the keyspace notifications of a command, so that they match those of Redis.
//!
//! A command only *announces* what it has done: it adds an event to its transaction. For example,
//! `LPOP jobs` announces `lpop`. If that was the list's last element, Redis also sends `del`, and a
//! push to a missing key first sends `new`. To keep such cases out of every command, the executor
//! records the type of each key before the command, in [`KeysBeforeCommand`]. Afterwards it
//! compares the types, and adds the events `new`, `overwritten`, `type_changed` and `del` where
//! Redis has them.
//!
//! Each event has a class, which is its letter in Redis's setting `notify-keyspace-events`: for
//! example `g` for generic events, `$` for strings and `n` for new keys. The events are replicated
//! with the transaction's writes, so subscribers on every node get them.

use tombolo_data::{Announcement, CollectionType, Meter, Transaction};

use super::header::{ClientContext, NotificationMode};

/// Returns the pub/sub channel and the message of a keyspace notification.
///
/// If `form` is `b'K'`, the channel is `__keyspace@0__:key`, and the message is the event.
/// Otherwise the channel is `__keyevent@0__:event`, and the message is the key.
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

/// The type of a key: `None` if it is missing, `Some(None)` for a string, and `Some(Some(_))` for a
/// collection.
type KeyType = Option<Option<CollectionType>>;

/// Returns the type of `key` after a command whose last event for that key was `event`.
///
/// A lookup is expensive in a staged transaction, which collects its writes outside of the table,
/// and would first have to apply them to a clone of the key. But most events prove the type: after
/// `lpush`, for example, the key is a list.
fn type_after(txn: &mut Transaction<'_>, key: &[u8], event: &str) -> KeyType {
    let proven = match event {
        // `MSETEX` has stored a string with an expiry in the past. As in Redis, the string counts
        // as stored before it expires.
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
    /// The key's type after the events that have been passed on to subscribers so far. At first
    /// this is the type from before the command.
    state: KeyType,
    /// The index of the key's last event among those of the command.
    last_event: usize,
}

/// The keys of a command, with their types from before the command.
///
/// Invariant: the keys are sorted and distinct, which `find` relies on.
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

    /// Replaces the events that the command has announced by those that subscribers should get.
    /// This adds events such as `new` and `del` where Redis has them, and renames the events of the
    /// commands that implement `MOVE` and `COPY`.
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
            // If the key is gone afterwards, as after `EXPIRE k -1` or a `SINTERSTORE` with an
            // empty result, subscribers get only `del`.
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

/// Announces that an entire value has replaced the key's old one: `overwritten` and perhaps
/// `type_changed`. If the key was missing, announces `new` instead, provided that `announces_new`
/// is set.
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
