//! Keyspace notifications: messages on channels that name a key or an event.

use std::sync::atomic::{AtomicU16, Ordering};
use std::time::SystemTime;

use tombolo_data::{Aspect, CollectionType, Stream, StreamPart, Subject};
use tombolo_node::{Node, RawTable, WatchEvent};
use tombolo_redis::{Manners, notification};

use crate::collections::members;

/// Letters of the event classes, in Redis's order. `K` and `E` select the channels, and `m` asks
/// for key-miss events.
const LETTERS: &[u8; 16] = b"g$lshzxetdnocKEm";
/// Classes that the letter `A` stands for.
const ALL: u16 = (1 << 10) - 1;

/// Set of classes of events, with the value of `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Classes(u16);

impl Classes {
    /// Parses the letters. Returns `None` if one is unknown.
    pub(crate) fn parse(letters: &[u8]) -> Option<Classes> {
        letters.iter().try_fold(Classes::default(), |Classes(all), letter| match letter {
            b'A' => Some(Classes(all | ALL)),
            letter => Some(Classes(all | Classes::of(*letter)?.0)),
        })
    }

    fn of(letter: u8) -> Option<Classes> {
        let position = LETTERS.iter().position(|known| *known == letter)?;
        Some(Classes(1 << position))
    }

    #[inline]
    pub(crate) fn has(self, letter: u8) -> bool {
        Classes::of(letter).is_some_and(|class| self.0 & class.0 != 0)
    }

    /// True if keyspace or keyevent channels are enabled.
    pub(crate) fn any(self) -> bool {
        self.has(b'K') || self.has(b'E')
    }

    /// The classes that need no announcement, for [`Manners::unwanted`].
    pub(crate) fn unwanted(self) -> u64 {
        // A `new` also shows that the expiry of its last field has deleted a key.
        let new = Classes::of(b'n').filter(|_| self.has(b'g')).unwrap_or_default();
        let wanted = self.0 | new.0;
        let bit = |(at, class): (usize, &u8)| u64::from(wanted >> at & 1) * Manners::bit_of(*class);
        !LETTERS.iter().enumerate().map(bit).fold(0, |all, bit| all | bit)
    }

    /// The letters as Redis writes them.
    pub(crate) fn letters(self) -> String {
        let has_all = self.0 & ALL == ALL;
        let rest = if has_all { Classes(self.0 & !ALL) } else { self };
        let letters = LETTERS.iter().filter(|letter| rest.has(**letter));
        let all = has_all.then_some(&b'A');
        all.into_iter().chain(letters).map(|letter| char::from(*letter)).collect()
    }
}

/// The notifications that are enabled.
#[derive(Default)]
pub(crate) struct Notices(AtomicU16);

impl Notices {
    pub(crate) fn classes(&self) -> Classes {
        Classes(self.0.load(Ordering::Relaxed))
    }

    pub(crate) fn set(&self, classes: Classes) {
        self.0.store(classes.0, Ordering::Relaxed);
    }

    /// Cuts off the subscribers on this node that may have missed a change of a database.
    pub(super) fn tell_of_gap(&self, node: &Node, database: u8) {
        for (letter, form) in [(b'K', "keyspace"), (b'E', "keyevent")] {
            if self.classes().has(letter) {
                node.cut_off_subscribers(format!("__{form}@{database}__:"));
            }
        }
    }

    /// Tells the subscribers on this node of a change. Other nodes do the same for theirs.
    pub(super) fn tell(&self, node: &Node, database: u8, names: &[(u8, &str)], key: &[u8]) {
        let classes = self.classes();
        let wanted = names.iter().filter(|(class, _)| classes.has(*class));
        for (_, name) in wanted {
            // Both forms may be on: one channel for each key, and one for each kind of event.
            for form in [b'K', b'E'].into_iter().filter(|form| classes.has(*form)) {
                let (channel, message) = notification(form, database, name, key);
                node.publish_here(channel, message);
            }
        }
    }
}

/// Class letter and Redis name of an event.
pub(super) type Name = (u8, &'static str);

pub(super) const DELETED: &[Name] = &[(b'g', "del")];
pub(super) const EXPIRED: &[Name] = &[(b'x', "expired")];

/// True if the event concerns a clear marker, or a counter record whose increments have all been
/// cancelled.
pub(super) fn is_spent(subject: Subject<'_>, event: &WatchEvent) -> bool {
    let (WatchEvent::Insert { value, .. }
    | WatchEvent::Update { value, .. }
    | WatchEvent::Delete { value, .. }) = event
    else {
        return false;
    };
    matches!(subject.aspect, Aspect::Increments(..) | Aspect::Cleared) && subject.is_removal(value)
}

/// True if the event only moves increments of a member from one record to another.
pub(super) fn is_fold(table: &RawTable, subject: Subject<'_>, event: &WatchEvent) -> bool {
    let Aspect::Increments(_, name) = subject.aspect else { return false };
    let is_left = || members(table, subject.key).is_some_and(|left| left.get(name).is_some());
    match event {
        WatchEvent::Update { value, .. } => subject.is_fold(value),
        WatchEvent::Delete { value, .. } => subject.is_fold(value) && is_left(),
        _ => false,
    }
}

/// Returns the Redis event names for a change of a collection.
pub(super) fn names_of_member(
    table: &RawTable,
    subject: Subject<'_>,
    event: &WatchEvent,
) -> &'static [Name] {
    let is_gone = matches!(event, WatchEvent::Delete { .. }) || is_spent(subject, event);
    let is_left = |name| members(table, subject.key).is_some_and(|left| left.get(name).is_some());
    let aspect = match subject.aspect {
        // A member may consist of increments alone. If the member remains, it was overwritten, and
        // that write has its own event.
        Aspect::Increments(of, name) if is_gone && !is_left(name) => Aspect::Member(of, name),
        aspect => aspect,
    };
    match (aspect, is_gone) {
        (Aspect::Member(CollectionType::Hash, _), _) => names_of_field(table, event, is_gone),
        (Aspect::Member(CollectionType::SortedSet, _), false) => &[(b'z', "zadd")],
        (Aspect::Member(CollectionType::SortedSet, _), true) => &[(b'z', "zrem")],
        (Aspect::Member(CollectionType::Set, _), false) => &[(b's', "sadd")],
        (Aspect::Member(CollectionType::Set, _), true) => &[(b's', "srem")],
        (Aspect::Member(CollectionType::List, _), false) => names_of_element(subject, event),
        (Aspect::Member(CollectionType::List, place), true) => {
            names_of_removal(table, subject, place)
        }
        (Aspect::Member(CollectionType::Stream, _), _) => names_in_stream(table, subject, event),
        (Aspect::Increments(CollectionType::Hash, _), false) => &[(b'h', "hincrby")],
        (Aspect::Increments(CollectionType::SortedSet, _), false) => &[(b'z', "zincr")],
        _ => &[],
    }
}

/// Returns the event names for a change of a field of a hash.
fn names_of_field(table: &RawTable, event: &WatchEvent, is_gone: bool) -> &'static [Name] {
    match event {
        WatchEvent::Delete { expires: Some(at), .. } if has_passed(table, *at) => {
            &[(b'h', "hexpired")]
        }
        _ if is_gone => &[(b'h', "hdel")],
        // The value before is not known, so HSETEX and HEXPIRE look the same.
        WatchEvent::Insert { expires: Some(_), .. }
        | WatchEvent::Update { expires: Some(_), .. } => &[(b'h', "hset"), (b'h', "hexpire")],
        _ => &[(b'h', "hset")],
    }
}

/// Returns the event names for a written list element. The element's position reveals the command.
fn names_of_element(subject: Subject<'_>, event: &WatchEvent) -> &'static [Name] {
    match (event, subject.was_pushed_right()) {
        (WatchEvent::Update { .. }, _) => &[(b'l', "lset")],
        (_, Some(true)) => &[(b'l', "rpush")],
        (_, Some(false)) => &[(b'l', "lpush")],
        (_, None) => &[(b'l', "linsert")],
    }
}

/// Returns the event names for a removed list element, from its position relative to the others.
fn names_of_removal(table: &RawTable, subject: Subject<'_>, place: &[u8]) -> &'static [Name] {
    let list = members(table, subject.key);
    let left = list.as_ref();
    let first = left.and_then(|left| left.range(0..1).next());
    let last = left.and_then(|left| left.range_back(0..left.len()).next());
    let is_right = match first.zip(last) {
        Some((first, _)) if place < first.name() => false,
        Some((_, last)) if place > last.name() => true,
        Some(_) => return &[(b'l', "lrem")],
        // The only element was at both ends. Assume a queue, which is popped opposite to where it
        // is pushed.
        None => subject.was_pushed_right() == Some(false),
    };
    if is_right { &[(b'l', "rpop")] } else { &[(b'l', "lpop")] }
}

/// Returns the event names for a change of a record of a stream.
fn names_in_stream(table: &RawTable, subject: Subject<'_>, event: &WatchEvent) -> &'static [Name] {
    let Some(part) = subject.stream_part() else { return &[] };
    if let WatchEvent::Insert { value, .. } | WatchEvent::Update { value, .. } = event {
        let is_new = matches!(event, WatchEvent::Insert { .. });
        return match part {
            StreamPart::Run if subject.sets_last_id(value) => &[(b't', "xsetid")],
            StreamPart::Entry(_) => &[(b't', "xadd")],
            StreamPart::Group(_) if is_new => &[(b't', "xgroup-create")],
            StreamPart::Group(_) => &[(b't', "xgroup-setid")],
            StreamPart::Consumer(_) if is_new => &[(b't', "xgroup-createconsumer")],
            _ => &[],
        };
    }
    // The delete of a whole stream is one event, and so is that of a whole group.
    let left = table.look(|at| at.stream(subject.key));
    let Some(left) = left.ok().filter(Stream::exists) else { return &[] };
    match part {
        StreamPart::Entry(id) if id <= left.max_trimmed_id() => &[(b't', "xtrim")],
        StreamPart::Entry(_) => &[(b't', "xdel")],
        StreamPart::Group(_) => &[(b't', "xgroup-destroy")],
        StreamPart::Consumer(of) if left.group(of).is_some() => &[(b't', "xgroup-delconsumer")],
        _ => &[],
    }
}

/// True if the time of the table has reached `expires`.
pub(super) fn has_passed(table: &RawTable, expires: SystemTime) -> bool {
    expires <= table.look(|at| at.now())
}

/// Returns the Redis event names for a change of a string.
pub(super) fn names(table: &RawTable, event: &WatchEvent) -> &'static [Name] {
    match event {
        // A delete carries no reason, so a record that is past its expiry counts as expired.
        WatchEvent::Delete { expires: Some(at), .. } if has_passed(table, *at) => EXPIRED,
        // Its lease has ended, or its node is down.
        WatchEvent::Hidden { .. } => EXPIRED,
        WatchEvent::Delete { .. } => DELETED,
        WatchEvent::Insert { expires: Some(_), .. } => {
            &[(b'n', "new"), (b'$', "set"), (b'g', "expire")]
        }
        WatchEvent::Insert { .. } => &[(b'n', "new"), (b'$', "set")],
        // The value before is not known, so SET with an expiry and EXPIRE look the same.
        WatchEvent::Update { expires: Some(_), .. } => &[(b'$', "set"), (b'g', "expire")],
        _ => &[(b'$', "set")],
    }
}

#[cfg(test)]
mod tests {
    use super::Classes;

    #[test]
    fn classes_are_written_as_redis_does() {
        let cases = [
            ("", ""),
            ("KEA", "AKE"),
            ("Kx", "xK"),
            ("EKdtexzhsl$g", "AKE"),
            ("KEmn", "nKEm"),
            ("lzst", "lszt"),
        ];
        for (given, written) in cases {
            let classes = Classes::parse(given.as_bytes()).unwrap();
            assert_eq!(classes.letters(), written, "{given}");
            assert_eq!(classes.any(), given.contains(['K', 'E']), "{given}");
        }
        assert_eq!(Classes::parse(b"Kq"), None);
    }
}
