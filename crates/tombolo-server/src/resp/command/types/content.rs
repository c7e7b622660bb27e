//! The content of a key as one value: to dump it, and to write it elsewhere.

use std::time::SystemTime;

use tombolo::raw::{CollectionType, Members, PartKey, RawRecord, Transaction};

use super::super::super::{
    failure::Failure,
    rdb::{Content, Field},
};
use super::{
    generic::shown,
    lists::{End, push},
    sorted_ranges::store,
};
use crate::time::{millis, moment};

/// Returns what a key holds, and its expiry.
pub(crate) fn read(
    at: &mut Transaction,
    key: &[u8],
) -> Result<Option<(Content, Option<SystemTime>)>, Failure> {
    let Some(found) = shown(at, key)? else {
        let value = |found: Option<RawRecord<'_>>| found.map(|it| (it.value.to_vec(), it.expires));
        let found = at.read(key, value)?;
        return Ok(found.map(|(value, expires)| (Content::String(value), expires)));
    };
    let members = found.members().unwrap_or(Members::none());
    let all = members.iter();
    let content = match members.of() {
        CollectionType::List => Content::List(all.map(|it| it.value().to_vec()).collect()),
        CollectionType::Set => Content::Set(all.map(|it| it.name().to_vec()).collect()),
        CollectionType::SortedSet => {
            Content::SortedSet(all.map(|it| (it.name().to_vec(), it.score())).collect())
        }
        CollectionType::Hash => {
            let now = at.now();
            let fields = all.filter(|field| field.is_visible(now)).map(|field| Field {
                name: field.name().to_vec(),
                value: field.value().to_vec(),
                expires: field.expires().map(millis),
            });
            Content::Hash(fields.collect())
        }
        CollectionType::Counter => return Ok(None),
    };
    // All fields of a hash may have expired individually, which leaves the content empty.
    let expires = found.expires();
    Ok(Some((content, expires)).filter(|(content, _)| !content.is_empty()))
}

/// Writes a value, replacing whatever the key holds.
pub(crate) fn write(
    at: &mut Transaction,
    key: &[u8],
    content: &Content,
    expires: Option<SystemTime>,
) -> Result<(), Failure> {
    at.delete(key)?;
    // An already expired value only deletes the old one.
    if expires.is_some_and(|when| when <= at.now()) {
        return Ok(());
    }
    match content {
        Content::String(value) => return Ok(at.put(key, value, expires)?),
        Content::List(elements) => push(at, key, End::Right, elements.iter().map(|it| &it[..]))?,
        Content::SortedSet(members) => {
            store(at, key, members.iter().map(|(name, score)| (&name[..], *score)))?;
        }
        Content::Set(members) => {
            at.begin_collection(key)?;
            for name in members {
                at.put_part(PartKey::member(CollectionType::Set, key, name), &[], None)?;
            }
        }
        Content::Hash(fields) => {
            at.begin_collection(key)?;
            for Field { name, value, expires } in fields {
                let part = PartKey::member(CollectionType::Hash, key, name);
                at.put_part(part, value, expires.map(moment))?;
            }
        }
    }
    if expires.is_some() {
        at.set_expiry(key, expires)?;
    }
    Ok(())
}
