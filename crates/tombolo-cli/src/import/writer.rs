//! Writing whole values, in transactions of bounded size that may be executed twice.

use std::mem::take;

use anyhow::bail;
use tombolo_redis::protocol::Command;
use tombolo_redis::rdb::Item;

use super::key::{Key, Visit};
use super::stream::Stream;
use super::target::Target;
use crate::client::{Batch, Reply};

/// Bytes of a transaction from which on it is sent.
const FULL: usize = 128 << 10;
/// Words of a transaction from which on it is sent. A command may have as many: a second one for
/// the same key would make the node copy what the first has written.
const MOST_WORDS: usize = 8192;
/// Errors of XADD and XGROUP CREATE in a transaction that is executed for the second time.
const DONE_BEFORE: [&str; 2] = ["ERR The ID specified in XADD is equal or smaller", "BUSYGROUP"];

/// Writes keys, in their order. The last ones wait for [`Writer::flush`].
pub(super) struct Writer<'a> {
    target: &'a mut Target,
    database: u64,
    batch: Batch,
    /// The key of each command in the batch.
    names: Command,
    words: usize,
}

/// The members of a collection that are not yet in the batch.
#[derive(Default)]
struct Members {
    /// The command that adds them, and the key.
    command: Command,
    /// The expiries of their fields.
    expiries: Vec<(Vec<u8>, u64)>,
    /// The number of earlier elements, if the collection is a list.
    pushed: usize,
    is_begun: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(target: &'a mut Target) -> Writer<'a> {
        Writer { target, database: 0, batch: Batch::default(), names: Command::default(), words: 0 }
    }

    /// Replaces a key by the items that `items` visits. Without any, the key is deleted.
    pub(super) fn put(
        &mut self,
        key: &Key,
        expires: Option<u64>,
        items: impl FnOnce(Visit<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let expires = expires.map(|at| at.to_string());
        let mut members = Members::default();
        let mut stream = None;
        let mut is_string = false;
        items(&mut |item| match item {
            Item::String(value) => {
                is_string = true;
                let mut words = vec![&b"SET"[..], &key.name, value];
                words.extend(expires.iter().flat_map(|at| [&b"PXAT"[..], at.as_bytes()]));
                self.send(key, &words)
            }
            Item::Stream(item) => {
                stream.get_or_insert_with(Stream::default).add(item);
                Ok(())
            }
            Item::Element(value) => self.add(key, &mut members, "RPUSH", &[value]),
            Item::Member(name) => self.add(key, &mut members, "SADD", &[name]),
            Item::Scored(name, score) => {
                self.add(key, &mut members, "ZADD", &[format!("{score:?}").as_bytes(), name])
            }
            Item::Field(name, value, expires) => {
                members.expiries.extend(expires.map(|at| (name.to_vec(), at)));
                self.add(key, &mut members, "HSET", &[name, value])
            }
        })?;
        match stream {
            _ if is_string => return Ok(()),
            Some(stream) => self.put_stream(key, &stream)?,
            None => self.send_members(key, &mut members)?,
        }
        expires.map_or(Ok(()), |at| self.send(key, &[b"PEXPIREAT", &key.name, at.as_bytes()]))
    }

    pub(super) fn delete(&mut self, key: &Key) -> anyhow::Result<()> {
        if key.is_reserved() { Ok(()) } else { self.send(key, &[b"DEL", &key.name]) }
    }

    fn put_stream(&mut self, key: &Key, stream: &Stream) -> anyhow::Result<()> {
        if let Some(dump) = stream.dump() {
            return self.send(key, &[b"RESTORE", &key.name, b"0", &dump, b"REPLACE"]);
        }
        self.send(key, &[b"DEL", &key.name])?;
        stream.write(&key.name, &mut |words| self.send(key, words))?;
        // Repeating an XCLAIM behind the XDEL of its entry would undo it.
        self.flush()?;
        stream.finish(&key.name, &mut |words| self.send(key, words))
    }

    fn add(
        &mut self,
        key: &Key,
        members: &mut Members,
        name: &str,
        words: &[&[u8]],
    ) -> anyhow::Result<()> {
        let command = &mut members.command;
        if command.size() == 0 {
            command.push(name.as_bytes());
            command.push(&key.name);
        }
        words.iter().for_each(|word| command.push(word));
        let is_full = command.size() >= FULL || command.args().len() >= MOST_WORDS;
        if is_full { self.send_members(key, members) } else { Ok(()) }
    }

    fn send_members(&mut self, key: &Key, members: &mut Members) -> anyhow::Result<()> {
        let command = take(&mut members.command);
        let words: Vec<&[u8]> = command.args().from(0).collect();
        // No transaction ends within this function, so that each begins with DEL or LTRIM.
        self.make_room(key, command.size())?;
        if !members.is_begun {
            self.push(key, &[b"DEL", &key.name]);
        } else if members.pushed > 0 && self.batch.count() == 0 {
            // This undoes an earlier execution of the same transaction.
            let last = (members.pushed - 1).to_string();
            self.push(key, &[b"LTRIM", &key.name, b"0", last.as_bytes()]);
        }
        members.is_begun = true;
        let [name, _, added @ ..] = &words[..] else { return Ok(()) };
        self.push(key, &words);
        if *name == b"RPUSH" {
            members.pushed += added.len();
        }
        for (field, at) in members.expiries.drain(..) {
            let at = at.to_string();
            self.push(key, &[b"HPEXPIREAT", &key.name, at.as_bytes(), b"FIELDS", b"1", &field]);
        }
        Ok(())
    }

    /// Sends a command on a key.
    pub(super) fn send(&mut self, key: &Key, words: &[&[u8]]) -> anyhow::Result<()> {
        self.make_room(key, words.iter().map(|word| word.len()).sum())?;
        self.push(key, words);
        Ok(())
    }

    fn make_room(&mut self, key: &Key, size: usize) -> anyhow::Result<()> {
        let is_full = self.batch.size() + size > FULL || self.words >= MOST_WORDS;
        if is_full || key.database != self.database {
            self.flush()?;
        }
        self.database = key.database;
        Ok(())
    }

    fn push(&mut self, key: &Key, words: &[&[u8]]) {
        self.batch.push(words);
        self.names.push(&key.name);
        self.words += words.len();
    }

    /// Writes all that waits.
    pub(super) fn flush(&mut self) -> anyhow::Result<()> {
        let batch = take(&mut self.batch);
        let names = take(&mut self.names);
        self.words = 0;
        let replies = match batch.count() {
            0 => return Ok(()),
            // A node copies a transaction several times, which matters for the largest values.
            1 => self.target.insist(self.database, &batch)?,
            _ => self.target.insist(self.database, &batch.into_transaction())?.split_off(1),
        };
        let results = match replies.last() {
            Some(Reply::Array(results)) if replies.len() > 1 => results,
            _ => &replies,
        };
        let errors = results.iter().enumerate().filter_map(|(at, it)| Some((at, it.error()?)));
        for (at, error) in errors {
            if !DONE_BEFORE.iter().any(|it| error.starts_with(it)) {
                // An error of EXEC itself is reported for the first key.
                let name = names.args().get(at).unwrap_or(names.args().at(0));
                bail!("Tombolo refuses {}: {error}", Key::new(self.database, name));
            }
        }
        Ok(())
    }
}
