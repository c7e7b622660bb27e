//! The model's implementation of the stream commands that simulated clients send.
//!
//! It behaves as a single Redis does, except where `Leeway` allows a node a choice.

use super::content::{Group, Stream, StreamEvent, StreamId, Streams, ids_read};
use crate::reference::reply::Reply;
use std::collections::BTreeMap;

/// A reply, or the first word of an error.
type CommandResult = Result<Reply, &'static str>;

/// The ways in which a node may differ from one Redis.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leeway {
    /// A generated id may have a higher sequence number than in Redis, to avoid the ids of another
    /// leader.
    pub(crate) in_ids: bool,
    /// The sequence number of a generated id ends in a tag of its writer, as in every proposal.
    pub(crate) is_tagged: bool,
    /// A group may deliver any entries, in ascending order. The history checks that it skips none
    /// in the end.
    pub(crate) in_deliveries: bool,
    /// A claim may keep pending entries that the stream lacks: another site may have them.
    pub(crate) in_claims: bool,
    /// A new group keeps the pending entries under its name: another site may have their group.
    pub(crate) in_groups: bool,
    /// The node is catching up, and so keeps pending entries that the stream lacks.
    pub(crate) is_catching_up: bool,
}

/// A command on one stream.
struct StreamCommand<'a> {
    stream: Stream,
    orphans: BTreeMap<String, Group>,
    events: Vec<StreamEvent>,
    now: u64,
    leeway: Leeway,
    /// The node's reply, from which the model takes the choices that the node was free to make.
    found: &'a Reply,
}

impl Streams {
    /// Executes a command at `now`, to which a node has replied `found`.
    pub(crate) fn run(
        &mut self,
        now: u64,
        command: &[String],
        leeway: Leeway,
        found: &Reply,
    ) -> Reply {
        let args: Vec<&str> = command.iter().map(String::as_str).collect();
        let key = match args[0] {
            "XGROUP" => args[2],
            "XREADGROUP" => args[args.len() - 2],
            _ => args[1],
        };
        let creates = args[0] == "XADD" || args.contains(&"MKSTREAM");
        let outcome = match self.keys.get(key).cloned().or(creates.then(Stream::default)) {
            None => on_missing(&args),
            Some(stream) if !args[0].starts_with('X') => Ok(self.on_key(now, stream, &args)),
            Some(stream) => {
                let orphans = self.orphans.get(key).cloned().unwrap_or_default();
                let events = vec![StreamEvent::Other];
                let mut step = StreamCommand { stream, orphans, events, now, leeway, found };
                step.run(&args).inspect(|_| {
                    self.keys.insert(key.to_string(), step.stream);
                    self.orphans.insert(key.to_string(), step.orphans);
                    step.events.into_iter().for_each(|event| self.note(key, event));
                })
            }
        };
        outcome.unwrap_or_else(|word| Reply::Error(word.to_string()))
    }

    fn note(&mut self, key: &str, event: StreamEvent) {
        self.events.push((key.to_string(), event));
    }

    fn delete(&mut self, key: &str) {
        let Some(stream) = self.keys.remove(key) else { return };
        self.orphans.remove(key);
        self.note(key, StreamEvent::Delete);
        stream.entries.keys().for_each(|id| self.note(key, StreamEvent::Remove(*id)));
        for (name, group) in &stream.groups {
            group.waive_pending(name).for_each(|event| self.note(key, event));
        }
    }

    fn on_key(&mut self, now: u64, stream: Stream, args: &[&str]) -> Reply {
        let key = args[1];
        match *args {
            ["DEL", _] => self.delete(key),
            ["PEXPIREAT", _, at] if number(at) as u64 <= now => self.delete(key),
            ["PERSIST", _] if stream.expires.is_none() => return Reply::Integer(0),
            ["PERSIST" | "PEXPIREAT", ..] => {
                let expires = args.get(2).map(|at| number(at) as u64);
                self.note(key, expires.map_or(StreamEvent::Other, StreamEvent::Expire));
                self.keys.insert(key.to_string(), Stream { expires, ..stream });
            }
            ["RENAME", _, to] | ["COPY", _, to, "REPLACE"] => {
                self.delete(to);
                self.note(to, StreamEvent::Copy(key.to_string(), stream.entries.clone()));
                stream
                    .groups
                    .keys()
                    .for_each(|name| self.note(to, StreamEvent::Define(name.clone())));
                stream.expires.into_iter().for_each(|at| self.note(to, StreamEvent::Expire(at)));
                self.keys.insert(to.to_string(), stream);
                let orphans = self.orphans.get(key).cloned().unwrap_or_default();
                self.orphans.insert(to.to_string(), orphans);
                if args[0] == "RENAME" {
                    self.delete(key);
                    return Reply::text("OK");
                }
            }
            _ => unknown(args),
        }
        Reply::Integer(1)
    }
}

fn on_missing(args: &[&str]) -> CommandResult {
    match args[0] {
        "RENAME" | "XSETID" | "XGROUP" => Err("ERR"),
        "XREADGROUP" | "XCLAIM" | "XAUTOCLAIM" => Err("NOGROUP"),
        _ => Ok(Reply::Integer(0)),
    }
}

impl Group {
    fn pending_of(&self, consumer: &str) -> Vec<StreamId> {
        self.pending.iter().filter(|(_, (owner, _))| owner == consumer).map(|(id, _)| *id).collect()
    }

    fn waive_pending(&self, name: &str) -> impl Iterator<Item = StreamEvent> {
        self.pending.keys().map(move |id| StreamEvent::Waive(name.to_string(), *id..=*id))
    }
}

impl StreamCommand<'_> {
    fn run(&mut self, args: &[&str]) -> CommandResult {
        Ok(match *args {
            ["XADD", _, id, "v", value] => self.add(id, value)?,
            ["XADD", _, "MAXLEN", limit, id, "v", value] => {
                let reply = self.add(id, value)?;
                self.keep_last(number(limit));
                reply
            }
            ["XTRIM", _, "MAXLEN", limit] => self.keep_last(number(limit)),
            ["XTRIM", _, "MINID", least] => {
                self.keep_last(self.stream.entries.range(id(least)..).count())
            }
            ["XDEL", _, which] => {
                let was_there = self.remove(id(which));
                if was_there {
                    self.stream.max_deleted = self.stream.max_deleted.max(id(which));
                }
                Reply::count(was_there)
            }
            ["XSETID", _, last] => self.set_last(id(last), None)?,
            ["XSETID", _, last, "ENTRIESADDED", added] => {
                self.set_last(id(last), Some(number(added)))?
            }
            ["XGROUP", "CREATE", _, name, ..] if self.stream.groups.contains_key(name) => {
                return Err("BUSYGROUP");
            }
            ["XGROUP", "CREATE", _, name, after, ..] => self.create(name, after),
            ["XGROUP", "SETID", _, name, after] => {
                self.group(name)?;
                self.define(name, after)
            }
            ["XGROUP", "DESTROY", _, name] => {
                let group = self.stream.groups.remove(name);
                self.events.extend(group.iter().flat_map(|group| group.waive_pending(name)));
                self.events.extend(group.iter().map(|_| StreamEvent::Destroy(name.to_string())));
                Reply::count(group.is_some())
            }
            ["XGROUP", "DELCONSUMER", _, name, consumer] => {
                let ids = self.group(name)?.pending_of(consumer);
                Reply::count(ids.into_iter().filter(|id| self.acknowledge(name, *id)).count())
            }
            ["XACK", _, name, ref ids @ ..] => {
                Reply::count(ids.iter().filter(|which| self.acknowledge(name, id(which))).count())
            }
            ["XREADGROUP", "GROUP", name, consumer, "COUNT", count, .., key, from] => {
                let ids = match from {
                    ">" => self.deliver(name, consumer, number(count), args[6] == "NOACK")?,
                    _ => self.deliver_again(name, consumer, number(count))?,
                };
                if ids.is_empty() && from == ">" {
                    return Ok(Reply::Nil);
                }
                Reply::Array(vec![Reply::Array(vec![Reply::text(key), self.entries(&ids)])])
            }
            ["XCLAIM", _, name, consumer, "0", which] => {
                let (claimed, _) = self.claim(name, consumer, [id(which)])?;
                self.entries(&claimed)
            }
            ["XAUTOCLAIM", _, name, consumer, "0", "0", "COUNT", "1000"] => {
                let all: Vec<StreamId> = self.group(name)?.pending.keys().copied().collect();
                let (claimed, missing) = self.claim(name, consumer, all)?;
                let missing = Reply::Array(missing.into_iter().map(StreamId::reply).collect());
                Reply::Array(vec![StreamId::MIN.reply(), self.entries(&claimed), missing])
            }
            _ => unknown(args),
        })
    }

    fn create(&mut self, name: &str, after: &str) -> Reply {
        self.events.push(StreamEvent::Create(name.to_string()));
        let keeps = self.leeway.is_catching_up || self.leeway.in_groups;
        let kept = self.orphans.remove(name).filter(|_| keeps);
        self.stream.groups.insert(name.to_string(), kept.unwrap_or_default());
        self.define(name, after)
    }

    fn entries(&self, ids: &[StreamId]) -> Reply {
        Reply::Array(ids.iter().map(|id| self.stream.entry(*id)).collect())
    }

    fn group(&mut self, name: &str) -> Result<&mut Group, &'static str> {
        self.stream.groups.get_mut(name).ok_or("NOGROUP")
    }

    fn add(&mut self, wanted: &str, value: &str) -> CommandResult {
        let last = self.stream.last;
        let ms = match wanted {
            "*" => Some(self.now.max(last.0)),
            _ => wanted.strip_suffix("-*").map(|ms| number(ms) as u64),
        };
        let least = ms.map(|ms| StreamId(ms, if ms == last.0 { last.1 + 1 } else { 0 }));
        let found = if let Reply::Text(text) = self.found { StreamId::parse(text) } else { None };
        let id = match (least, found) {
            (Some(least), Some(found)) if self.leeway.is_tagged => {
                let tag = found.1 as u32 | 1 << 31;
                StreamId(least.0, least.1 + u64::from(tag.wrapping_sub(least.1 as u32)))
            }
            (Some(least), Some(found)) if self.leeway.in_ids => {
                StreamId(least.0, least.1.max(found.1))
            }
            (Some(least), _) => least,
            (None, _) => id(wanted),
        };
        if id <= last {
            return Err("ERR");
        }
        self.stream.entries.insert(id, value.to_string());
        self.stream.last = id;
        self.stream.added += 1;
        self.events.push(StreamEvent::Add(id, value.to_string(), ms.is_some()));
        // After `XSETID` has lowered the last id, a new entry may lie behind a group's position.
        // Redis does not deliver such an entry.
        for (name, group) in self.stream.groups.iter().filter(|_| !self.leeway.is_catching_up) {
            self.events.extend(
                (id <= group.last).then(|| StreamEvent::Waive(name.clone(), id..=group.last)),
            );
        }
        Ok(id.reply())
    }

    fn remove(&mut self, id: StreamId) -> bool {
        let was_there = self.stream.entries.remove(&id).is_some();
        self.events.extend(was_there.then_some(StreamEvent::Remove(id)));
        was_there
    }

    fn keep_last(&mut self, limit: usize) -> Reply {
        let first: Vec<StreamId> = self.stream.entries.keys().rev().skip(limit).copied().collect();
        Reply::count(first.into_iter().filter(|id| self.remove(*id)).count())
    }

    fn set_last(&mut self, last: StreamId, added: Option<usize>) -> CommandResult {
        let stream = &mut self.stream;
        let is_too_low = last < stream.max_deleted || stream.after(last).next().is_some();
        if is_too_low || added.is_some_and(|added| added < stream.entries.len()) {
            return Err("ERR");
        }
        stream.last = last;
        stream.added = added.unwrap_or(stream.added);
        self.events.extend(added.map(|_| StreamEvent::Recount));
        Ok(Reply::text("OK"))
    }

    /// Creates a group, or moves it.
    fn define(&mut self, name: &str, after: &str) -> Reply {
        let after = if after == "$" { self.stream.last } else { id(after) };
        self.stream.groups.entry(name.to_string()).or_default().last = after;
        self.events.push(StreamEvent::Define(name.to_string()));
        // Moving a group skips only the entries that the client could see. Entries of another side
        // are skipped too only if the client names an id beyond the stream's last id.
        if after > self.stream.last {
            self.events.push(StreamEvent::Waive(name.to_string(), StreamId::MIN..=after));
        }
        let seen = self.stream.entries.range(..=after);
        self.events.extend(seen.map(|(id, _)| StreamEvent::Waive(name.to_string(), *id..=*id)));
        Reply::text("OK")
    }

    fn acknowledge(&mut self, name: &str, id: StreamId) -> bool {
        let was_pending = self.group(name).is_ok_and(|group| group.pending.remove(&id).is_some());
        self.events.extend(was_pending.then(|| StreamEvent::Waive(name.to_string(), id..=id)));
        was_pending
    }

    fn deliver(
        &mut self,
        name: &str,
        consumer: &str,
        count: usize,
        is_final: bool,
    ) -> Result<Vec<StreamId>, &'static str> {
        let last = self.group(name)?.last;
        let chosen = ids_read(self.found);
        let ids: Vec<StreamId> = match self.leeway.in_deliveries {
            true => self
                .stream
                .after(StreamId::MIN)
                .filter(|id| chosen.contains(id))
                .take(count)
                .collect(),
            false => self.stream.after(last).take(count).collect(),
        };
        for id in &ids {
            let group = self.group(name)?;
            group.last = group.last.max(*id);
            if is_final {
                self.events.push(StreamEvent::Waive(name.to_string(), *id..=*id));
            } else {
                group.pending.insert(*id, (consumer.to_string(), 1));
                self.events.push(StreamEvent::Deliver(name.to_string(), *id));
            }
        }
        Ok(ids)
    }

    fn deliver_again(
        &mut self,
        name: &str,
        consumer: &str,
        count: usize,
    ) -> Result<Vec<StreamId>, &'static str> {
        let mut ids = self.group(name)?.pending_of(consumer);
        ids.truncate(count);
        for id in &ids {
            let deliveries = usize::from(self.stream.entries.contains_key(id));
            self.group(name)?.pending.entry(*id).and_modify(|pending| pending.1 += deliveries);
        }
        Ok(ids)
    }

    /// Returns the claimed entries, and those that are no longer pending because they are missing.
    fn claim(
        &mut self,
        name: &str,
        consumer: &str,
        ids: impl IntoIterator<Item = StreamId>,
    ) -> Result<(Vec<StreamId>, Vec<StreamId>), &'static str> {
        let group = self.stream.groups.get_mut(name).ok_or("NOGROUP")?;
        let pending = ids.into_iter().filter(|id| group.pending.contains_key(id));
        let (claimed, mut missing): (Vec<StreamId>, Vec<StreamId>) =
            pending.partition(|id| self.stream.entries.contains_key(id));
        let named = if let Reply::Array(parts) = self.found { parts.get(2) } else { None };
        let is_named =
            |id: StreamId| matches!(named, Some(Reply::Array(ids)) if ids.contains(&id.reply()));
        missing
            .retain(|id| !self.leeway.is_catching_up && (!self.leeway.in_claims || is_named(*id)));
        group.pending.retain(|id, _| !missing.contains(id));
        for (_, pending) in group.pending.iter_mut().filter(|(id, _)| claimed.contains(id)) {
            *pending = (consumer.to_string(), pending.1 + 1);
        }
        Ok((claimed, missing))
    }
}

fn id(word: &str) -> StreamId {
    StreamId::parse(word).expect("an id")
}

fn number(word: &str) -> usize {
    word.parse().expect("a number")
}

fn unknown(args: &[&str]) -> ! {
    panic!("the model lacks the command {args:?}")
}
