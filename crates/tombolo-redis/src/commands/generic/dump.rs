//! DUMP and RESTORE: values in the format of Redis's data files, to move them between servers.

use std::time::SystemTime;

use tombolo_data::{End, HashMut, ListMut, SetMut, SortedSetMut, Transaction, Value};

use crate::{
    commands::deadline::{millis, moment},
    protocol::{Args, Failure, Reply, parse_i64},
    rdb::{self, Item},
    spec::{Done, Route},
};

/// Returns what DUMP replies for a key. `None` if the key is missing.
fn dump_of(at: &mut Transaction<'_>, key: &[u8]) -> Option<Vec<u8>> {
    at.whole_value(key, |value| {
        let items: Vec<Item<'_>> = match &value {
            Value::Missing => Vec::new(),
            Value::String(text) => vec![Item::String(text.bytes())],
            Value::Hash(fields) => fields
                .iter()
                .map(|it| Item::Field(it.name(), it.value(), it.expires().map(millis)))
                .collect(),
            Value::Set(members) => members.iter().map(|it| Item::Member(it.name())).collect(),
            Value::SortedSet(members) => {
                members.iter().map(|it| Item::Scored(it.name(), it.score())).collect()
            }
            Value::List(elements) => elements.iter().map(|it| Item::Element(it.value())).collect(),
        };
        rdb::encode(&items)
    })
}

pub(super) fn dump(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.bulk_or_null(dump_of(at, args.at(1)).as_deref());
    Ok(())
}

/// Without REPLACE the key must be missing, which only the leader can guarantee.
pub(super) fn restore_route(args: Args<'_>) -> Route {
    if args.has_option(4, "replace") { Route::Write } else { Route::Leader }
}

pub(super) fn restore(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let options = Options::parse(args)?;
    let key = args.at(1);
    // Check the key before decoding the payload, which may take long.
    if !options.replace && at.exists(key) {
        return Err(Failure::other("BUSYKEY Target key name already exists."));
    }
    let expires = options.expiry(args.at(2), at.now())?;
    at.delete(key)?;
    write(at, key, args.at(3))?;
    if expires.is_some() {
        at.set_expiry(key, expires)?;
    }
    reply.ok();
    Ok(())
}

/// Decodes a dump straight into the transaction, whose meter ends one with too many members.
fn write(at: &mut Transaction<'_>, key: &[u8], dump: &[u8]) -> Done {
    let now = millis(at.now());
    // The collection is opened only once, because reading it again would copy it.
    let meter = at.meter().cloned();
    let mut unopened = Some(at);
    let mut open = None;
    rdb::decode(dump, meter.as_ref(), |item| {
        if let Some(at) = unopened.take() {
            open = Some(match item {
                Item::String(value) => return Ok(at.put(key, value, None)?),
                Item::Field(..) => Open::Hash(at.hash_mut(key)?),
                Item::Member(_) => Open::Set(at.set_mut(key)?),
                Item::Scored(..) => Open::SortedSet(at.sorted_set_mut(key)?),
                Item::Element(_) => Open::List(at.list_mut(key)?),
            });
        }
        match (open.as_mut(), item) {
            (_, Item::Field(_, _, Some(expires))) if expires <= now => {}
            (Some(Open::Hash(hash)), Item::Field(name, value, expires)) => {
                _ = hash.insert(name, value, expires.map(moment))?
            }
            (Some(Open::Set(set)), Item::Member(name)) => _ = set.insert(name)?,
            (Some(Open::SortedSet(set)), Item::Scored(name, score)) => {
                _ = set.insert(name, score)?
            }
            (Some(Open::List(list)), Item::Element(value)) => {
                _ = list.push(End::Right, [value].into_iter())?
            }
            _ => unreachable!("all items of a dump are of one kind"),
        }
        Ok(())
    })
}

/// The collection that RESTORE writes.
enum Open<'t, 'a> {
    Hash(HashMut<'t, 'a>),
    Set(SetMut<'t, 'a>),
    SortedSet(SortedSetMut<'t, 'a>),
    List(ListMut<'t, 'a>),
}

#[derive(Default)]
struct Options {
    replace: bool,
    /// True if the TTL argument is an absolute time (ABSTTL) and not a duration.
    is_moment: bool,
}

impl Options {
    /// The time at which the value expires, if it does.
    fn expiry(&self, ttl: &[u8], now: SystemTime) -> Result<Option<SystemTime>, Failure> {
        let ttl = parse_i64(ttl).ok_or(Failure::NotInteger)?;
        let ttl = u64::try_from(ttl)
            .map_err(|_| Failure::other("ERR Invalid TTL value, must be >= 0"))?;
        let expires = if self.is_moment { ttl } else { millis(now).saturating_add(ttl) };
        Ok((ttl > 0).then(|| moment(expires)))
    }

    fn parse(args: Args<'_>) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut words = args.from(4);
        while let Some(word) = words.next() {
            let mut number = |name: &str, range: std::ops::RangeInclusive<i64>, limits: &str| {
                let number = words.next().ok_or(Failure::Syntax)?;
                let number = parse_i64(number).ok_or(Failure::NotInteger)?;
                let refusal = format!("ERR Invalid {name} value, must be {limits}");
                range.contains(&number).then_some(()).ok_or(Failure::Other(refusal))
            };
            match word.to_ascii_lowercase().as_slice() {
                b"replace" => options.replace = true,
                b"absttl" => options.is_moment = true,
                // IDLETIME and FREQ are validated but ignored: a restored key always counts as just
                // used.
                b"idletime" => number("IDLETIME", 0..=i64::MAX, ">= 0")?,
                b"freq" => number("FREQ", 0..=255, ">= 0 and <= 255")?,
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}
