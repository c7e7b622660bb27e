//! Rights of HTTP requests. Each request needs the same rights as a command of the Redis protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::http::StatusCode;
use tombolo::Node;
use tombolo::raw::RawTable;
use tombolo_data::CollectionType;
use tombolo_redis::acl::{Denied, Request, User};
use tombolo_redis::protocol::Command;
use tombolo_redis::spec::{Spec, WHILE_JOINING};

use super::given::{Given, name_of};
use super::response::ApiError;
use super::settings::Access;
use super::state::ApiState;
use crate::resp::acl::log::{self, Context};
use crate::resp::commands::TABLE;
use crate::{databases, operate};

/// Prefix of all paths that read or change data.
const API: &str = "/api/v1/";

/// For each API path, the command whose rights it needs. Unlisted paths need an unrestricted user.
const COMMANDS: &[(&str, &str)] = &[
    ("status", "tombolo|status"),
    ("status/live", "tombolo|status"),
    ("slowlog", "slowlog|get"),
    ("record", "get"),
    ("record/members", "get"),
    ("records", "scan"),
    ("records/set", "set"),
    ("records/delete", "del"),
    ("watch", "scan"),
    ("tables", "tombolo|tables"),
    ("tables/create", "tombolo|create"),
    ("tables/alter", "tombolo|alter"),
    ("tables/drop", "tombolo|drop"),
    ("tables/approve", "tombolo|approve"),
    ("tables/choose", "tombolo|choose"),
    ("members/forget", "tombolo|forget"),
    ("conflicts", "tombolo|conflicts"),
    ("conflicts/resolve", "tombolo|resolve"),
    ("conflicts/undo", "tombolo|undo"),
    ("converged", "tombolo|converged"),
    ("digest", "tombolo|fingerprint"),
];

/// Text that stands in for the command name when a request that needs all rights is refused.
const EVERY_COMMAND: &str = "every command";

impl Access {
    /// Adds a refusal of the client at `peer` to ACL LOG.
    pub(super) fn log(&self, peer: SocketAddr, user: &str, reason: &'static str, object: &[u8]) {
        self.refusals.add(log::Refusal {
            reason,
            context: Context::Http,
            object: object.to_vec(),
            user: user.to_owned(),
            client: format!("id=0 addr={peer} user={user}"),
            latest: Instant::now(),
        });
    }
}

/// The user that a request comes from.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) name: String,
    pub(super) user: Arc<User>,
    pub(super) state: Arc<ApiState>,
    peer: SocketAddr,
    /// Command whose rights the request needs. `None` if it needs all rights.
    command: Option<&'static Spec>,
}

impl Caller {
    pub(super) fn new(
        state: Arc<ApiState>,
        name: String,
        user: Arc<User>,
        peer: SocketAddr,
        path: &str,
    ) -> Caller {
        let known = path.strip_prefix(API).and_then(|path| {
            COMMANDS.iter().find(|(known, _)| *known == path).map(|(_, command)| *command)
        });
        let command = known.and_then(|command| TABLE.named(command.as_bytes()));
        Caller { name, user, state, peer, command }
    }

    pub(super) fn node(&self) -> &Node {
        &self.state.node
    }

    /// Looks up a table and a key in it, if the user has the rights on both.
    pub(super) fn locate(&self, name: &str, key: Given) -> Result<(RawTable, Vec<u8>), ApiError> {
        let found = operate::table(self.node(), name).and_then(|table| {
            let key = key.key(&table)?;
            Ok((table, key))
        });
        // The rights come first, because an error tells something about the table.
        let key_name = match &found {
            Ok((table, key)) => name_of(table, key),
            Err(_) => key.bytes().into(),
        };
        self.check(Some(name), Some(&key_name))?;
        Ok(found?)
    }

    /// Looks up a table to read it, if the user has the rights on the table.
    pub(super) fn filled_table(&self, name: &str) -> Result<RawTable, ApiError> {
        self.check(Some(name), None)?;
        Ok(operate::filled_table(self.node(), name)?)
    }

    /// Returns false once the user has been changed or deleted. The user's streams must end then.
    pub(super) fn is_current(&self) -> bool {
        let same = |user: Arc<User>| {
            // Reloading the users may allocate an unchanged user anew, so compare the rules as
            // well.
            Arc::ptr_eq(&user, &self.user) || user == self.user
        };
        self.state.users.find(&self.name).is_some_and(same)
    }

    /// Checks that the user may use this path at all. Handlers check the table and the key.
    pub(super) fn check_path(&self, path: &str, is_joining: bool) -> Result<(), ApiError> {
        // The cluster may have revoked the credentials that this node still knows from its files.
        let works =
            !path.starts_with(API) || self.command.is_some_and(|spec| spec.has(WHILE_JOINING));
        if is_joining && !works {
            let error = "this node has not joined its cluster yet; /ready says what it waits for";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error));
        }
        let is_open = !path.starts_with(API) || self.user.is_unrestricted();
        if is_open || self.command.is_some_and(|spec| self.user.may_run(spec)) {
            return Ok(());
        }
        let command = self.command.map_or(EVERY_COMMAND, |spec| spec.name);
        self.log(Denied::Command, command.as_bytes());
        Err(self.refusal(command))
    }

    /// Checks the user's rights on the request's table and key. Without a table, the request
    /// concerns all tables.
    pub(super) fn check(&self, table: Option<&str>, key: Option<&[u8]>) -> Result<(), ApiError> {
        let checked = match self.command {
            Some(spec) => self.permits(spec, table, key),
            None if self.user.is_unrestricted() => Ok(()),
            None => Err(Denied::Command),
        };
        let Err(denied) = checked else { return Ok(()) };
        let command = self.command.map_or(EVERY_COMMAND, |spec| spec.name);
        let object = key.filter(|_| matches!(denied, Denied::Key(_)));
        self.log(denied, object.unwrap_or(command.as_bytes()));
        // The refusal names the missing right, for the administrator who can grant it.
        let table = table.map_or(String::new(), |table| format!(" in table {table:?}"));
        let key = if key.is_some() { ", for this key" } else { "" };
        Err(self.refusal(&format!("{command}{table}{key}")))
    }

    /// True if the user may read a key.
    pub(super) fn may_read(&self, table: &str, key: &[u8]) -> bool {
        self.may_call("get", table, key)
    }

    /// True if the user may read all members of a collection.
    pub(super) fn may_read_members(&self, table: &str, key: &[u8], of: CollectionType) -> bool {
        let command = match of {
            CollectionType::Counter => "get",
            CollectionType::Hash => "hgetall",
            CollectionType::Set => "smembers",
            CollectionType::SortedSet => "zrange",
            CollectionType::List => "lrange",
            CollectionType::Stream => "xrange",
        };
        self.may_call(command, table, key)
    }

    /// Checks that the user may read all members of a collection.
    pub(super) fn check_members(
        &self,
        table: &str,
        key: &[u8],
        of: CollectionType,
    ) -> Result<(), ApiError> {
        match self.may_read_members(table, key, of) {
            true => Ok(()),
            false => Err(self.refusal("the command that reads all members of this type")),
        }
    }

    fn may_call(&self, command: &str, table: &str, key: &[u8]) -> bool {
        let permits = |spec| self.permits(spec, Some(table), Some(key)).is_ok();
        self.user.is_unrestricted() || TABLE.named(command.as_bytes()).is_some_and(permits)
    }

    fn permits(
        &self,
        spec: &'static Spec,
        table: Option<&str>,
        key: Option<&[u8]>,
    ) -> Result<(), Denied> {
        if self.user.is_unrestricted() {
            return Ok(());
        }
        // Build the equivalent Redis command, so that the same ACL check applies.
        let mut words: Vec<&[u8]> = spec.name.split('|').map(str::as_bytes).collect();
        // TOMBOLO subcommands take the table as an argument; plain Redis commands do not.
        if words.len() > 1 {
            words.extend(table.map(str::as_bytes));
        }
        words.extend(key);
        let command: Command = words.into_iter().collect();
        let table = table.unwrap_or_default();
        let database = |number| databases::table_name(self.node(), number);
        let request = Request { spec, args: command.args(), table, database: &database };
        self.user.check(&request)
    }

    /// Returns the classes of requests that the user may make. The dashboard offers only these.
    pub(super) fn classes(&self) -> Vec<String> {
        let may = |command: &str| {
            TABLE.named(command.as_bytes()).is_some_and(|spec| self.user.may_run(spec))
        };
        let classes = [
            ("read", may("get") && may("scan")),
            ("set", may("set")),
            ("delete", may("del")),
            ("slowlog", may("slowlog|get")),
            ("write", may("set") && may("del") && may("tombolo|resolve")),
            ("operate", may("tombolo|alter")),
            ("drill", self.user.is_unrestricted()),
        ];
        classes.iter().filter(|(_, may)| *may).map(|(class, _)| (*class).to_owned()).collect()
    }

    fn log(&self, denied: Denied, object: &[u8]) {
        self.state.settings.access.log(self.peer, &self.name, denied.reason(), object);
    }

    fn refusal(&self, what: &str) -> ApiError {
        let name = &self.name;
        let error = format!(
            "the user {name} has no right to this: it needs {what}; ACL SETUSER can allow it"
        );
        ApiError::new(StatusCode::FORBIDDEN, error)
    }
}

#[cfg(test)]
mod tests {
    use super::{COMMANDS, TABLE};

    #[test]
    fn every_command_exists() {
        for (path, command) in COMMANDS {
            assert!(TABLE.named(command.as_bytes()).is_some(), "{path}");
        }
    }
}
