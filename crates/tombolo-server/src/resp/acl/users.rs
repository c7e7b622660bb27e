//! The users of the cluster.
//!
//! Users are records of a replicated table, so they merge after a split like all records. Until the
//! first change of a user, that table is empty, and each node uses its ACL file. The first change
//! copies the file's users to the table.
//!
//! The copies have separate keys, and every explicit change takes precedence over them. Otherwise
//! an island that copies its file later would restore users and passwords that another island
//! removed.
//!
//! The record of a user is written only when the user is created or deleted. Its id counts the
//! creations under that name. Changes go to two further records under that id, one for the
//! credentials and one for the rights. So a concurrent change never brings back a deleted user, and
//! a change of the rights never brings back a password.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use tombolo_node::{Ack, Node, RawTable, Receipt, cluster_time};
use tombolo_redis::CommandTable;
use tombolo_redis::acl::{Hash, ID, User, hash};
use tombolo_redis::protocol::Failure;

use super::file::{AclFile, DEFAULT_USER, LISTED, UserMap};
use super::numbers::{DeletedUsers, user_number};
use crate::databases::{DEFAULT_TABLE, USERS};
use crate::leases;
use crate::lock::lock;
use crate::resp::failure;
use crate::resp::own_tables::own_table;

/// Maximum number of users in a cluster.
const MOST: usize = 4096;
/// Maximum size of one user's rules, in bytes.
const LONGEST: usize = 64 * 1024;

/// Key prefix of users that were copied from an ACL file. User names cannot contain a space.
const COPIED: &str = "file ";
/// Key of the marker record which says that the ACL file was copied and no longer applies.
const IN_USE: &str = "in use";

/// Last word in the record of a deleted user, which keeps the id.
const DELETED: &str = " deleted";
/// Time for which the record of a deleted user is kept: 90 days.
const DELETED_FOR: Duration = Duration::from_secs(90 * 24 * 3_600);

/// A write to the users' table.
enum Write {
    Put { key: String, text: Vec<u8>, expires: Option<SystemTime> },
    Delete { key: String },
}

impl Write {
    fn put(key: String, text: Vec<u8>) -> Write {
        Write::Put { key, text, expires: None }
    }
}

/// The users, as this node knows them.
pub(crate) struct Users {
    node: Node,
    commands: &'static CommandTable,
    /// Hash of the password that the configuration gives the default user.
    password: Option<Hash>,
    file: Option<AclFile>,
    /// The users that the ACL file had when it was last read or written.
    in_file: Mutex<UserMap>,
    /// Held while the ACL file is written, so that older users cannot replace newer ones.
    saving: tokio::sync::Mutex<()>,
    known: Mutex<Known>,
    /// Counter that increases with every change of the users. It is 0 until their table has a
    /// record.
    generation: AtomicU64,
    /// True once the users of the cluster were known.
    has_joined: AtomicBool,
}

/// Content of the table when it was read last.
#[derive(Default)]
struct Known {
    table: Option<RawTable>,
    fingerprint: u64,
    /// Each record with its parsed user. The user of a record that ends in [`DELETED`] has only
    /// an id.
    records: BTreeMap<String, (Vec<u8>, Arc<User>)>,
    users: Arc<UserMap>,
    deleted: Arc<DeletedUsers>,
}

impl Known {
    /// Returns the users whose deletion the records prove.
    fn deleted_users(&self) -> DeletedUsers {
        let mut deleted = DeletedUsers::default();
        for (name, (text, user)) in self.records.iter().filter(|(key, _)| !key.contains(' ')) {
            // A user that exists has replaced the one with the previous id, if there was any.
            let is_deleted = text.ends_with(DELETED.as_bytes());
            if let Some(id) = user.id.checked_sub(u64::from(!is_deleted)) {
                deleted.insert(name, id);
            }
        }
        deleted
    }
}

impl Users {
    pub(crate) fn new(
        node: Node,
        commands: &'static CommandTable,
        password: Option<&str>,
        file: Option<AclFile>,
    ) -> Users {
        let password = password.map(|password| hash(password.as_bytes()));
        let generation = AtomicU64::new(0);
        let has_joined = AtomicBool::new(false);
        let users = Users {
            node,
            commands,
            password,
            file,
            in_file: Mutex::default(),
            saving: tokio::sync::Mutex::default(),
            known: Mutex::default(),
            generation,
            has_joined,
        };
        lock(&users.known).users = Arc::new(users.with_default(users.initial()));
        users.note_file(users.initial());
        users.refresh();
        users
    }

    /// Returns the users of the ACL file, which apply until the first change of a user.
    fn initial(&self) -> UserMap {
        self.file.as_ref().map(|file| file.users.clone()).unwrap_or_default()
    }

    /// Adds the default user if it is missing, and the password that the configuration gives it.
    fn with_default(&self, mut users: UserMap) -> UserMap {
        let user = users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        if let Some(password) = self.password {
            *user = Arc::new(User::clone(user).with_password(password));
        }
        users
    }

    /// Number that changes whenever a user changes.
    pub(crate) fn generation(&self) -> u64 {
        match self.generation.load(Ordering::Relaxed) {
            // The table of users does not exist yet. The periodic `refresh` finds it within a
            // second.
            0 => 0,
            _ => self.refresh(),
        }
    }

    /// Reads the users again if their table has changed. Returns the new generation.
    pub(crate) fn refresh(&self) -> u64 {
        let known = &mut *lock(&self.known);
        if known.table.as_ref().is_none_or(RawTable::is_withdrawn) {
            known.table = self.node.raw_table(USERS);
        }
        let fingerprint = known.table.as_ref().map_or(0, RawTable::fingerprint);
        let generation = self.generation.load(Ordering::Relaxed);
        // Comparing fingerprints avoids a walk over the table on every lookup of a user.
        if fingerprint == known.fingerprint {
            return generation;
        }
        known.fingerprint = fingerprint;
        let mut records = BTreeMap::new();
        if let Some(table) = &known.table {
            table.for_each(|key, record| {
                let Ok(name) = String::from_utf8(key.to_vec()) else { return };
                // Rules that have not changed are not parsed again, because there can be thousands
                // of users.
                let old = known.records.remove(&name).filter(|(text, _)| text == record.value);
                let read =
                    || (record.value.to_vec(), Arc::new(User::parse(record.value, self.commands)));
                records.insert(name, old.unwrap_or_else(read));
            });
        }
        known.records = records;
        known.deleted = Arc::new(known.deleted_users());
        known.users = Arc::new(self.with_default(self.stored(known)));
        self.generation.store(generation + 1, Ordering::Relaxed);
        generation + 1
    }

    /// Returns the stored users, without the password that the configuration gives the default
    /// user.
    fn stored(&self, known: &Known) -> UserMap {
        if known.records.is_empty() {
            return self.initial();
        }
        // Keep the ACL file's default user, so that a change on another node does not remove its
        // protection.
        let mut users = self.initial();
        users.retain(|name, _| name == DEFAULT_USER);
        let records = known.records.iter().map(|(key, record)| (key.as_str(), record));
        let copied = records.clone().filter_map(|(key, it)| Some((key.strip_prefix(COPIED)?, it)));
        for (name, (text, user)) in copied.chain(records.filter(|(key, _)| !key.contains(' '))) {
            match text.is_empty() || text.ends_with(DELETED.as_bytes()) {
                true => users.remove(name),
                false => users.insert(name.to_owned(), Arc::clone(user)),
            };
        }
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        for (name, user) in &mut users {
            let changes = change_keys(name, user.id).map(|key| known.records.get(&key));
            if changes.iter().any(Option::is_some) {
                let [credentials, rights] = changes.map(|it| it.map_or(&*user, |(_, part)| part));
                *user = Arc::new(user.with_credentials_and_rights(credentials, rights));
            }
        }
        users
    }

    /// All users, by name.
    pub(crate) fn all(&self) -> Arc<UserMap> {
        self.refresh();
        Arc::clone(&lock(&self.known).users)
    }

    /// Returns the names of all users, by the numbers that their leases store.
    pub(crate) fn names_by_number(&self) -> BTreeMap<u64, String> {
        self.all().iter().map(|(name, user)| (user_number(name, user.id), name.clone())).collect()
    }

    /// Revokes the leases of all users that are known to be deleted. Each write waits for `ack`.
    pub(crate) async fn revoke_leases_of_deleted(&self, ack: Ack) {
        self.refresh();
        let deleted = Arc::clone(&lock(&self.known).deleted);
        if !deleted.is_empty() {
            leases::revoke_of_users(&self.node, |user| deleted.contains(user), ack).await;
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<Arc<User>> {
        self.refresh();
        lock(&self.known).users.get(name).cloned()
    }

    /// Returns the user that clients act as before they authenticate.
    pub(crate) fn default_user(&self) -> Arc<User> {
        self.find(DEFAULT_USER).unwrap_or_else(unrestricted)
    }

    /// Returns true if neither this node nor a linked one has ever changed a user.
    pub(crate) fn are_as_configured(&self) -> bool {
        self.node.raw_table(USERS).is_none()
    }

    /// False until this node has joined its cluster and knows the users there.
    pub(crate) fn are_known(&self) -> bool {
        if self.has_joined.load(Ordering::Relaxed) {
            return true;
        }
        let is_ready = |name| self.node.raw_table(name).map(|table| table.is_writable());
        let [default, users] = [DEFAULT_TABLE, USERS].map(is_ready);
        // The users' table may be created later. A ready node refuses no client while it opens.
        let are_known = self.node.has_joined()
            && default != Some(false)
            && (users != Some(false) || self.node.missing().is_empty());
        if are_known && default.is_some() {
            self.has_joined.store(true, Ordering::Relaxed);
        }
        are_known
    }

    /// Changes users on all nodes. Returns the latest write, if any, and the result of `change`. If
    /// `change` fails, nothing is changed.
    pub(crate) async fn change<R>(
        &self,
        change: impl FnOnce(&mut UserMap) -> Result<R, Failure>,
    ) -> Result<(Option<(RawTable, Receipt)>, R), Failure> {
        let table = own_table(&self.node, USERS).await?;
        if !table.is_writable() {
            return Err(Failure::Loading);
        }
        // An operator must be able to lock out the user who has filled the memory.
        table.accept_writes_when_full();
        self.refresh();
        // Hold the lock until the changes are written, so that a concurrent local change cannot
        // undo them.
        let known = lock(&self.known);
        let mut users = self.stored(&known);
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        let before = users.clone();
        let result = change(&mut users)?;
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        if users.len() > MOST {
            return Err(Failure::Other(format!(
                "ERR a cluster can have at most {MOST} users; delete some with ACL DELUSER"
            )));
        }
        if let Some(name) =
            users.iter().find(|(_, it)| it.describe().len() > LONGEST).map(|it| it.0)
        {
            return Err(Failure::Other(format!(
                "ERR the rules of user '{name}' have more than {LONGEST} bytes; shorten them with \
                 key patterns and command categories"
            )));
        }
        // The changes are one batch, so that no node sees a part of them.
        let mut batch = table.batch();
        for write in self.writes(&known, &before, &users) {
            batch = match write {
                Write::Put { key, text, expires } => batch.insert(key.as_bytes(), &text, expires),
                Write::Delete { key } => batch.remove(key.as_bytes()),
            };
        }
        let receipt = batch.write().map_err(failure::of_write)?;
        // Release the lock first, because `refresh` takes it too.
        drop(known);
        self.refresh();
        Ok((receipt.map(|receipt| (table, receipt)), result))
    }

    /// Returns the writes that turn the users `before` into those `after`.
    fn writes(&self, known: &Known, before: &UserMap, after: &UserMap) -> Vec<Write> {
        let copies = self.users_to_copy(known, before, after);
        let mut writes = Vec::new();
        for (name, user) in &copies {
            writes.push(Write::put(format!("{COPIED}{name}"), user.describe()));
        }
        if known.records.is_empty() {
            writes.push(Write::put(IN_USE.to_owned(), Vec::new()));
        }
        for (name, new) in after {
            let old = before.get(name);
            let last_id = known.records.get(name).map_or(0, |(_, user)| user.id);
            // Two islands that create a user choose the same id, so later changes of both count.
            let id = old.map_or(last_id.saturating_add(1), |old| old.id);
            if old.is_none() {
                writes.push(Write::put(name.clone(), format!("{ID}{id}").into()));
            }
            let parts = [User::describe_credentials, User::describe_rights];
            for (key, describe) in change_keys(name, id).into_iter().zip(parts) {
                if old.is_none_or(|old| describe(old) != describe(new)) {
                    writes.push(Write::put(key, describe(new)));
                }
            }
        }
        for (name, old) in before.iter().filter(|(name, _)| !after.contains_key(*name)) {
            writes.extend(change_keys(name, old.id).map(|key| Write::Delete { key }));
            // The record masks a copy from the ACL file, for as long as there is one.
            let is_copied =
                copies.contains_key(name) || known.records.contains_key(&format!("{COPIED}{name}"));
            let expires = (!is_copied).then(|| cluster_time() + DELETED_FOR);
            let text = format!("{ID}{}{DELETED}", old.id).into();
            writes.push(Write::Put { key: name.clone(), text, expires });
        }
        writes
    }

    /// Returns the users of the ACL file that a change must copy to the table: all of them with the
    /// first change, and the default user with the first change of that user.
    fn users_to_copy(&self, known: &Known, before: &UserMap, after: &UserMap) -> UserMap {
        let mut copies = if known.records.is_empty() { self.initial() } else { UserMap::new() };
        let is_default_stored = known.records.contains_key(DEFAULT_USER)
            || known.records.contains_key(&format!("{COPIED}{DEFAULT_USER}"));
        // Without a copy, each node would apply the change to the default user of its own file.
        if !is_default_stored && before[DEFAULT_USER].describe() != after[DEFAULT_USER].describe() {
            copies.insert(DEFAULT_USER.to_owned(), Arc::clone(&before[DEFAULT_USER]));
        }
        copies
    }

    /// The ACL file of this node.
    pub(crate) fn file(&self) -> Option<&AclFile> {
        self.file.as_ref()
    }

    /// Writes the users to the ACL file, without the password from the configuration. Blocks.
    pub(crate) fn save(&self, file: &AclFile) -> std::io::Result<()> {
        let _saving = tombolo_platform::task::block_on(self.saving.lock());
        self.refresh();
        let mut users = self.stored(&lock(&self.known));
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        file.write(&users)?;
        self.note_file(users);
        Ok(())
    }

    /// Notes the present content of the ACL file.
    pub(crate) fn note_file(&self, users: UserMap) {
        *lock(&self.in_file) = self.with_default(users);
    }

    /// Returns true if rules for the default user are meant to remove the password that the
    /// configuration gives it, which no command can.
    pub(crate) fn would_revoke_configured_password(&self, rules: &[&[u8]]) -> bool {
        let Some(password) = &self.password else { return false };
        let mut user = User::clone(&self.default_user());
        user.apply_all(rules, self.commands).is_ok() && user.is_on() && !user.accepts_hash(password)
    }

    /// Describes where the users differ from this node's ACL file and password.
    pub(crate) fn overruled(&self) -> Vec<String> {
        let default = self.default_user();
        let of_password = self.password.and(if !default.is_on() {
            Some("--password has no effect, because the user `default` is disabled")
        } else if default.passwords().len() > 1 {
            Some(
                "--password is not the only password of the user `default`; ACL GETUSER default \
                 lists the hashes of all",
            )
        } else {
            None
        });
        self.overruled_file().into_iter().chain(of_password.map(str::to_owned)).collect()
    }

    fn overruled_file(&self) -> Option<String> {
        let path = self.file.as_ref()?.path().display();
        let users = self.all();
        let in_file = lock(&self.in_file);
        let rules = |of: &UserMap, name: &str| of.get(name).map(|user| user.describe());
        let mut names: BTreeSet<&String> = users.keys().chain(in_file.keys()).collect();
        names.retain(|name| rules(&users, name) != rules(&in_file, name));
        let first: Vec<_> = names.iter().take(LISTED).collect();
        let more = if names.len() > LISTED { " and more" } else { "" };
        (!names.is_empty()).then(|| {
            format!(
                "the ACL file {path} is ignored, because the cluster already has users, which \
                 differ from the file in {first:?}{more}. Run ACL LOAD to apply the file, or ACL \
                 SAVE to overwrite the file with the cluster's users"
            )
        })
    }
}

/// Returns the keys of the records with the credentials and the rights of a user.
fn change_keys(name: &str, id: u64) -> [String; 2] {
    ["credentials", "rights"].map(|part| format!("{part} {id} {name}"))
}

fn unrestricted() -> Arc<User> {
    Arc::new(User::unrestricted())
}
