//! Generates the Redis commands of the simulated clients.
//!
//! Every value is written only once, and increments are different powers of two. So the value that
//! a node shows tells which writes it consists of. For example, a counter with the value 10 has
//! received the increments 2 and 8, and lacks the increment 4.

use crate::reference::{Command, Type};
use crate::rng::Rng;

/// Number of different amounts of increments. Numbers that clients set are multiples of the next
/// power of two.
const INCREMENT_BITS: u64 = 30;

/// Length of a long value. Three of them are more than a small collection may have.
const LONG_VALUE_BYTES: usize = 700;

/// Number of elements that a large write adds.
const LARGE_WRITE_ELEMENTS: usize = 24;

/// The source of a schedule's commands.
#[derive(Debug, Default)]
pub(crate) struct Workload {
    /// Each key with the type that most of its commands have.
    keys: Vec<(String, Type)>,
    /// Probability, in percent, that a command ignores the usual type of its key. This causes
    /// `WRONGTYPE` errors and type conflicts.
    wrong_type_percent: usize,
    has_expiry: bool,
    /// True if some values are long, and some writes have many elements.
    has_bulk: bool,
    /// Probability, in percent, that a command is an increment, beside the usual share of those.
    counting: usize,
    values: u64,
    increments: u64,
    pushed: Vec<String>,
}

impl Workload {
    /// Draws the keys of a schedule. They have few types, so that commands on two keys often fit.
    pub(crate) fn new(rng: &mut Rng, keys: usize, has_expiry: bool) -> Workload {
        let types = [(); 3].map(|()| Type::ALL[rng.below(Type::ALL.len())]);
        Workload {
            keys: (0..keys).map(|at| (format!("k{at}"), types[rng.below(3)])).collect(),
            wrong_type_percent: [0, 5, 30][rng.below(3)],
            has_expiry,
            has_bulk: rng.chance(20),
            counting: [0, 0, 0, 50, 95][rng.below(5)],
            ..Workload::default()
        }
    }

    /// Returns all keys that commands name.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|(key, _)| key.as_str())
    }

    /// Tests if many commands are increments.
    pub(crate) fn counts(&self) -> bool {
        self.counting > 0
    }

    /// Draws any key.
    pub(crate) fn any_key(&self, rng: &mut Rng) -> String {
        self.keys[rng.below(self.keys.len())].0.clone()
    }

    /// Returns the key that a stored record belongs to, by searching the record's encoded key for
    /// the name of a key.
    pub(crate) fn key_in(&self, record: &[u8]) -> String {
        let key = |bytes: &[u8]| self.keys().find(|key| key.as_bytes() == bytes);
        record.windows(2).find_map(key).expect("a record of one of the keys").to_string()
    }

    /// Draws a command of a client whose time is `now`. `is_validated` is true for a transaction
    /// that runs without the lock. It gets no command such as `DBSIZE`, because no commit validates
    /// the list of all keys.
    pub(crate) fn command(&mut self, rng: &mut Rng, now: u64, is_validated: bool) -> Command {
        let (key, mut key_type) = self.keys[rng.below(self.keys.len())].clone();
        let alike: Vec<usize> =
            (0..self.keys.len()).filter(|at| self.keys[*at].1 == key_type).collect();
        let mut other = self.keys[alike[rng.below(alike.len())]].0.clone();
        if rng.chance(self.wrong_type_percent) {
            key_type = Type::ALL[rng.below(Type::ALL.len())];
            other = self.any_key(rng);
        }
        // One deadline in four is never reached, so that merges of expiries can be seen.
        let deadline = now + if rng.chance(25) { 100_000 } else { 0 } + rng.below(120) as u64;
        let counts = rng.chance(self.counting);
        let line = match (rng.below(100), key_type) {
            (_, Type::String) if counts => format!("INCRBY {key} {}", self.amount()),
            (_, Type::Hash) if counts => format!("HINCRBY {key} a {}", self.amount()),
            (_, Type::SortedSet) if counts => format!("ZINCRBY {key} {} a", self.amount()),
            (0..12, _) if self.has_expiry => format!("PEXPIREAT {key} {deadline}"),
            (12..15, _) if self.has_expiry => format!("PERSIST {key}"),
            // As in Redis, a key that has expired counts until it is removed.
            (15, _) if !is_validated && !self.has_expiry => "DBSIZE".to_string(),
            (16, _) if !is_validated && rng.chance(30) => "FLUSHDB".to_string(),
            (15..27, _) => on_key(rng, &key, &other),
            (27..40, Type::String) if self.has_expiry => {
                format!("SET {key} {} PXAT {deadline}", self.value(rng))
            }
            (27..37, Type::Hash) if self.has_expiry => {
                format!("HPEXPIREAT {key} {deadline} FIELDS 1 {}", name(rng))
            }
            (_, Type::String) => self.on_string(rng, &key, &other),
            (_, Type::Hash) => self.on_hash(rng, &key),
            (_, Type::SortedSet) => self.on_sorted_set(rng, &key),
            (_, Type::Set) => self.on_set(rng, &key, &other),
            (_, Type::List) => self.on_list(rng, &key, &other),
        };
        line.split(' ').map(str::to_string).collect()
    }

    fn on_string(&mut self, rng: &mut Rng, key: &str, other: &str) -> String {
        match rng.below(20) {
            0..9 => format!("INCRBY {key} {}", self.amount()),
            9..15 => {
                let option = ["", "", "", " NX", " XX", " KEEPTTL"][rng.below(6)];
                format!("SET {key} {}{option}", self.value(rng))
            }
            15 => format!("MSET {key} {} {other} {}", self.value(rng), self.value(rng)),
            16 => format!("APPEND {key} {}", self.text(rng)),
            17 => format!("GETDEL {key}"),
            _ => format!("GET {key}"),
        }
    }

    fn on_hash(&mut self, rng: &mut Rng, key: &str) -> String {
        let field = name(rng);
        match rng.below(20) {
            0..7 => {
                let pairs = self.names(rng).into_iter();
                let pairs = pairs.map(|field| format!(" {field} {}", self.value(rng)));
                format!("HSET {key}{}", pairs.collect::<String>())
            }
            7 => format!("HSETNX {key} {field} {}", self.value(rng)),
            8..13 => format!("HINCRBY {key} {field} {}", self.amount()),
            13..17 => format!("HDEL {key} {}", self.names(rng).join(" ")),
            17 => format!("HPERSIST {key} FIELDS 1 {field}"),
            18 if !self.has_expiry => format!("HLEN {key}"),
            _ => format!("HGET {key} {field}"),
        }
    }

    fn on_sorted_set(&mut self, rng: &mut Rng, key: &str) -> String {
        let member = name(rng);
        match rng.below(20) {
            0..7 => {
                let pairs = self.names(rng).into_iter();
                let pairs = pairs.map(|member| format!(" {} {member}", self.number()));
                format!("ZADD {key}{}", pairs.collect::<String>())
            }
            7..13 => format!("ZINCRBY {key} {} {member}", self.amount()),
            13..16 => format!("ZREM {key} {}", self.names(rng).join(" ")),
            16..18 => format!("ZPOPMIN {key}"),
            18 => format!("ZRANK {key} {member}"),
            _ => format!("ZSCORE {key} {member}"),
        }
    }

    fn on_set(&mut self, rng: &mut Rng, key: &str, other: &str) -> String {
        match rng.below(20) {
            0..10 => format!("SADD {key} {}", self.names(rng).join(" ")),
            10..16 => format!("SREM {key} {}", self.names(rng).join(" ")),
            16..18 => format!("SMOVE {key} {other} {}", name(rng)),
            18 => format!("SUNIONSTORE {key} {other} {}", self.any_key(rng)),
            _ => format!("SISMEMBER {key} {}", name(rng)),
        }
    }

    fn on_list(&mut self, rng: &mut Rng, key: &str, other: &str) -> String {
        let side = ["L", "R"][rng.below(2)];
        let recent = self.pushed.iter().rev().nth(rng.below(5)).cloned();
        let recent = recent.unwrap_or_else(|| "nothing".to_string());
        match rng.below(20) {
            0..8 => {
                let elements = (0..self.names(rng).len()).map(|_| self.element(rng));
                format!("{side}PUSH {key} {}", elements.collect::<Vec<_>>().join(" "))
            }
            8..12 => format!("{side}POP {key}"),
            12..16 => {
                let side = ["BEFORE", "AFTER"][rng.below(2)];
                format!("LINSERT {key} {side} {recent} {}", self.element(rng))
            }
            16 => format!("LMOVE {key} {other} LEFT RIGHT"),
            17 => format!("LREM {key} 1 {recent}"),
            18 => format!("LTRIM {key} 1 -2"),
            _ => format!("LINDEX {key} {}", rng.below(4)),
        }
    }

    /// Draws the names of a write's elements: mostly few, which may repeat.
    fn names(&self, rng: &mut Rng) -> Vec<String> {
        if self.has_bulk && rng.chance(8) {
            return (0..LARGE_WRITE_ELEMENTS).map(|number| format!("m{number:090}")).collect();
        }
        (0..[1, 1, 2, 3][rng.below(4)]).map(|_| name(rng)).collect()
    }

    fn element(&mut self, rng: &mut Rng) -> String {
        let element = self.text(rng);
        self.pushed.push(element.clone());
        element
    }

    fn value(&mut self, rng: &mut Rng) -> String {
        if rng.chance(70) { self.number().to_string() } else { self.text(rng) }
    }

    fn text(&mut self, rng: &mut Rng) -> String {
        self.values += 1;
        let width = if self.has_bulk && rng.chance(30) { LONG_VALUE_BYTES } else { 0 };
        format!("v{:-<width$}", self.values)
    }

    fn number(&mut self) -> u64 {
        self.values += 1;
        self.values << INCREMENT_BITS
    }

    fn amount(&mut self) -> u64 {
        self.increments += 1;
        1 << (self.increments % INCREMENT_BITS)
    }
}

fn on_key(rng: &mut Rng, key: &str, other: &str) -> String {
    match rng.below(36) {
        0..16 => format!("DEL {key}"),
        16..19 => format!("DEL {key} {other}"),
        19..26 => format!("RENAME {key} {other}"),
        26..29 => format!("COPY {key} {other}"),
        29..34 => format!("COPY {key} {other} REPLACE"),
        _ => format!("EXISTS {key}"),
    }
}

/// Draws the name of a field or a member.
fn name(rng: &mut Rng) -> String {
    ["a", "a", "a", "b", "b", "c", "d"][rng.below(7)].to_string()
}
