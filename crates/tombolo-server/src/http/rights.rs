//! Rights of HTTP requests. Each request needs the same rights as a command of the Redis protocol.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use tokio::time::Instant;
use tombolo_data::CollectionType;
use tombolo_node::{Node, RawTable, Status};
use tombolo_redis::acl::{Denied, User};
use tombolo_redis::spec::{Spec, WHILE_JOINING};

use super::budget::{Budget, Share};
use super::given::Given;
use super::response::ApiError;
use super::settings::Access;
use super::state::ApiState;
use crate::operate;
use crate::resp::acl::log::{self, Context};
use crate::resp::commands::TABLE;
use crate::rights::Rights;

/// The rights that a route needs.
#[derive(Clone, Copy)]
pub(super) enum Needs {
    /// No user. For probes and scrapers; such a route must not show a record.
    Nothing,
    /// Any user.
    Login,
    /// The rights of a command of the Redis protocol.
    Command(&'static Spec),
    /// All rights. Backup and restore check them again for each piece.
    Everything,
}

/// Interval at which a request that waits looks at its user.
pub(super) const LOOK: Duration = Duration::from_millis(250);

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
    pub(super) peer: SocketAddr,
    pub(super) needs: Needs,
    /// The memory of the request's connection.
    pub(super) budget: Arc<Budget>,
    /// The memory of the parameters, which is charged for as long as the request runs.
    pub(super) request: Option<Arc<Share>>,
}

impl Caller {
    pub(super) fn rights(&self) -> Rights<'_> {
        Rights { user: &self.user, node: self.node(), commands: &TABLE }
    }

    /// Returns the node's status, without the keys that the user may not read.
    pub(super) fn status(&self) -> Status {
        let mut status = self.state.status();
        self.rights().hide_in(&mut status.tables);
        status
    }

    pub(super) fn node(&self) -> &Node {
        &self.state.node
    }

    /// Looks up a table and a key in it, if the user has the rights on both. `named` returns the
    /// name that the rights go by.
    pub(super) fn locate(
        &self,
        name: &str,
        key: Given,
        named: for<'k> fn(&RawTable, &'k [u8]) -> Cow<'k, [u8]>,
    ) -> Result<(RawTable, Vec<u8>), ApiError> {
        let found = operate::table(self.node(), name).and_then(|table| {
            let key = key.key(&table)?;
            Ok((table, key))
        });
        // The rights come first, because an error tells something about the table.
        let key_name = match &found {
            Ok((table, key)) => named(table, key),
            Err(_) => key.bytes().into(),
        };
        self.check(Some(name), Some(&key_name))?;
        Ok(found?)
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

    /// Takes over changes of the user, and checks the route again. Fails if the user was deleted.
    pub(super) fn follow_user(&mut self) -> Result<(), ApiError> {
        let user = self.state.users.find(&self.name).filter(|user| user.id == self.user.id);
        self.user = user.ok_or_else(|| {
            ApiError::new(StatusCode::FORBIDDEN, format!("the user {} was deleted", self.name))
        })?;
        self.check_route(false)
    }

    /// Resolves once the user is deleted, or has lost the command of the route.
    pub(super) async fn revoked(mut self) -> ApiError {
        loop {
            tokio::time::sleep(LOOK).await;
            if self.follow_user().is_err() {
                let error = "the user's ACL permissions were revoked during the request; the \
                             request may or may not have taken effect";
                return ApiError::new(StatusCode::FORBIDDEN, error);
            }
        }
    }

    /// Checks that the user may use the route at all.
    pub(super) fn check_route(&self, is_joining: bool) -> Result<(), ApiError> {
        let (command, is_allowed, works_early) = match self.needs {
            Needs::Nothing | Needs::Login => return Ok(()),
            Needs::Command(spec) => (spec.name, self.user.may_run(spec), spec.has(WHILE_JOINING)),
            Needs::Everything => (EVERY_COMMAND, self.user.is_unrestricted(), false),
        };
        // The cluster may have revoked the credentials that this node still knows from its files.
        // It may also have granted a right that has not arrived yet.
        if is_joining && !(works_early && is_allowed) {
            let error = "this node has not joined its cluster yet; GET /ready shows what the node \
                         is waiting for";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error));
        }
        if is_allowed {
            return Ok(());
        }
        self.log(Denied::Command, command.as_bytes());
        Err(self.refusal(command))
    }

    /// Checks the user's rights on the request's table and key. Without a table, the request
    /// concerns all tables.
    pub(super) fn check(&self, table: Option<&str>, key: Option<&[u8]>) -> Result<(), ApiError> {
        let (command, checked) = match self.needs {
            Needs::Command(spec) => (spec.name, self.rights().permit(spec, table, key)),
            _ if self.user.is_unrestricted() => return Ok(()),
            _ => (EVERY_COMMAND, Err(Denied::Command)),
        };
        let Err(denied) = checked else { return Ok(()) };
        let object = key.filter(|_| matches!(denied, Denied::Key(_)));
        self.log(denied, object.unwrap_or(command.as_bytes()));
        // The refusal names the missing right, for the administrator who can grant it.
        let table = table.map_or(String::new(), |table| format!(" in table {table:?}"));
        let key = if key.is_some() { ", for this key" } else { "" };
        Err(self.refusal(&format!("{command}{table}{key}")))
    }

    /// Checks that the user may read all members of a collection.
    pub(super) fn check_members(
        &self,
        table: &RawTable,
        key: &[u8],
        of: CollectionType,
    ) -> Result<(), ApiError> {
        match self.rights().may_read(table, key, Some(of)) {
            true => Ok(()),
            false => Err(self.refusal("the command that reads all members of this type")),
        }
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
            ("inject_faults", self.user.is_unrestricted()),
        ];
        classes.iter().filter(|(_, may)| *may).map(|(class, _)| (*class).to_owned()).collect()
    }

    fn log(&self, denied: Denied, object: &[u8]) {
        self.state.settings.access.log(self.peer, &self.name, denied.reason(), object);
    }

    fn refusal(&self, what: &str) -> ApiError {
        let name = &self.name;
        let error = format!(
            "user {name} has no permission for this request, which needs {what}; an administrator \
             can grant that with ACL SETUSER"
        );
        ApiError::new(StatusCode::FORBIDDEN, error)
    }
}
