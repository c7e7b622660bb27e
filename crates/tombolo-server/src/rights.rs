//! Rights on stored records, for both protocols.
//!
//! The record of a collection's member, or of a bag's object, has a key of its own. That key has
//! content in it, and must never be matched against the patterns of a user.

use std::borrow::Cow;

use tombolo_data::{Aspect, CollectionType, Subject};
use tombolo_node::status::TableStatus;
use tombolo_node::{Node, RawRecord, RawTable};
use tombolo_redis::CommandTable;
use tombolo_redis::acl::{Denied, Request, User};
use tombolo_redis::protocol::Command;
use tombolo_redis::spec::Spec;

use crate::databases;

/// The rights of one user on a node.
#[derive(Clone, Copy)]
pub(crate) struct Rights<'a> {
    pub(crate) user: &'a User,
    pub(crate) node: &'a Node,
    pub(crate) commands: &'a CommandTable,
}

impl Rights<'_> {
    /// Tests a command on a table and a key. Without a table, it concerns all tables.
    pub(crate) fn permit(
        self,
        spec: &Spec,
        table: Option<&str>,
        key: Option<&[u8]>,
    ) -> Result<(), Denied> {
        if self.user.is_unrestricted() {
            return Ok(());
        }
        // Build the equivalent Redis command, so that the same ACL check applies.
        let mut words: Vec<&[u8]> = spec.name.split('|').map(str::as_bytes).collect();
        // TOMBOLO subcommands take the table as an argument, unless their key comes first.
        if words.len() > 1 && spec.keys.0 != 2 {
            words.extend(table.map(str::as_bytes));
        }
        words.extend(key);
        let command: Command = words.into_iter().collect();
        let table = table.unwrap_or_default();
        let database = |number| databases::table_name(self.node, number);
        self.user.check(&Request { spec, args: command.args(), table, database: &database })
    }

    /// True if the user may read and write every key of a table.
    pub(crate) fn has_all_keys(self, table: &str) -> bool {
        self.user.has_all_keys(table, &|number| databases::table_name(self.node, number))
    }

    /// True if the user may read all that the key `name` holds: a string, or a collection.
    pub(crate) fn may_read(
        self,
        table: &RawTable,
        name: &[u8],
        of: Option<CollectionType>,
    ) -> bool {
        let command = match of {
            None | Some(CollectionType::Counter) => "get",
            Some(CollectionType::Hash) => "hgetall",
            Some(CollectionType::Set) => "smembers",
            Some(CollectionType::SortedSet) => "zrange",
            Some(CollectionType::List) => "lrange",
            Some(CollectionType::Stream) => "xrange",
        };
        let permits = |spec| self.permit(spec, Some(table.name()), Some(name)).is_ok();
        self.user.is_unrestricted() || self.commands.named(command.as_bytes()).is_some_and(permits)
    }

    /// True if the user may read the record that is stored under the key `record`.
    pub(crate) fn may_read_record(self, table: &RawTable, record: &[u8]) -> bool {
        self.may_read(table, &key_name_of(table, record), type_of(subject_of(table, record)))
    }

    /// Removes the records that the user may not read from the previews of merges.
    pub(crate) fn hide_in(self, tables: &mut [TableStatus]) {
        for status in tables.iter_mut().filter(|status| !status.pending_merges.is_empty()) {
            let table = self.node.raw_table(&status.name);
            let previews =
                status.pending_merges.iter_mut().filter_map(|held| held.preview.as_mut());
            for keys in previews.flat_map(|preview| &mut preview.keys) {
                keys.retain(|key| table.as_ref().is_some_and(|it| self.may_read_record(it, key)));
            }
        }
    }
}

/// Returns the meaning of a record. Without collections, every key is that of a string.
pub(crate) fn subject_of<'k>(table: &RawTable, record: &'k [u8]) -> Subject<'k> {
    let plain = Subject { key: record, aspect: Aspect::String };
    if table.takes_collections() { Subject::of(record) } else { plain }
}

/// Returns the type of the collection of which a record holds a member.
pub(crate) fn type_of(subject: Subject<'_>) -> Option<CollectionType> {
    match subject.aspect {
        Aspect::Member(of, _) | Aspect::Increments(of, _) => Some(of),
        Aspect::String | Aspect::Lifetime | Aspect::Cleared => None,
    }
}

/// Returns the [name](name_of) of the key to which a stored record belongs.
pub(crate) fn key_name_of<'k>(table: &RawTable, record: &'k [u8]) -> Cow<'k, [u8]> {
    match table.object_at(record, RawRecord { value: &[], expires: None }) {
        Some((key, _)) => name_of(table, &key).into_owned().into(),
        None => name_of(table, subject_of(table, record).key),
    }
}

/// Returns a key as patterns and rights see it. In a typed table that is its JSON, or a string
/// without its quotes.
pub(crate) fn name_of<'k>(table: &RawTable, key: &'k [u8]) -> Cow<'k, [u8]> {
    if !table.is_typed() {
        return key.into();
    }
    let json = table.show_key(key);
    serde_json::from_str::<String>(&json).unwrap_or(json).into_bytes().into()
}
