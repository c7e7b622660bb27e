//! Reads a database through Redis commands, as a client does, and checks what it shows.
//!
//! After each step that changes a node's store, the simulator reads every key there. It passes the
//! content to the history, together with the transactions that the node has applied so far.

use super::executor::serve;
use super::protocol::{call, replies};
use crate::clients::Visible;
use crate::reference::{Applied, Command, Content, Element, KeyContent, Observer, Reply, Type};
use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::{Dot, Millis, TableId};
use tombolo_data::{TableRules, Transaction, TransactionContext};

impl World {
    /// Returns the table of the database.
    pub(crate) fn database(&self) -> TableId {
        TableId::of(&World::table_name(0))
    }

    /// Executes commands that only read, without the table's lock.
    pub(crate) fn read(&self, process: usize, time: u64, commands: &[Command]) -> Vec<Reply> {
        let reader = self.procs[process].node.tables().reader(self.database());
        let reader = reader.expect("the process has the database");
        let start =
            TransactionContext::read_only(TableRules::of(&self.config.tables[0]), Millis(time), 0);
        replies(&serve(&mut Transaction::new(&reader, start), &call(commands, false)))
    }

    /// Reads all keys on a process at `time`.
    pub(super) fn shown_at(&self, process: usize, time: u64) -> Visible {
        let mut shown = Visible { time, content: Content::default() };
        let read = |line: String| {
            let command = line.split(' ').map(str::to_string).collect();
            self.read(process, time, &[command]).remove(0)
        };
        for key in self.clients.workload.keys() {
            let name = read(format!("TYPE {key}")).texts().remove(0);
            let Some(key_type) = Type::ALL.into_iter().find(|key_type| key_type.name() == name)
            else {
                continue;
            };
            let (elements, length) = elements(key, key_type, &read);
            assert!(!elements.is_empty(), "{key} exists without elements at {time}");
            assert_eq!(length, Reply::count(elements.len()), "{key} is {elements:?} at {time}");
            let item = KeyContent {
                key_type,
                elements,
                expires: read(format!("PEXPIRETIME {key}")).time(),
            };
            assert!(item.deadlines().all(|at| at > time), "{key} is {item:?} at {time}");
            shown.content.keys.insert(key.to_string(), item);
        }
        shown
    }

    /// Returns, for each transaction of the history, how much of it the process has applied.
    pub(super) fn knowledge(&self, process: usize) -> Vec<Applied> {
        let me = &self.procs[process];
        let seen = me.with_table(self.database(), |t| t.seen()).unwrap_or_default();
        let replica_log = me.replica_logs.get(&self.database());
        let has =
            |dot: &Dot| seen.covers(*dot) || replica_log.is_some_and(|it| it.applied.contains(dot));
        let is_stored =
            |dot: &Dot| has(dot) || replica_log.is_some_and(|it| it.live.contains_key(dot));
        let known = |dots: &Vec<Dot>| match dots.iter().all(has) {
            true => Applied::Fully,
            false if dots.iter().any(is_stored) => Applied::Partly,
            false => Applied::No,
        };
        self.clients.writes.iter().map(known).collect()
    }

    pub(super) fn observer(&self, process: usize, time: u64) -> Observer {
        Observer {
            knows: self.knowledge(process),
            unrestored: self.unrestored(process),
            half_compacted: self.half_compacted(process),
            synced_at: self.clients.synced_at.get(&process).copied().unwrap_or(0),
            time,
            latest: self.clients.latest.max(time),
        }
    }

    /// Checks what a process shows at `time` against the history.
    pub(super) fn check_shown(&self, process: usize, time: u64) -> Checked {
        if self.config.streams {
            return self.check_streams(process, time);
        }
        let shown = self.shown_at(process, time);
        let checked = self.clients.history.check(&self.observer(process, time), &shown.content);
        checked.map_err(|(rule, text)| self.broken(process, rule, format!("at {time} {text}")))
    }

    /// Checks the database on each process whose store has changed since the last check.
    pub(crate) fn check_database(&mut self) -> Checked {
        let table = self.database();
        for process in self.alive() {
            let me = &self.procs[process];
            let reader = me.node.tables().reader(table).filter(|_| me.writable.contains(&table));
            let Some(changes) = reader.and_then(|reader| reader.change_count()) else { continue };
            if self.clients.checked_at.insert(process, changes) != Some(changes) {
                let time = self.refresh_time(process);
                self.check_shown(process, time.0)?;
            }
        }
        Ok(())
    }

    /// Returns a violation on a process.
    pub(crate) fn broken(&self, process: usize, rule: Invariant, text: String) -> Violation {
        let node_index = self.procs[process].node_index;
        Violation {
            invariant: rule,
            involved: vec![node_index],
            text: format!("n{node_index}: {text}"),
        }
    }
}

/// Reads the elements of a key. Also returns the reply of the type's length command, such as
/// `HLEN`.
fn elements(key: &str, key_type: Type, read: &dyn Fn(String) -> Reply) -> (Vec<Element>, Reply) {
    let pairs = |line: String| -> Vec<Element> {
        read(line).texts().chunks(2).map(|pair| Element::new(&pair[0], &pair[1])).collect()
    };
    let names = |line: String| read(line).texts().iter().map(|it| Element::new(it, "")).collect();
    let (mut elements, length) = match key_type {
        Type::String => {
            let value = read(format!("GET {key}")).texts().remove(0);
            (vec![Element::new("", &value)], "EXISTS")
        }
        Type::Hash => (pairs(format!("HGETALL {key}")), "HLEN"),
        Type::SortedSet => (pairs(format!("ZRANGE {key} 0 -1 WITHSCORES")), "ZCARD"),
        Type::Set => (names(format!("SMEMBERS {key}")), "SCARD"),
        Type::List => (names(format!("LRANGE {key} 0 -1")), "LLEN"),
    };
    if matches!(key_type, Type::Hash | Type::Set) {
        elements.sort_by(|one, two| one.name.cmp(&two.name));
    }
    for field in elements.iter_mut().filter(|_| key_type == Type::Hash) {
        field.expires = read(format!("HPEXPIRETIME {key} FIELDS 1 {}", field.name)).time();
    }
    (elements, read(format!("{length} {key}")))
}
