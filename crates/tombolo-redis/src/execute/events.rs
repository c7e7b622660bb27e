//! The keyspace notifications of a command, in the order of Redis.
//!
//! A command announces what it has done to each key. The events that follow from a key's coming and
//! going are added here: `new`, `overwritten`, `type_changed`, and `del` for an emptied key.

use std::collections::BTreeMap;

use tombolo_data::{Announcement, CollectionType, Transaction, Value};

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
        b'K' => ("keyspace", key, event.as_bytes()),
        _ => ("keyevent", event.as_bytes(), key),
    };
    ([format!("__{space}@{database}__:").as_bytes(), name].concat(), message)
}

/// The type of a key's value, with `None` inside for a string. `None` if the key is missing.
type Held = Option<Option<CollectionType>>;

fn held(at: &mut Transaction<'_>, key: &[u8]) -> Held {
    at.value(key, |value| match value {
        Value::Missing => None,
        other => Some(other.members().map(|members| members.of())),
    })
}

/// The keys of a command, as they were before it.
pub(super) struct Before<'a>(BTreeMap<&'a [u8], Held>);

impl<'a> Before<'a> {
    pub(super) fn of(at: &mut Transaction<'_>, keys: impl Iterator<Item = &'a [u8]>) -> Before<'a> {
        Before(keys.map(|key| (key, held(at, key))).collect())
    }

    /// Replaces the announcements of the command by those that subscribers get.
    pub(super) fn complete(mut self, at: &mut Transaction<'_>, manners: &Manners) {
        let announces = manners.announces;
        let own = at.take_announcements();
        let own: Vec<_> =
            Announcement::all_in(&own).filter(|_| announces != Announces::Nothing).collect();
        let last: BTreeMap<_, _> = own.iter().zip(0..).map(|(it, place)| (it.key, place)).collect();
        for (&Announcement { class, name, key }, place) in own.iter().zip(0..) {
            let Some(state) = self.0.get_mut(key) else { continue };
            let was_a_string = own[last[key]].name == "expired";
            let after = if was_a_string { Some(None) } else { held(at, key) };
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
            if last[key] == place && !lasts && state.is_some() {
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
