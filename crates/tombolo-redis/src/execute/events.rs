//! The keyspace notifications of a command, in the order of Redis.
//!
//! A command announces what it has done to each key. The events that follow from a key's coming and
//! going are added here: `new`, `overwritten`, `type_changed`, and `del` for an emptied key.

use tombolo_data::{Announcement, CollectionType, Meter, Transaction};

use super::manners::{Announces, Manners};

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
type Held = Option<Option<CollectionType>>;

/// Returns what `key` holds after a command whose last event for that key has the name `event`.
///
/// A staged transaction would have to apply its writes to a clone of the key to find that out. But
/// most events prove the answer: after `lpush`, for example, the key is a list.
fn held_after(at: &mut Transaction<'_>, key: &[u8], event: &str) -> Held {
    let proven = match event {
        // The command has stored a string whose time is over.
        "expired" => return Some(None),
        "incrby" | "incrbyfloat" => None,
        "hset" | "hincrby" | "hincrbyfloat" => Some(CollectionType::Hash),
        "lpush" | "rpush" => Some(CollectionType::List),
        "sadd" => Some(CollectionType::Set),
        "zadd" | "zincr" => Some(CollectionType::SortedSet),
        "xadd" => Some(CollectionType::Stream),
        _ => return at.type_of(key),
    };
    debug_assert!(
        at.type_of(key) == Some(proven) || at.meter().and_then(Meter::halt).is_some(),
        "the last event `{event}` proves the type of its key"
    );
    Some(proven)
}

/// One key of a command.
struct CommandKey<'a> {
    key: &'a [u8],
    /// What the key holds, according to the events so far.
    state: Held,
    /// The index of the key's last event among those of the command.
    last_event: usize,
}

/// The keys of a command, as they were before it. They are sorted, and none is repeated.
pub(super) struct Before<'a>(Vec<CommandKey<'a>>);

impl<'a> Before<'a> {
    pub(super) fn of(at: &mut Transaction<'_>, keys: impl Iterator<Item = &'a [u8]>) -> Before<'a> {
        let read = |key| CommandKey { key, state: at.type_of(key), last_event: 0 };
        let mut keys: Vec<_> = keys.map(read).collect();
        keys.sort_unstable_by_key(|it| it.key);
        keys.dedup_by_key(|it| it.key);
        Before(keys)
    }

    fn find(&mut self, key: &[u8]) -> Option<&mut CommandKey<'a>> {
        let index = self.0.binary_search_by(|it| it.key.cmp(key)).ok()?;
        Some(&mut self.0[index])
    }

    /// Replaces the announcements of the command by those that subscribers get.
    pub(super) fn complete(mut self, at: &mut Transaction<'_>, manners: &Manners) {
        let announces = manners.announces;
        let own = at.take_announcements();
        let own: Vec<_> =
            Announcement::all_in(&own).filter(|_| announces != Announces::Nothing).collect();
        for (place, event) in own.iter().enumerate() {
            self.find(event.key).into_iter().for_each(|it| it.last_event = place);
        }
        for (&Announcement { class, name, key }, place) in own.iter().zip(0..) {
            let Some(CommandKey { state, last_event, .. }) = self.find(key) else { continue };
            let after = held_after(at, key, own[*last_event].name);
            let name = match (name, announces) {
                ("restore", Announces::Move) => "move_to",
                ("del", Announces::Move) => "move_from",
                ("restore", Announces::Copy) => "copy_to",
                _ => name,
            };
            // A value or an expiry that does not last only deletes what was there.
            let is_stored = own[..place].last().is_some_and(|it| it.name == "overwritten");
            let lasts = after.is_some();
            match name {
                "del" | "rename_from" | "move_from" => {
                    manners.announce(at, class, name, key);
                    *state = None;
                }
                "overwritten" if lasts => {
                    announce_replacement(at, manners, key, *state, after, true);
                    *state = after;
                }
                "new" if lasts => manners.announce(at, class, name, key),
                "rename_to" | "copy_to" | "move_to" | "restore" if lasts => {
                    manners.announce(at, class, name, key);
                    announce_replacement(at, manners, key, *state, after, false);
                }
                _ if !lasts && (is_stored || matches!(class, b'g' | b'n' | b'o' | b'$')) => {}
                _ => {
                    if state.replace(after.flatten()).is_none() {
                        manners.announce(at, b'n', "new", key);
                    }
                    manners.announce(at, class, name, key);
                }
            }
            if *last_event == place && !lasts && state.is_some() {
                manners.announce(at, b'g', "del", key);
            }
        }
    }
}

/// Announces that a whole value has taken the place of what a key held.
fn announce_replacement(
    at: &mut Transaction<'_>,
    manners: &Manners,
    key: &[u8],
    before: Held,
    after: Held,
    tells_new: bool,
) {
    if before.is_none() && tells_new {
        manners.announce(at, b'n', "new", key);
    }
    if before.is_some() {
        manners.announce(at, b'o', "overwritten", key);
    }
    if before.is_some() && before != after {
        manners.announce(at, b'c', "type_changed", key);
    }
}
