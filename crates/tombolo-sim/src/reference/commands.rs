//! The model's implementation of the Redis commands that simulated clients send.
//!
//! It is as simple as possible: each command edits a `Content` in place, and leaves a list of
//! `KeyEffect`s for the history.

use super::content::{Content, Element, KeyContent, Type};
use super::reply::Reply;

/// A reply, or the first word of an error.
type CommandResult = Result<Reply, &'static str>;

impl Content {
    /// Executes a command at `now`. The content must be that of [`Content::at`] for this time.
    pub(crate) fn run(&mut self, now: u64, command: &[String]) -> Reply {
        let args: Vec<&str> = command.iter().map(String::as_str).collect();
        let outcome = match args[0] {
            "SET" | "GET" | "GETDEL" | "APPEND" | "MSET" | "INCRBY" => self.on_string(now, &args),
            "SADD" | "SREM" | "SMOVE" | "SISMEMBER" | "SUNIONSTORE" => self.on_set(&args),
            name if name.starts_with('H') => self.on_hash(now, &args),
            name if name.starts_with('Z') => self.on_sorted_set(&args),
            name if name.starts_with('L') || name.starts_with("RP") => self.on_list(&args),
            _ => self.on_key(now, &args),
        };
        outcome.unwrap_or_else(|word| Reply::Error(word.to_string()))
    }

    /// Returns the elements of a key, none if the key does not exist.
    fn elements(&self, key: &str, key_type: Type) -> Result<Vec<Element>, &'static str> {
        match self.keys.get(key) {
            Some(item) if item.key_type != key_type => Err("WRONGTYPE"),
            item => Ok(item.map(|item| item.elements.clone()).unwrap_or_default()),
        }
    }

    /// Returns an element with its position.
    fn find(
        &self,
        key: &str,
        key_type: Type,
        name: &str,
    ) -> Result<Option<(usize, Element)>, &'static str> {
        Ok(self.elements(key, key_type)?.into_iter().enumerate().find(|(_, one)| one.name == name))
    }

    fn value(&self, key: &str, key_type: Type, name: &str) -> CommandResult {
        Ok(self
            .find(key, key_type, name)?
            .map_or(Reply::Nil, |(_, element)| Reply::Text(element.value)))
    }

    fn expires(&self, key: &str) -> Option<u64> {
        self.keys.get(key).and_then(|item| item.expires)
    }

    fn set(&mut self, key: &str, value: &str, expires: Option<u64>) {
        let elements = vec![Element::new("", value)];
        self.replace(key, KeyContent { key_type: Type::String, elements, expires });
    }

    /// Writes elements. Returns the number of new ones.
    fn put_all(
        &mut self,
        key: &str,
        key_type: Type,
        elements: impl Iterator<Item = Element>,
    ) -> CommandResult {
        self.elements(key, key_type)?;
        Ok(Reply::count(
            elements.filter(|element| self.put(key, key_type, element.clone())).count(),
        ))
    }

    /// Removes the first element with each name. Returns the number of removed ones.
    fn remove_all(&mut self, key: &str, key_type: Type, names: &[&str]) -> CommandResult {
        let mut removed = 0usize;
        for name in names {
            if let Some((at, _)) = self.find(key, key_type, name)? {
                self.remove(key, at);
                removed += 1;
            }
        }
        Ok(Reply::count(removed))
    }

    fn increase(
        &mut self,
        key: &str,
        key_type: Type,
        name: &str,
        by: &str,
    ) -> Result<i64, &'static str> {
        let old =
            self.find(key, key_type, name)?.map_or(Element::new(name, "0"), |(_, element)| element);
        let amount = number(by) as i64;
        let sum = old.value.parse::<i64>().map_err(|_| "ERR")? + amount;
        self.add(key, key_type, Element { value: sum.to_string(), ..old }, amount);
        Ok(sum)
    }

    fn on_key(&mut self, now: u64, args: &[&str]) -> CommandResult {
        let item = args.get(1).and_then(|key| self.keys.get(*key)).cloned();
        Ok(match (args, item) {
            (["DEL", keys @ ..], _) => {
                Reply::count(keys.iter().filter(|key| self.delete(key)).count())
            }
            (["DBSIZE"], _) => Reply::count(self.keys.len()),
            (["FLUSHDB"], _) => {
                for key in self.keys.clone().keys() {
                    self.delete(key);
                }
                Reply::text("OK")
            }
            (["EXISTS", _], item) => Reply::count(item.is_some()),
            (["RENAME", _, _], None) => return Err("ERR"),
            (["RENAME", from, to], Some(item)) => {
                if from != to {
                    self.delete(from);
                    self.replace(to, item);
                }
                Reply::text("OK")
            }
            (["COPY", from, to, ..], _) if from == to => return Err("ERR"),
            (["COPY", _, to], _) if self.keys.contains_key(*to) => Reply::Integer(0),
            (["COPY", _, to, ..], Some(item)) => {
                self.replace(to, item);
                Reply::Integer(1)
            }
            (["PEXPIREAT", key, at], Some(_)) if number(at) <= now => {
                Reply::count(self.delete(key))
            }
            (["PEXPIREAT", key, at], Some(_)) => {
                self.expire(key, Some(number(at)));
                Reply::Integer(1)
            }
            (["PERSIST", key], Some(KeyContent { expires: Some(_), .. })) => {
                self.expire(key, None);
                Reply::Integer(1)
            }
            (["COPY" | "PEXPIREAT" | "PERSIST", ..], _) => Reply::Integer(0),
            _ => unknown(args),
        })
    }

    fn on_string(&mut self, now: u64, args: &[&str]) -> CommandResult {
        let key = args[1];
        let exists = self.keys.contains_key(key);
        match args {
            ["SET", _, _, "NX"] if exists => return Ok(Reply::Nil),
            ["SET", _, _, "XX"] if !exists => return Ok(Reply::Nil),
            ["SET", _, value] | ["SET", _, value, "NX" | "XX"] => self.set(key, value, None),
            ["SET", _, value, "KEEPTTL"] => self.set(key, value, self.expires(key)),
            ["SET", _, value, "PXAT", at] => {
                self.set(key, value, Some(number(at)));
                // The value is written even if it has expired: a node with a slow clock shows it.
                self.keys.retain(|_, item| item.expires.is_none_or(|at| now < at));
            }
            ["MSET", pairs @ ..] => pairs.chunks(2).for_each(|to| self.set(to[0], to[1], None)),
            ["GET", _] => return self.value(key, Type::String, ""),
            ["GETDEL", _] => {
                let value = self.value(key, Type::String, "")?;
                self.delete(key);
                return Ok(value);
            }
            ["APPEND", _, more] => {
                let old = self.elements(key, Type::String)?.pop().map(|old| old.value);
                let value = old.unwrap_or_default() + more;
                self.set(key, &value, self.expires(key));
                return Ok(Reply::count(value.len()));
            }
            ["INCRBY", _, by] => {
                return self.increase(key, Type::String, "", by).map(Reply::Integer);
            }
            _ => unknown(args),
        }
        Ok(Reply::text("OK"))
    }

    fn on_hash(&mut self, now: u64, args: &[&str]) -> CommandResult {
        let key = args[1];
        let key_type = Type::Hash;
        match args {
            ["HSETNX", _, field, _] if self.find(key, key_type, field)?.is_some() => {
                Ok(Reply::Integer(0))
            }
            ["HSET" | "HSETNX", _, pairs @ ..] => self.put_all(
                key,
                key_type,
                pairs.chunks(2).map(|pair| Element::new(pair[0], pair[1])),
            ),
            ["HGET", _, field] => self.value(key, key_type, field),
            ["HLEN", _] => Ok(Reply::count(self.elements(key, key_type)?.len())),
            ["HDEL", _, fields @ ..] => self.remove_all(key, key_type, fields),
            ["HINCRBY", _, field, by] => {
                self.increase(key, key_type, field, by).map(Reply::Integer)
            }
            ["HPEXPIREAT", _, at, "FIELDS", "1", field] => {
                self.on_expiry_of_field(now, key, field, Some(number(at)))
            }
            ["HPERSIST", _, "FIELDS", "1", field] => self.on_expiry_of_field(now, key, field, None),
            _ => unknown(args),
        }
    }

    fn on_expiry_of_field(
        &mut self,
        now: u64,
        key: &str,
        name: &str,
        to: Option<u64>,
    ) -> CommandResult {
        let code = match self.find(key, Type::Hash, name)? {
            None => -2,
            Some((_, field)) if field.expires.is_none() && to.is_none() => -1,
            Some((at, _)) if to.is_some_and(|to| to <= now) => {
                self.remove(key, at);
                2
            }
            Some((at, _)) => {
                self.expire_field(key, at, to);
                1
            }
        };
        Ok(Reply::Array(vec![Reply::Integer(code)]))
    }

    fn on_set(&mut self, args: &[&str]) -> CommandResult {
        let key = args[1];
        let key_type = Type::Set;
        match args {
            ["SADD", _, names @ ..] => {
                self.put_all(key, key_type, names.iter().map(|name| Element::new(name, "")))
            }
            ["SREM", _, names @ ..] => self.remove_all(key, key_type, names),
            ["SISMEMBER", _, name] => Ok(Reply::count(self.find(key, key_type, name)?.is_some())),
            ["SMOVE", ..] if !self.keys.contains_key(key) => Ok(Reply::Integer(0)),
            ["SMOVE", _, to, name] => {
                self.elements(to, key_type)?;
                let found = self.find(key, key_type, name)?;
                if let Some((at, element)) = found.clone().filter(|_| key != *to) {
                    self.remove(key, at);
                    self.put(to, key_type, element);
                }
                Ok(Reply::count(found.is_some()))
            }
            ["SUNIONSTORE", _, one, two] => {
                let elements =
                    [self.elements(one, key_type)?, self.elements(two, key_type)?].concat();
                self.delete(key);
                self.put_all(key, key_type, elements.into_iter())
            }
            _ => unknown(args),
        }
    }

    fn on_sorted_set(&mut self, args: &[&str]) -> CommandResult {
        let key = args[1];
        let key_type = Type::SortedSet;
        match args {
            ["ZADD", _, pairs @ ..] => self.put_all(
                key,
                key_type,
                pairs.chunks(2).map(|pair| Element::new(pair[1], pair[0])),
            ),
            ["ZINCRBY", _, by, name] => {
                self.increase(key, key_type, name, by).map(|score| Reply::Text(score.to_string()))
            }
            ["ZREM", _, names @ ..] => self.remove_all(key, key_type, names),
            ["ZSCORE", _, name] => self.value(key, key_type, name),
            ["ZRANK", _, name] => {
                Ok(self.find(key, key_type, name)?.map_or(Reply::Nil, |(at, _)| Reply::count(at)))
            }
            ["ZPOPMIN", _] if self.elements(key, key_type)?.is_empty() => {
                Ok(Reply::Array(Vec::new()))
            }
            ["ZPOPMIN", _] => {
                let Element { name, value, .. } = self.remove(key, 0);
                Ok(Reply::Array(vec![Reply::Text(name), Reply::Text(value)]))
            }
            _ => unknown(args),
        }
    }

    fn on_list(&mut self, args: &[&str]) -> CommandResult {
        let key = args[1];
        let list = self.elements(key, Type::List)?;
        Ok(match args {
            [name @ ("LPUSH" | "RPUSH"), _, elements @ ..] => {
                for (pushed, element) in elements.iter().enumerate() {
                    let at = if *name == "LPUSH" { 0 } else { list.len() + pushed };
                    self.insert(key, at, element);
                }
                Reply::count(list.len() + elements.len())
            }
            ["LPOP" | "RPOP" | "LMOVE", ..] if list.is_empty() => Reply::Nil,
            ["LPOP", _] => Reply::Text(self.remove(key, 0).name),
            ["RPOP", _] => Reply::Text(self.remove(key, list.len() - 1).name),
            ["LMOVE", _, to, ..] if key == *to && list.len() == 1 => Reply::text(&list[0].name),
            ["LMOVE", _, to, "LEFT", "RIGHT"] => {
                let end = self.elements(to, Type::List)?.len();
                self.insert(to, end, &list[0].name);
                Reply::Text(self.remove(key, 0).name)
            }
            ["LINSERT", ..] if list.is_empty() => Reply::Integer(0),
            ["LINSERT", _, side, pivot, element] => match self.find(key, Type::List, pivot)? {
                Some((at, _)) => {
                    Reply::count(self.insert(key, at + usize::from(*side == "AFTER"), element))
                }
                None => Reply::Integer(-1),
            },
            ["LREM", _, "1", element] => self.remove_all(key, Type::List, &[element])?,
            ["LTRIM", _, "1", "-2"] => {
                for at in (0..list.len()).rev().filter(|at| *at == 0 || *at == list.len() - 1) {
                    self.remove(key, at);
                }
                Reply::text("OK")
            }
            ["LINDEX", _, at] => {
                list.get(number(at) as usize).map_or(Reply::Nil, |one| Reply::text(&one.name))
            }
            _ => unknown(args),
        })
    }
}

fn number(word: &str) -> u64 {
    word.parse().expect("a number")
}

fn unknown(args: &[&str]) -> ! {
    panic!("the model lacks the command {args:?}")
}
