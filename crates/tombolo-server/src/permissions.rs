//! Checks ACL permissions on stored records, for the Redis protocol and HTTP.
//!
//! ACL rules name keys, such as `~orders:*`, but conflicts, watches and scans return records. The
//! field `total` of the hash `orders:7` is a record whose key encodes both names. A pattern must
//! never be matched against that encoded key, in which a user controls some bytes. So
//! [`RecordPermissions`] first finds the key that the record belongs to. It then checks the command
//! that would read that key, here `HGETALL orders:7`.

use std::borrow::Cow;

use tombolo_data::{Aspect, CollectionType, Subject};
use tombolo_node::status::TableStatus;
use tombolo_node::{Node, RawRecord, RawTable};
use tombolo_redis::CommandTable;
use tombolo_redis::acl::{Denied, Request, User};
use tombolo_redis::protocol::Command;
use tombolo_redis::spec::Spec;

use crate::databases;

/// The permissions of one user, with what is needed to check them.
#[derive(Clone, Copy)]
pub(crate) struct RecordPermissions<'a> {
    pub(crate) user: &'a User,
    pub(crate) node: &'a Node,
    pub(crate) commands: &'a CommandTable,
}

impl RecordPermissions<'_> {
    /// Checks that the user may run the command `spec` on a table and a key. Without a table, the
    /// command concerns all tables.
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
        let mut args: Vec<&[u8]> = spec.name.split('|').map(str::as_bytes).collect();
        // A `TOMBOLO` subcommand takes the table as its first argument, except for those whose
        // first argument is a key, such as `TOMBOLO SIBLINGS`.
        if args.len() > 1 && spec.keys.0 != 2 {
            args.extend(table.map(str::as_bytes));
        }
        args.extend(key);
        let command: Command = args.into_iter().collect();
        let table = table.unwrap_or_default();
        let database = |number| databases::table_name(self.node, number);
        self.user.check(&Request { spec, args: command.args(), table, database: &database })
    }

    /// True if the user may read and write every key of a table.
    pub(crate) fn has_all_keys(self, table: &str) -> bool {
        self.user.has_all_keys(table, &|number| databases::table_name(self.node, number))
    }

    /// Returns true if the user may read the entire key `name`. `of` is the key's collection type,
    /// or `None` for a string. The type decides which command is checked, such as `HGETALL` or
    /// `GET`.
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

    /// Removes the keys that the user may not read from the status of `tables`. The status names
    /// keys in its *previews*, which show what a pending merge would add, delete or put in
    /// conflict.
    pub(crate) fn redact_previews(self, tables: &mut [TableStatus]) {
        for status in tables.iter_mut().filter(|status| !status.pending_merges.is_empty()) {
            let table = self.node.raw_table(&status.name);
            let previews =
                status.pending_merges.iter_mut().filter_map(|merge| merge.preview.as_mut());
            for keys in previews.flat_map(|preview| &mut preview.keys) {
                keys.retain(|key| table.as_ref().is_some_and(|it| self.may_read_record(it, key)));
            }
        }
    }
}

/// Decodes a record's key: which key the record belongs to, and which part of that key it is. In a
/// table without collections, every record is a string.
pub(crate) fn subject_of<'k>(table: &RawTable, record: &'k [u8]) -> Subject<'k> {
    let plain = Subject { key: record, aspect: Aspect::String };
    if table.takes_collections() { Subject::of(record) } else { plain }
}

/// Returns the type of the collection, if the record is one of its elements or counter shards.
pub(crate) fn type_of(subject: Subject<'_>) -> Option<CollectionType> {
    match subject.aspect {
        Aspect::Element(of, _) | Aspect::Increments(of, _) => Some(of),
        Aspect::String | Aspect::Ttl | Aspect::RangeTombstone => None,
    }
}

/// Returns the [name](name_of) of the key to which a stored record belongs.
pub(crate) fn key_name_of<'k>(table: &RawTable, record: &'k [u8]) -> Cow<'k, [u8]> {
    match table.object_at(record, RawRecord { value: &[], expires: None }) {
        Some((key, _)) => name_of(table, &key).into_owned().into(),
        None => name_of(table, subject_of(table, record).key),
    }
}

/// Returns the text of a key that ACL and search patterns are matched against. A *typed* table
/// stores the serialized keys of a Rust application. There the text is the key's JSON, without the
/// quotes if it is a string.
pub(crate) fn name_of<'k>(table: &RawTable, key: &'k [u8]) -> Cow<'k, [u8]> {
    if !table.is_typed() {
        return key.into();
    }
    let json = table.show_key(key);
    serde_json::from_str::<String>(&json).unwrap_or(json).into_bytes().into()
}
