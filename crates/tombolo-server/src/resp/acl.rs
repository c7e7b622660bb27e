//! The users of the cluster, for Redis clients and HTTP, with the ACL file and the log of refusals.
//! The ACL rules themselves are in `tombolo_redis::acl`.
//!
//! Users are records of an internal table, so `ACL SETUSER` on one node applies to all nodes. Until
//! the first change of a user, that table is empty, and each node uses its own ACL file. The first
//! change copies the file's users into the table.
//!
//! # Merging
//!
//! Users can change on both sides of a partition, and the merge must not restore access that one
//! side has revoked. So a user such as `chat` is spread over several records:
//! - `chat` has the user's *id*, which counts the creations of that name. It is written only when
//!   the user is created or deleted.
//! - `credentials 1 chat` and `rights 1 chat` have the passwords and the permissions of the user
//!   with the id 1.
//! - `file chat` is the copy from an ACL file. The other records take precedence over it, because a
//!   side may copy its file after the other side has changed the user.
//!
//! Invariant: a concurrent change never brings back a deleted user, and a change of the permissions
//! never brings back a removed password.
//!
//! # The ACL file
//!
//! The file has the format of Redis: one line `user NAME RULE …` for each user. For example,
//! `user app on >secret ~app:* +@all` defines the user `app`. A node reads the file at startup and
//! for `ACL LOAD`, and writes it for `ACL SAVE`.
//!
//! Invariant: a file is accepted entirely or not at all. The error names every invalid line, but
//! never quotes a password.
//!
//! # The ACL log
//!
//! `ACL LOG` lists refused commands, HTTP requests and logins. Each node has its own log. As in
//! Redis, repeated refusals of the same kind share one entry with a count, so a client that retries
//! in a loop does not push out the other entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{self, Write as _};
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{self, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use tokio::time::Instant;
use tombolo_io::disk;
use tombolo_node::{Ack, Node, RawTable, Receipt, cluster_time};
use tombolo_redis::acl::{Hash, ID, User, has_spaces, hash};
use tombolo_redis::protocol::{Failure, quoted};
use tombolo_redis::{ClientContext, CommandTable};

use super::failure;
use super::internal_tables::internal_table;
use crate::admin;
use crate::databases::{DEFAULT_TABLE, USERS};
use crate::lock::lock;
use crate::time::unix_millis;
use crate::timeouts::{ACL_LOG_GROUPING_WINDOW, DELETED_USER_TTL, WRONG_PASSWORD_LOG_INTERVAL};

/// Maximum number of users in a cluster.
const MAX_USERS: usize = 4096;
/// Maximum size of one user's rules, in bytes.
const MAX_RULES_BYTES: usize = 64 * 1024;

/// Key prefix of users that were copied from an ACL file. User names cannot contain a space.
const COPIED: &str = "file ";
/// Key of the marker record which says that the ACL file was copied and no longer applies.
const IN_USE: &str = "in use";

/// The suffix of the record of a deleted user. That record keeps the user's id.
const DELETED: &str = " deleted";

/// The bits of a [user number](user_number) that contain the user's id, which counts how often a
/// user of that name was created.
const ID_BITS: u64 = 0xffff;

/// A write to the users' table.
enum UserWrite {
    Put { key: String, text: Vec<u8>, expires: Option<SystemTime> },
    Delete { key: String },
}

impl UserWrite {
    fn put(key: String, text: Vec<u8>) -> UserWrite {
        UserWrite::Put { key, text, expires: None }
    }
}

/// This node's cached view of the users. [`Users::refresh`] reads their table again when its
/// fingerprint, a checksum of its content, has changed.
pub(crate) struct Users {
    node: Node,
    commands: &'static CommandTable,
    /// Hash of the password that the configuration gives the default user.
    password: Option<Hash>,
    file: Option<AclFile>,
    /// The users that the ACL file had when it was last read or written.
    in_file: Mutex<UserMap>,
    /// Locked while the ACL file is written, so that an older state cannot overwrite a newer one.
    saving: tokio::sync::Mutex<()>,
    cache: Mutex<UserCache>,
    /// A counter that increases with every change of the users. It stays 0 until the table of users
    /// has its first record.
    generation: AtomicU64,
    /// True once this node has known the users of its cluster. It never changes back.
    has_joined: AtomicBool,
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
            cache: Mutex::default(),
            generation,
            has_joined,
        };
        lock(&users.cache).users = Arc::new(users.with_default(users.initial()));
        users.note_file(users.initial());
        users.refresh();
        users
    }

    /// Returns the users of the ACL file, which apply until the first change of a user.
    fn initial(&self) -> UserMap {
        self.file.as_ref().map(|file| file.users.clone()).unwrap_or_default()
    }

    /// Adds the user `default` to `users` if it is missing, and gives that user the password from
    /// the configuration.
    fn with_default(&self, mut users: UserMap) -> UserMap {
        let user = users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        if let Some(password) = self.password {
            *user = Arc::new(User::clone(user).with_password(password));
        }
        users
    }

    /// Returns a number that changes whenever a user changes. Connections compare it to notice
    /// changes.
    pub(crate) fn generation(&self) -> u64 {
        match self.generation.load(Ordering::Relaxed) {
            // The table of users has no record yet. The periodic `refresh` notices the first record
            // within a second.
            0 => 0,
            _ => self.refresh(),
        }
    }

    /// Reads the users again if their table has changed. Returns the new generation.
    pub(crate) fn refresh(&self) -> u64 {
        let cache = &mut *lock(&self.cache);
        if cache.table.as_ref().is_none_or(RawTable::is_dropped) {
            cache.table = self.node.raw_table(USERS);
        }
        let fingerprint = cache.table.as_ref().map_or(0, RawTable::fingerprint);
        let generation = self.generation.load(Ordering::Relaxed);
        // Comparing fingerprints avoids a walk over the table on every lookup of a user.
        if fingerprint == cache.fingerprint {
            return generation;
        }
        cache.fingerprint = fingerprint;
        let mut records = BTreeMap::new();
        if let Some(table) = &cache.table {
            table.for_each(|key, record| {
                let Ok(name) = String::from_utf8(key.to_vec()) else { return };
                // Rules that have not changed are not parsed again, because there can be thousands
                // of users.
                let old = cache.records.remove(&name).filter(|(text, _)| text == record.value);
                let read =
                    || (record.value.to_vec(), Arc::new(User::parse(record.value, self.commands)));
                records.insert(name, old.unwrap_or_else(read));
            });
        }
        cache.records = records;
        cache.deleted = Arc::new(cache.deleted_users());
        cache.users = Arc::new(self.with_default(self.stored(cache)));
        self.generation.store(generation + 1, Ordering::Relaxed);
        generation + 1
    }

    /// Returns the stored users, without the password that the configuration gives the default
    /// user.
    fn stored(&self, cache: &UserCache) -> UserMap {
        if cache.records.is_empty() {
            return self.initial();
        }
        // Start from the default user of the ACL file. Otherwise, as soon as any node changed
        // another user, the default user would lose its password on this node.
        let mut users = self.initial();
        users.retain(|name, _| name == DEFAULT_USER);
        let records = cache.records.iter().map(|(key, record)| (key.as_str(), record));
        let copied = records.clone().filter_map(|(key, it)| Some((key.strip_prefix(COPIED)?, it)));
        for (name, (text, user)) in copied.chain(records.filter(|(key, _)| !key.contains(' '))) {
            match text.is_empty() || text.ends_with(DELETED.as_bytes()) {
                true => users.remove(name),
                false => users.insert(name.to_owned(), Arc::clone(user)),
            };
        }
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        for (name, user) in &mut users {
            let changes = change_keys(name, user.id).map(|key| cache.records.get(&key));
            if changes.iter().any(Option::is_some) {
                let [credentials, permissions] =
                    changes.map(|it| it.map_or(&*user, |(_, part)| part));
                *user = Arc::new(user.with_credentials_and_permissions(credentials, permissions));
            }
        }
        users
    }

    /// All users, by name.
    pub(crate) fn all(&self) -> Arc<UserMap> {
        self.refresh();
        Arc::clone(&lock(&self.cache).users)
    }

    /// Returns the names of all users, by their [`user_number`]. A client lease records its user
    /// only by that number.
    pub(crate) fn names_by_number(&self) -> BTreeMap<u64, String> {
        self.all().iter().map(|(name, user)| (user_number(name, user.id), name.clone())).collect()
    }

    /// Revokes the leases of all users that are known to be deleted. Each write waits for `ack`.
    pub(crate) async fn revoke_leases_of_deleted(&self, ack: Ack) {
        self.refresh();
        let deleted = Arc::clone(&lock(&self.cache).deleted);
        if !deleted.is_empty() {
            admin::revoke_leases_of_users(&self.node, |user| deleted.contains(user), ack).await;
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<Arc<User>> {
        self.refresh();
        lock(&self.cache).users.get(name).cloned()
    }

    /// Returns the user that clients act as before they authenticate.
    pub(crate) fn default_user(&self) -> Arc<User> {
        self.find(DEFAULT_USER).unwrap_or_else(unrestricted)
    }

    /// Returns true if neither this node nor a linked one has ever changed a user, so that only the
    /// configuration defines the users.
    pub(crate) fn are_as_configured(&self) -> bool {
        self.node.raw_table(USERS).is_none()
    }

    /// Returns true once this node has joined its cluster, and has received the users from there.
    pub(crate) fn are_known(&self) -> bool {
        if self.has_joined.load(Ordering::Relaxed) {
            return true;
        }
        let is_ready = |name| self.node.raw_table(name).map(|table| table.is_writable());
        let [default, users] = [DEFAULT_TABLE, USERS].map(is_ready);
        // The table of users can be created at any time. If this node is already ready by then, it
        // must not refuse clients during that table's initial sync.
        let are_known = self.node.has_joined()
            && default != Some(false)
            && (users != Some(false) || self.node.missing().is_empty());
        if are_known && default.is_some() {
            self.has_joined.store(true, Ordering::Relaxed);
        }
        are_known
    }

    /// Calls `change` on a copy of the users, and writes the differences to the table. Returns that
    /// write, if there was any, and the result of `change`. If `change` fails, nothing is written.
    pub(crate) async fn change<R>(
        &self,
        change: impl FnOnce(&mut UserMap) -> Result<R, Failure>,
    ) -> Result<(Option<(RawTable, Receipt)>, R), Failure> {
        let table = internal_table(&self.node, USERS).await?;
        if !table.is_writable() {
            return Err(Failure::Loading);
        }
        // Accept writes even at `maxmemory`, so that an operator can lock out the user who has
        // filled the memory.
        table.accept_writes_when_full();
        self.refresh();
        // Hold the lock until the changes are written, so that a concurrent local change cannot
        // undo them.
        let cache = lock(&self.cache);
        let mut users = self.stored(&cache);
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        let before = users.clone();
        let result = change(&mut users)?;
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        if users.len() > MAX_USERS {
            return Err(Failure::Other(format!(
                "ERR a cluster can have at most {MAX_USERS} users; delete some with ACL DELUSER"
            )));
        }
        if let Some(name) =
            users.iter().find(|(_, it)| it.describe().len() > MAX_RULES_BYTES).map(|it| it.0)
        {
            return Err(Failure::Other(format!(
                "ERR the rules of user '{name}' have more than {MAX_RULES_BYTES} bytes; shorten \
                 them with key patterns and command categories"
            )));
        }
        // The changes are one batch, so that no node sees a part of them.
        let mut batch = table.batch();
        for write in self.writes(&cache, &before, &users) {
            batch = match write {
                UserWrite::Put { key, text, expires } => {
                    batch.insert(key.as_bytes(), &text, expires)
                }
                UserWrite::Delete { key } => batch.remove(key.as_bytes()),
            };
        }
        let receipt = batch.write().map_err(failure::of_write)?;
        // Release the lock first, because `refresh` takes it too.
        drop(cache);
        self.refresh();
        Ok((receipt.map(|receipt| (table, receipt)), result))
    }

    /// Returns the writes that turn the users `before` into those `after`.
    fn writes(&self, cache: &UserCache, before: &UserMap, after: &UserMap) -> Vec<UserWrite> {
        let copies = self.users_to_copy(cache, before, after);
        let mut writes = Vec::new();
        for (name, user) in &copies {
            writes.push(UserWrite::put(format!("{COPIED}{name}"), user.describe()));
        }
        if cache.records.is_empty() {
            writes.push(UserWrite::put(IN_USE.to_owned(), Vec::new()));
        }
        for (name, new) in after {
            let old = before.get(name);
            let last_id = cache.records.get(name).map_or(0, |(_, user)| user.id);
            // The id counts the creations of this name. So if both sides of a partition create the
            // user, they choose the same id, and their later changes go to the same records.
            let id = old.map_or(last_id.saturating_add(1), |old| old.id);
            if old.is_none() {
                writes.push(UserWrite::put(name.clone(), format!("{ID}{id}").into()));
            }
            let parts = [User::describe_credentials, User::describe_permissions];
            for (key, describe) in change_keys(name, id).into_iter().zip(parts) {
                if old.is_none_or(|old| describe(old) != describe(new)) {
                    writes.push(UserWrite::put(key, describe(new)));
                }
            }
        }
        for (name, old) in before.iter().filter(|(name, _)| !after.contains_key(*name)) {
            writes.extend(change_keys(name, old.id).map(|key| UserWrite::Delete { key }));
            // The record of the deletion hides the user's copy from the ACL file, if there is one.
            // The record must then never expire, or the copy would bring the user back.
            let is_copied =
                copies.contains_key(name) || cache.records.contains_key(&format!("{COPIED}{name}"));
            let expires = (!is_copied).then(|| cluster_time() + DELETED_USER_TTL);
            let text = format!("{ID}{}{DELETED}", old.id).into();
            writes.push(UserWrite::Put { key: name.clone(), text, expires });
        }
        writes
    }

    /// Returns the users of the ACL file that a change must copy to the table of users. The first
    /// change of any user copies all of them. The user `default` is also copied when it is changed
    /// for the first time, even if the file does not list it.
    fn users_to_copy(&self, cache: &UserCache, before: &UserMap, after: &UserMap) -> UserMap {
        let mut copies = if cache.records.is_empty() { self.initial() } else { UserMap::new() };
        let is_default_stored = cache.records.contains_key(DEFAULT_USER)
            || cache.records.contains_key(&format!("{COPIED}{DEFAULT_USER}"));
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
        let _saving = tombolo_io::task::block_on(self.saving.lock());
        self.refresh();
        let mut users = self.stored(&lock(&self.cache));
        users.entry(DEFAULT_USER.to_owned()).or_insert_with(unrestricted);
        file.write(&users)?;
        self.note_file(users);
        Ok(())
    }

    /// Records the current content of the ACL file, for the comparison in [`Users::overruled`].
    pub(crate) fn note_file(&self, users: UserMap) {
        *lock(&self.in_file) = self.with_default(users);
    }

    /// Returns true if `rules` try to remove the password that the configuration gives the user
    /// `default`. That password would stay valid regardless, so the command must be refused.
    pub(crate) fn would_revoke_configured_password(&self, rules: &[&[u8]]) -> bool {
        let Some(password) = &self.password else { return false };
        let mut user = User::clone(&self.default_user());
        user.apply_all(rules, self.commands).is_ok() && user.is_on() && !user.accepts_hash(password)
    }

    /// Returns a warning for each way in which the cluster's users override this node's ACL file or
    /// password.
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
        let first: Vec<_> = names.iter().take(MAX_LISTED_USERS).collect();
        let more = if names.len() > MAX_LISTED_USERS { " and more" } else { "" };
        (!names.is_empty()).then(|| {
            format!(
                "the ACL file {path} is ignored, because the cluster already has users, which \
                 differ from the file in {first:?}{more}. Run ACL LOAD to apply the file, or ACL \
                 SAVE to overwrite the file with the cluster's users"
            )
        })
    }
}

/// The parsed content of the users' table, from the time when its checksum was `fingerprint`.
#[derive(Default)]
struct UserCache {
    table: Option<RawTable>,
    fingerprint: u64,
    /// Each record with its parsed user. The user of a record that ends in [`DELETED`] has only
    /// an id.
    records: BTreeMap<String, (Vec<u8>, Arc<User>)>,
    users: Arc<UserMap>,
    deleted: Arc<DeletedUsers>,
}

impl UserCache {
    /// Returns the users that the records prove to be deleted; see [`DeletedUsers`].
    fn deleted_users(&self) -> DeletedUsers {
        let mut deleted = DeletedUsers::default();
        for (name, (text, user)) in self.records.iter().filter(|(key, _)| !key.contains(' ')) {
            // If the user exists with the id N, then the user with the id N - 1, if there was one,
            // has been deleted.
            let is_deleted = text.ends_with(DELETED.as_bytes());
            if let Some(id) = user.id.checked_sub(u64::from(!is_deleted)) {
                deleted.insert(name, id);
            }
        }
        deleted
    }
}

/// Returns the keys of the two records with a user's credentials and permissions.
fn change_keys(name: &str, id: u64) -> [String; 2] {
    ["credentials", "rights"].map(|part| format!("{part} {id} {name}"))
}

fn unrestricted() -> Arc<User> {
    Arc::new(User::unrestricted())
}

/// Returns the number that identifies a user in its leases. It is the same on every node.
///
/// If the number came from the name alone, then after `ACL DELUSER chat` and `ACL SETUSER chat` the
/// new user would own the leases of the old one. So it has 48 bits of a hash of the name, and 16
/// bits of the user's id. The default user cannot be deleted, and has the number 0.
pub(crate) fn user_number(name: &str, id: u64) -> u64 {
    if name == DEFAULT_USER {
        0
    } else {
        (ClientContext::number_of(name) & !ID_BITS) | (id & ID_BITS)
    }
}

/// The users that are proven to be deleted, so that their leases may be revoked.
///
/// It is not enough that a node does not know a user. Users and leases are in different tables, so
/// node B may receive the lease of a new user before the user. The proof is the user's record:
/// either it says `deleted`, or it has a later id than the lease.
#[derive(Default)]
struct DeletedUsers {
    /// For each user name, the id of the latest deleted user of that name. The map's key is the
    /// hash of the name, as it appears in a [`user_number`].
    latest_ids: BTreeMap<u64, u16>,
}

impl DeletedUsers {
    /// Notes that the user `name` with this id, and all earlier users of that name, were deleted.
    fn insert(&mut self, name: &str, id: u64) {
        if name != DEFAULT_USER {
            self.latest_ids.insert(user_number(name, 0), id as u16);
        }
    }

    fn is_empty(&self) -> bool {
        self.latest_ids.is_empty()
    }

    /// Returns true if the user with this [number](user_number) was deleted.
    fn contains(&self, number: u64) -> bool {
        // Ids wrap around, so they are compared as serial numbers (RFC 1982).
        let covers = |latest: &u16| latest.wrapping_sub(number as u16) < 1 << 15;
        self.latest_ids.get(&(number & !ID_BITS)).is_some_and(covers)
    }
}

// The ACL file.

/// Name of the user that clients act as before they authenticate.
pub(crate) const DEFAULT_USER: &str = "default";

/// Maximum number of users that a summary or a warning lists.
const MAX_LISTED_USERS: usize = 20;

/// Users, by name.
pub(crate) type UserMap = BTreeMap<String, Arc<User>>;

/// An ACL file, with the users that it contained when read. `Debug` omits the users, because they
/// include password hashes.
#[derive(Clone)]
pub struct AclFile {
    path: PathBuf,
    pub(crate) users: UserMap,
    /// Length of the shortest password that the file has in plain text.
    shortest_password: Option<usize>,
}

impl fmt::Debug for AclFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AclFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl AclFile {
    /// Reads an ACL file, whose rules may name `commands`.
    pub(crate) fn read(path: &Path, commands: &CommandTable) -> Result<AclFile, AclFileError> {
        let text = disk::read(path)
            .map_err(|error| AclFileError::Read { path: path.to_owned(), error })?;
        let users =
            parse(&text, &path.display().to_string(), commands).map_err(AclFileError::Lines)?;
        let words = text.split(u8::is_ascii_whitespace);
        let shortest_password = words.filter_map(|it| Some(it.strip_prefix(b">")?.len())).min();
        Ok(AclFile { path: path.to_owned(), users, shortest_password })
    }

    /// Returns the length of the shortest password that the file has in plain text.
    #[must_use]
    pub fn shortest_password(&self) -> Option<usize> {
        self.shortest_password
    }

    /// True if clients must authenticate, because the user `default` has a password or is off.
    #[must_use]
    pub fn default_needs_password(&self) -> bool {
        self.users.get(DEFAULT_USER).is_some_and(|user| !user.needs_no_password())
    }

    /// Describes each user's permissions, without passwords. Only the first 20 users are listed.
    pub fn summary(&self) -> impl Iterator<Item = String> {
        let more = self.users.len().saturating_sub(MAX_LISTED_USERS);
        let rest = (more > 0).then(|| format!("and {more} more users"));
        let users = self.users.iter().take(MAX_LISTED_USERS);
        users.map(|(name, user)| format!("user {name}: {}", user.summary())).chain(rest)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the content of the file. Only its owner can read it, because it has hashes of
    /// passwords.
    pub(crate) fn write(&self, users: &UserMap) -> io::Result<()> {
        disk::save(&self.path, &lines(users))
    }
}

/// The error of reading an ACL file. No user was changed.
#[derive(Debug, thiserror::Error)]
pub enum AclFileError {
    /// The file cannot be read.
    #[error("Error loading ACLs, opening file '{}': {error}", .path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// The file has invalid lines.
    #[error(
        "{0}WARNING: ACL errors detected, no change to the previously active ACL rules was \
         performed"
    )]
    Lines(String),
}

/// Formats a user as a line of the ACL file.
pub(crate) fn line(name: &str, user: &User) -> Vec<u8> {
    [&b"user"[..], name.as_bytes(), &user.describe()[..]].join(&b' ')
}

fn lines(users: &UserMap) -> Vec<u8> {
    users.iter().flat_map(|(name, user)| [line(name, user), b"\n".to_vec()]).flatten().collect()
}

/// Parses the lines of a file. The error names every wrong line.
fn parse(text: &[u8], file: &str, commands: &CommandTable) -> Result<UserMap, String> {
    let mut users = UserMap::new();
    let mut errors = String::new();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        if line.is_empty() {
            continue;
        }
        // Writing to a string cannot fail.
        let _ = match parse_line(line, commands) {
            Ok((name, _)) if users.contains_key(&name) => {
                write!(errors, "WARNING: Duplicate user '{name}' found on line {number}. ")
            }
            Ok((name, user)) => {
                users.insert(name, Arc::new(user));
                Ok(())
            }
            Err(error) => write!(errors, "{file}:{number}{error} "),
        };
    }
    if errors.is_empty() { Ok(users) } else { Err(errors) }
}

fn parse_line(line: &[u8], commands: &CommandTable) -> Result<(String, User), String> {
    let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [b"user", name, rules @ ..] = &words[..] else {
        return Err(" should start with user keyword followed by the username.".to_owned());
    };
    let text = String::from_utf8(name.to_vec()).ok().filter(|name| !has_spaces(name.as_bytes()));
    let Some(name) = text else {
        let name = String::from_utf8_lossy(name);
        return Err(format!(": username '{name}' contains invalid characters."));
    };
    let mut user = User::default();
    // The error text omits the rule, which may contain a password.
    user.apply_all(rules, commands).map_err(|error| format!(": {}.", error.without_secret()))?;
    Ok((name, user))
}

// The ACL log.

/// Default of the maximum number of entries in the log.
const DEFAULT_MAX_ENTRIES: usize = 128;
/// Number of recent entries that are searched for an equal refusal. If there is one, its count is
/// increased instead of adding an entry.
const MAX_SEARCHED_ENTRIES: usize = 10;
/// Maximum number of bytes that are kept of a key, a channel or a user name.
const OBJECT_BYTES: usize = 1024;

/// Context in which a command was refused. The names are Redis's, except for HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Context {
    TopLevel,
    Multi,
    Script,
    Http,
}

impl Context {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Context::TopLevel => "toplevel",
            Context::Multi => "multi",
            Context::Script => "lua",
            Context::Http => "http",
        }
    }
}

/// The reasons that `INFO` counts, each with its name in the field `acl_access_denied_…`.
const COUNTED_REASONS: [(&str, &str); 4] =
    [("auth", "auth"), ("command", "cmd"), ("key", "key"), ("channel", "channel")];

/// An entry of the log: one or more equal refusals.
#[derive(Clone, Debug)]
pub(crate) struct AclLogEntry {
    pub(crate) id: u64,
    pub(crate) count: u64,
    /// Times of the first and the latest refusal, in Unix milliseconds.
    pub(crate) created: u64,
    pub(crate) updated: u64,
    pub(crate) refusal: Refusal,
}

/// A command, a request or a login that was refused.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    /// Reason for the refusal: `command`, `key`, `channel`, `database`, or `auth`.
    pub(crate) reason: &'static str,
    pub(crate) context: Context,
    /// The refused command, key or channel.
    pub(crate) object: Vec<u8>,
    pub(crate) user: String,
    /// Description of the client, in the format of CLIENT LIST.
    pub(crate) client: String,
    pub(crate) latest: Instant,
}

/// The refusals of a node, which `ACL LOG` shows. It keeps 128 entries by default.
#[derive(Debug)]
pub struct AclLog {
    /// Maximum number of entries: the setting `acllog-max-len`.
    pub(crate) max_entries: AtomicUsize,
    entries: Mutex<VecDeque<AclLogEntry>>,
    next_id: AtomicU64,
    /// Number of refusals for each reason of [`COUNTED_REASONS`].
    totals: [AtomicU64; 4],
    wrong_passwords: Mutex<WrongPasswords>,
}

impl Default for AclLog {
    fn default() -> AclLog {
        AclLog {
            max_entries: DEFAULT_MAX_ENTRIES.into(),
            entries: Mutex::default(),
            next_id: AtomicU64::default(),
            totals: Default::default(),
            wrong_passwords: Mutex::default(),
        }
    }
}

impl AclLog {
    /// Logs a warning about a wrong password. Attempts in quick succession share one warning.
    pub(crate) fn warn_of_wrong_password(&self, client: SocketAddr) {
        let mut wrong = lock(&self.wrong_passwords);
        wrong.count += 1;
        if wrong.logged.is_none_or(|at| at.elapsed() >= WRONG_PASSWORD_LOG_INTERVAL) {
            let count = wrong.count;
            let noun = if count == 1 { "login" } else { "logins" };
            tracing::warn!(
                "refused {count} {noun} with a wrong password, the latest from {client}; ACL LOG \
                 lists the attempts"
            );
            *wrong = WrongPasswords { count: 0, logged: Some(Instant::now()) };
        }
    }

    pub(crate) fn add(&self, mut new: Refusal) {
        new.object.truncate(OBJECT_BYTES);
        new.object.shrink_to_fit();
        // Truncate the name, because a client that fails to authenticate can send a name of any
        // length.
        new.user = quoted(new.user.as_bytes(), OBJECT_BYTES);
        if let Some(at) = COUNTED_REASONS.iter().position(|(reason, _)| *reason == new.reason) {
            self.totals[at].fetch_add(1, Relaxed);
        }
        let mut entries = lock(&self.entries);
        let is_same = |AclLogEntry { refusal: old, .. }: &AclLogEntry| {
            old.reason == new.reason
                && old.context == new.context
                && old.object == new.object
                && old.user == new.user
                && new.latest.duration_since(old.latest) <= ACL_LOG_GROUPING_WINDOW
        };
        let known = entries.iter().take(MAX_SEARCHED_ENTRIES).position(is_same);
        // An equal entry moves to the front, and keeps its count.
        let old = known.and_then(|index| entries.remove(index));
        let updated = unix_millis();
        entries.push_front(AclLogEntry {
            id: old.as_ref().map_or_else(|| self.next_id.fetch_add(1, Relaxed), |old| old.id),
            count: old.as_ref().map_or(1, |old| old.count + 1),
            created: old.map_or(updated, |old| old.created),
            updated,
            refusal: new,
        });
        entries.truncate(self.max_entries.load(Relaxed));
    }

    /// Returns up to `max_entries` entries, the newest first.
    pub(crate) fn latest(&self, max_entries: usize) -> Vec<AclLogEntry> {
        lock(&self.entries).iter().take(max_entries).cloned().collect()
    }

    /// The number of refusals for each reason, by its name in INFO.
    pub(crate) fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        COUNTED_REASONS
            .iter()
            .zip(&self.totals)
            .map(|((_, name), total)| (*name, total.load(Relaxed)))
    }

    pub(crate) fn reset_totals(&self) {
        self.totals.iter().for_each(|total| total.store(0, Relaxed));
    }

    pub(crate) fn clear(&self) {
        lock(&self.entries).clear();
    }
}

#[derive(Debug, Default)]
struct WrongPasswords {
    /// Number of refused logins since the last warning in the node's log.
    count: u64,
    /// Time of the last warning in the node's log.
    logged: Option<Instant>,
}

// Configured passwords.

/// A configured password. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl From<String> for Password {
    fn from(password: String) -> Password {
        Password(password)
    }
}

impl Deref for Password {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("withheld")
    }
}

impl From<&str> for Password {
    fn from(password: &str) -> Password {
        Password(password.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::Duration;

    use tokio::time::Instant;

    use super::{AclFile, AclLog, Context, DeletedUsers, Password, Refusal, parse, user_number};

    #[test]
    fn a_deletion_covers_the_earlier_users_of_its_name_and_no_others() {
        for id in [1, 7, 65_535, 65_536, 65_537] {
            let mut deleted = DeletedUsers::default();
            deleted.insert("chat", id);
            let found = [id - 1, id, id + 1].map(|id| deleted.contains(user_number("chat", id)));
            assert_eq!(found, [true, true, false], "{id}");
            assert!(!deleted.contains(user_number("shop", id)));
            assert!(!deleted.contains(user_number("default", id)));
        }
    }

    #[test]
    fn a_file_is_written_as_it_was_read() {
        let dir = std::env::temp_dir().join(format!("tombolo-acl-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let path = dir.join("users.acl");
        fs::write(&path, "\nuser a on >secret ~a:* +get\r\n  user default off\n").unwrap();
        let file = AclFile::open(&path).unwrap();
        let summary: Vec<_> = file.summary().collect();
        assert_eq!(summary, ["user a: ~a:* resetchannels -@all +get", "user default: off"]);
        assert!(file.default_needs_password());
        file.write(&file.users).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("user a on sanitize-payload #2bb80d537b1da3e38bd30361aa855686"));
        assert!(!text.contains("secret"));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(AclFile::open(&path).unwrap().users, file.users);
        fs::remove_dir_all(&dir).unwrap();
        assert!(AclFile::open(&path).unwrap_err().to_string().contains("opening file"));
        assert!(file.write(&file.users).is_err());
    }

    #[test]
    fn every_wrong_line_is_named_without_its_passwords() {
        let text = b"user a on\nuser a off\nfoo\nuser b +nonsense\nuser c <secret\nuser d (+get";
        let errors = parse(text, "f", &crate::resp::commands::TABLE).unwrap_err();
        for part in [
            "Duplicate user 'a' found on line 2. ",
            "f:3 should start with user keyword followed by the username. ",
            "f:4: Error in applying operation '+nonsense': Unknown command or category",
            "f:5: The password you are trying to remove from the user does not exist. ",
            "f:6: Unmatched parenthesis",
        ] {
            assert!(errors.contains(part), "{part:?} is not in {errors:?}");
        }
        assert!(!errors.contains("secret"));
    }

    #[test]
    fn equal_refusals_are_counted_together() {
        let log = AclLog::default();
        let start = Instant::now();
        let refuse = |object: &[u8], seconds| {
            let object = object.to_vec();
            let latest = start + Duration::from_secs(seconds);
            let [user, client] = ["u", "c"].map(str::to_owned);
            let context = Context::TopLevel;
            log.add(Refusal { reason: "key", context, object, user, client, latest });
        };
        refuse(b"a", 0);
        refuse(b"b", 1);
        refuse(b"a", 60);
        refuse(b"b", 62);
        let entries = log.latest(9);
        let seen: Vec<_> =
            entries.iter().map(|it| (&it.refusal.object[..], it.count, it.id)).collect();
        assert_eq!(seen, [(&b"b"[..], 1, 2), (b"a", 2, 0), (b"b", 1, 1)]);
        let [user, client] = ["ü".repeat(9_999), String::new()];
        let object = Vec::new();
        let context = Context::TopLevel;
        log.add(Refusal { reason: "auth", context, object, user, client, latest: start });
        assert_eq!(log.latest(1)[0].refusal.user.len(), 1_024);
        (0..200).for_each(|number: u32| refuse(&number.to_be_bytes(), 0));
        assert_eq!(log.latest(usize::MAX).len(), 128);
        log.clear();
        assert!(log.latest(1).is_empty());
    }

    #[test]
    fn a_password_is_not_printed() {
        assert_eq!(format!("{:?}", Password::from("secret")), "withheld");
    }
}
