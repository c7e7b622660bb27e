//! What stands between a request and its handler: the options of the HTTP interface, its limits,
//! and the check of the user and the permissions.
//!
//! All handlers share one [`ApiState`].
//!
//! # Limits
//!
//! HTTP runs inside a node that also serves applications, so expensive requests must not pile up.
//! Most of [`ApiState`] therefore limits how many of them run at once. There are two kinds of
//! limit. A long request, such as a backup, is refused when its [`ConcurrencyLimit`] is reached. A
//! short one, such as a search, waits for a permit of its semaphore.
//!
//! # Authentication and permissions
//!
//! Health, readiness and metrics are public. Any other request needs the name and password of one
//! of the cluster's users. A request from the same machine may omit them, and then runs as the user
//! `default`. Because a browser on that machine could be tricked into sending one, the `Origin` and
//! `Host` headers are checked too.
//!
//! HTTP has no permissions of its own. Each route needs those of a Redis command ([`RouteAccess`]).
//! For example, a user with `+get ~orders:*` may read the record `orders:7`, but not `users:7`. The
//! middleware [`check`] tests the command, and passes a [`Caller`] to the handler, through which
//! the table and the key are checked.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use tombolo_data::CollectionType;
use tombolo_io::current;
use tombolo_io::net::Stream;
use tombolo_io::tls::ServerTls;
use tombolo_node::{Node, RawTable, Status};
use tombolo_redis::acl::{Denied, User};
use tombolo_redis::spec::{Spec, WHILE_JOINING};

use super::budget::{ConnectionBudget, MemoryShare};
use super::connection::ConnectionActivity;
use super::metrics::{History, MetricsCache};
use super::request::KeyOrValue;
use super::response::ApiError;
use super::view::RestoringView;
use crate::admin;
use crate::permissions::RecordPermissions;
use crate::resp::acl::{self, AclFile, AclLog, Context, DEFAULT_USER, Password, Users};
use crate::resp::commands::TABLE;
use crate::resp::{ServerMetrics, risky_uses};
use crate::timeouts::{HTTP_USER_POLL_INTERVAL, WRONG_PASSWORD_DELAY};

/// State shared by all handlers.
pub(super) struct ApiState {
    pub(super) node: Node,
    pub(super) settings: HttpSettings,
    pub(super) users: Users,
    /// Admits one `/api/v1/digest` at a time, because each walks an entire table to compute its
    /// checksums.
    pub(super) walk: Arc<Semaphore>,
    /// Admits two searches at a time.
    pub(super) searches: Arc<Semaphore>,
    /// Limits the backups. If a client stops reading, its backup keeps the latest chunks in memory
    /// until the connection closes.
    pub(super) backups: ConcurrencyLimit,
    /// Exempts one backup at a time from the memory budget for clients. On a node at its memory
    /// limit, that budget may be smaller than a single value that the backup must copy.
    pub(super) backup_loan: Arc<Semaphore>,
    /// Limits the restores. Each keeps the incoming record in memory.
    pub(super) restores: ConcurrencyLimit,
    restoring: Mutex<Vec<watch::Receiver<RestoringView>>>,
    /// Limits the clients of `/api/v1/status/live`, such as dashboards. Each costs one status
    /// computation per second.
    pub(super) viewers: ConcurrencyLimit,
    /// Limits the clients that watch a table.
    pub(super) watches: ConcurrencyLimit,
    pub(super) history: History,
    pub(super) metrics_cache: MetricsCache,
}

impl ApiState {
    pub(super) fn new(node: Node, settings: HttpSettings) -> Arc<ApiState> {
        let Access { password, acl_file, .. } = &settings.access;
        Arc::new(ApiState {
            users: Users::new(node.clone(), &TABLE, password.as_deref(), acl_file.clone()),
            node,
            settings,
            walk: Arc::new(Semaphore::new(1)),
            searches: Arc::new(Semaphore::new(2)),
            backups: ConcurrencyLimit::new(
                8,
                "backups are already running, which is the limit; try again when one has finished",
            ),
            backup_loan: Arc::new(Semaphore::new(1)),
            restores: ConcurrencyLimit::new(
                2,
                "restores are already running, which is the limit; try again when one has finished",
            ),
            restoring: Mutex::default(),
            viewers: ConcurrencyLimit::new(
                32,
                "clients already follow the live status, which is the limit; close one, such as a \
                 dashboard tab",
            ),
            watches: ConcurrencyLimit::new(
                64,
                "clients already watch tables, which is the limit; close one of them",
            ),
            history: History::default(),
            metrics_cache: MetricsCache::default(),
        })
    }

    /// Returns the progress of the running restores, the oldest first.
    pub(super) fn restoring(&self) -> MutexGuard<'_, Vec<watch::Receiver<RestoringView>>> {
        let mut all = self.restoring.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|progress| progress.has_changed().is_ok());
        all
    }

    /// Returns the node's status, with what only the server knows: database numbers, the
    /// certificate for clients, and further warnings for `tombolo check`.
    pub(super) fn status(&self) -> Status {
        let mut status = crate::databases::status(&self.node);
        if let Some(tls) = &self.settings.tls {
            status
                .certificates
                .extend(tombolo_io::tls::certificate_statuses("clients", tls.expiries()));
        }
        status.risks.extend(crate::databases::hidden_databases(&self.node));
        status.risks.extend(risky_uses::risks(&self.node));
        status
    }

    fn is_password_of_default(&self, password: &[u8]) -> bool {
        let user = self.users.default_user();
        !user.needs_no_password() && user.accepts(password)
    }

    /// Authenticates a request, and returns its user with that user's name.
    fn identify(
        &self,
        request: &Request,
        peer: IpAddr,
    ) -> Result<(String, Arc<User>), AuthFailure> {
        let headers = request.headers();
        let claim = self.settings.access.decide(request.method(), headers, peer)?;
        let default = |user| (DEFAULT_USER.to_owned(), user);
        let PresentedCredentials::Credentials { name, password } = claim else {
            // If `default` has a password, only requests from this machine may omit it, even with
            // `Access::open`.
            let is_local = peer.to_canonical().is_loopback();
            let admits = |user: &Arc<User>| user.needs_no_password() || is_local && user.is_on();
            let user = Some(self.users.default_user()).filter(admits);
            return user.map(default).ok_or(AuthFailure::NoPassword);
        };
        // A bearer token is either the password of `default`, or has the form `user:password`.
        let is_token = name == DEFAULT_USER
            && password.contains(&b':')
            && !self.is_password_of_default(&password);
        let (name, password) = match split_user(&password) {
            (other, rest) if is_token && self.users.find(&other).is_some() => (other, rest),
            _ => (name, password),
        };
        let named = self.users.find(&name).map(|user| (name, user));
        // Tools that know only a password send an arbitrary or empty user name: treat it as
        // `default`.
        let (name, user) = named.unwrap_or_else(|| default(self.users.default_user()));
        // `accepts` also refuses a disabled user, so the reply does not reveal which check failed.
        if !user.accepts(&password) {
            // Never log an unknown user name: some tools send the password in that field.
            return Err(AuthFailure::WrongPassword { user: name });
        }
        if user.needs_no_password() {
            // A `nopass` user accepts every password, so the credentials prove nothing.
            self.settings.access.admit_without_password(headers, peer)?;
        }
        Ok((name, user))
    }
}

/// Limits how many requests of one kind, such as backups, run at the same time.
pub(super) struct ConcurrencyLimit {
    free: Arc<Semaphore>,
    refusal: String,
}

impl ConcurrencyLimit {
    fn new(limit: usize, are_taken: &str) -> ConcurrencyLimit {
        ConcurrencyLimit {
            free: Arc::new(Semaphore::new(limit)),
            refusal: format!("{limit} {are_taken}"),
        }
    }

    /// Returns a permit for one request, or refuses the request if the limit is reached.
    pub(super) fn take(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let permit = Arc::clone(&self.free).try_acquire_owned();
        permit.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, &self.refusal))
    }
}

/// Options of the HTTP interface.
#[derive(Clone, Debug)]
pub struct HttpSettings {
    /// Rules for requests other than those for health, readiness and metrics.
    pub access: Access,
    /// Certificate for clients. With one, clients on other machines must use TLS.
    pub tls: Option<ServerTls>,
    /// Whether requests may cut and restore links, to practise a partition. Default: false.
    pub fault_injection: bool,
    /// Maximum number of open connections. At the limit, the longest-idle connection is closed in
    /// favour of a new one. Default: 256.
    pub max_connections: usize,
    /// Access to the statistics of the node's Redis server, for the metrics and the dashboard.
    pub activity: Arc<ServerMetrics>,
}

impl Default for HttpSettings {
    /// Returns settings without a password or fault injection, and with enough connections for
    /// probes, scrapers and dashboards.
    fn default() -> HttpSettings {
        HttpSettings {
            access: Access::default(),
            tls: None,
            fault_injection: false,
            max_connections: 256,
            activity: Arc::default(),
        }
    }
}

/// Rules for requests that are not public.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Password of the user `default`.
    pub password: Option<Password>,
    /// ACL file. Its users apply until the first change of a user in the cluster.
    pub acl_file: Option<AclFile>,
    /// True if requests from other machines are also served without a password.
    pub open: bool,
    /// Host names of the node. A request without a password must be addressed to one of them, to
    /// `localhost` or to an IP address.
    pub hosts: Vec<String>,
    /// The log of wrong passwords and missing permissions, for `ACL LOG`.
    pub refusals: Arc<AclLog>,
}

// Authentication and permissions.

/// The name that errors and `ACL LOG` show instead of a command name, if a request needs an
/// unrestricted user.
const EVERY_COMMAND: &str = "every command";

/// The address of the client, which [`connection`](crate::http::connection) adds to every request.
#[derive(Clone, Copy)]
pub(super) struct ClientAddress(pub(super) SocketAddr);

/// If the process was suspended recently, for example by a migration of its virtual machine, waits
/// until the node has caught up with its peers. Fails if the client has disconnected meanwhile,
/// because the client may have sent a newer request to another node.
async fn wait_out_process_pause(node: &Node, stream: Option<Stream>) -> Result<(), ApiError> {
    let now = current().monotonic();
    if !node.may_have_delayed(now, now) {
        return Ok(());
    }
    node.wait_while_behind().await;
    if stream.is_some_and(|stream| stream.has_input_ended()) {
        let error = "the client disconnected while the node was paused; nothing was done";
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, error.to_owned()));
    }
    Ok(())
}

/// Middleware that authenticates a request, and refuses it unless its user may use the route.
pub(super) async fn check(
    State((state, needs)): State<(Arc<ApiState>, RouteAccess)>,
    Extension(ClientAddress(peer)): Extension<ClientAddress>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_public = matches!(needs, RouteAccess::Nothing);
    // Routes such as the status never wait, because an operator needs them to see that the node is
    // behind.
    let reads_tables = matches!(needs, RouteAccess::Command(spec) if !spec.has(WHILE_JOINING))
        || matches!(needs, RouteAccess::Everything);
    if reads_tables || !is_public && request.method() == Method::POST {
        let stream = request.extensions().get::<Stream>().cloned();
        if let Err(refusal) = wait_out_process_pause(&state.node, stream).await {
            return refusal.into_response();
        }
    }
    // Test whether this node knows the cluster's users before authenticating. In the other order,
    // those users could arrive in between, and a login that was checked only against the local ACL
    // file would count as checked against the cluster's users.
    let is_joining = !is_public && !state.users.are_known();
    let identified = (!is_public).then(|| state.identify(&request, peer.ip()));
    // Mark the connection of a public or unauthenticated request as idle, so that it may be closed
    // in favour of a new one. Otherwise such requests could occupy all connections, and block
    // health probes.
    if !matches!(identified, Some(Ok(_))) {
        request
            .extensions()
            .get::<Arc<ConnectionActivity>>()
            .into_iter()
            .for_each(|it| it.mark_idle());
    }
    let Some(identified) = identified else { return next.run(request).await };
    match identified {
        Ok((name, user)) => {
            let budget = request.extensions_mut().remove().expect("every connection has a budget");
            let caller = Caller { name, user, state, peer, needs, budget, request: None };
            if let Err(refusal) = caller.check_route(is_joining) {
                return refusal.into_response();
            }
            request.extensions_mut().insert(caller.clone());
            tokio::select! {
                biased;
                response = next.run(request) => response,
                // If the user loses the permission, drop the handler, which cancels a write that
                // waits at the leader.
                refusal = caller.revoked(), if matches!(needs, RouteAccess::Command(_)) => {
                    refusal.into_response()
                }
            }
        }
        Err(AuthFailure::WrongPassword { user }) => {
            state.settings.access.log(peer, &user, "auth", b"AUTH");
            state.settings.access.refusals.warn_of_wrong_password(peer);
            // A wait for each wrong password makes guessing slow.
            tokio::time::sleep(WRONG_PASSWORD_DELAY).await;
            unauthorized("wrong user name or password")
        }
        Err(AuthFailure::NoPassword) => unauthorized(
            "authentication required: send a user and password as HTTP Basic credentials, or as \
             `Authorization: Bearer USER:PASSWORD`. The password of the user `default` is the \
             node's --password; a node without one serves only its own machine",
        ),
        Err(AuthFailure::Foreign(error)) => {
            ApiError::new(StatusCode::FORBIDDEN, error).into_response()
        }
    }
}

/// Makes a browser prompt for a user and a password, and then redirects to the dashboard.
pub(super) async fn log_in(headers: HeaderMap) -> Response {
    match headers.contains_key(header::AUTHORIZATION) {
        true => Redirect::to("/").into_response(),
        false => unauthorized("enter a user name and password"),
    }
}

fn unauthorized(error: &str) -> Response {
    let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"tombolo\"")];
    (challenge, ApiError::new(StatusCode::UNAUTHORIZED, error)).into_response()
}

/// Reason to refuse a request.
#[derive(Debug, PartialEq, Eq)]
enum AuthFailure {
    WrongPassword { user: String },
    NoPassword,
    Foreign(String),
}

/// The credentials that a request presents, before they are verified.
#[derive(Debug, PartialEq, Eq)]
enum PresentedCredentials {
    Credentials {
        name: String,
        password: Vec<u8>,
    },
    /// The request has no credentials, and is allowed without them.
    Nobody,
}

impl Access {
    fn decide(
        &self,
        method: &Method,
        headers: &HeaderMap,
        peer: IpAddr,
    ) -> Result<PresentedCredentials, AuthFailure> {
        // Browsers add credentials to cross-site requests, so the origin is checked before the
        // password.
        if method == Method::POST && is_foreign(headers) {
            let error = "refused a cross-site request: a web page from another origin may not \
                         change data on this node; use the node's own dashboard, or a client such \
                         as curl";
            return Err(AuthFailure::Foreign(error.to_owned()));
        }
        if let Some(credentials) = credentials(headers) {
            return Ok(credentials);
        }
        self.admit_without_password(headers, peer).map(|()| PresentedCredentials::Nobody)
    }

    /// Refuses a request without a password if it comes from another machine or names an unknown
    /// host.
    fn admit_without_password(&self, headers: &HeaderMap, peer: IpAddr) -> Result<(), AuthFailure> {
        // A socket for IPv4 and IPv6 shows 127.0.0.1 as ::ffff:127.0.0.1, which counts as loopback
        // only in its canonical form.
        if !self.open && !peer.to_canonical().is_loopback() {
            return Err(AuthFailure::NoPassword);
        }
        // A hostile site can point its own domain at this machine (DNS rebinding). Only the `Host`
        // header then reveals that the request is not meant for this node.
        match headers.get(header::HOST).map(|host| String::from_utf8_lossy(host.as_bytes())) {
            Some(host) if !self.is_known_host(&host) => Err(AuthFailure::Foreign(format!(
                "refused a request for the host {host:?}, which is not a known name of this node; \
                 use the node's IP address, or send the password"
            ))),
            _ => Ok(()),
        }
    }

    fn is_known_host(&self, host: &str) -> bool {
        // DNS rebinding needs a name, so any IP address is safe.
        if host.parse::<SocketAddr>().is_ok() {
            return true;
        }
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        // An IPv6 address contains colons, so the host is also parsed without removing a port.
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        is_address
            || name.parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || self.hosts.iter().any(|known| known.eq_ignore_ascii_case(name))
    }

    /// Adds a refusal of the client at `peer` to ACL LOG.
    pub(super) fn log(&self, peer: SocketAddr, user: &str, reason: &'static str, object: &[u8]) {
        self.refusals.add(acl::Refusal {
            reason,
            context: Context::Http,
            object: object.to_vec(),
            user: user.to_owned(),
            client: format!("id=0 addr={peer} user={user}"),
            latest: Instant::now(),
        });
    }
}

/// The user and the password in the header `Authorization`. A token counts as the password of the
/// user `default`.
fn credentials(headers: &HeaderMap) -> Option<PresentedCredentials> {
    let (scheme, value) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        let password = value.trim().as_bytes().to_vec();
        return Some(PresentedCredentials::Credentials { name: DEFAULT_USER.to_owned(), password });
    }
    // Malformed base64 becomes an empty password, which is refused as a wrong one.
    let decoded = STANDARD.decode(value.trim()).unwrap_or_default();
    let (name, password) = split_user(&decoded);
    Some(PresentedCredentials::Credentials { name, password })
}

/// Splits `user:password`. By RFC 7617 a password may contain colons, and a user name may not.
fn split_user(both: &[u8]) -> (String, Vec<u8>) {
    let mut parts = both.splitn(2, |byte| *byte == b':');
    let name = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
    (name, parts.next().unwrap_or_default().to_vec())
}

/// True if the `Origin` header names another host than the request was sent to. Clients other than
/// browsers send no such header.
fn is_foreign(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let origin = origin.as_bytes();
    // Sandboxed pages and local files send `null`. That has no scheme, and counts as foreign.
    let scheme_end = origin.windows(3).position(|three| three == b"://").map(|at| at + 3);
    let host = headers.get(header::HOST).map(|host| host.as_bytes());
    scheme_end.is_none_or(|end| Some(&origin[end..]) != host)
}

// Permissions.

/// The permissions that a route needs.
#[derive(Clone, Copy)]
pub(super) enum RouteAccess {
    /// No permissions, so that health probes and Prometheus need no login. Such a route must not
    /// show a record.
    Nothing,
    /// Any authenticated user.
    Login,
    /// The permissions of this Redis command.
    Command(&'static Spec),
    /// An unrestricted user, that is, one with all ACL permissions. Backup and restore repeat the
    /// check for each chunk.
    Everything,
}

/// The authenticated user of a request, with everything that a handler needs.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) name: String,
    pub(super) user: Arc<User>,
    pub(super) state: Arc<ApiState>,
    pub(super) peer: SocketAddr,
    pub(super) needs: RouteAccess,
    /// The memory budget of the request's connection.
    pub(super) budget: Arc<ConnectionBudget>,
    /// The memory that the request's parameters take. It counts against `budget` for as long as the
    /// request runs.
    pub(super) request: Option<Arc<MemoryShare>>,
}

impl Caller {
    pub(super) fn permissions(&self) -> RecordPermissions<'_> {
        RecordPermissions { user: &self.user, node: self.node(), commands: &TABLE }
    }

    /// Returns the node's status, without the keys that the user may not read.
    pub(super) fn status(&self) -> Status {
        let mut status = self.state.status();
        self.permissions().redact_previews(&mut status.tables);
        status
    }

    pub(super) fn node(&self) -> &Node {
        &self.state.node
    }

    /// Looks up a table and a key in it, and checks the user's permissions on both. `named` maps
    /// the key to the text that ACL patterns are matched against.
    pub(super) fn locate(
        &self,
        name: &str,
        key: KeyOrValue,
        named: for<'k> fn(&RawTable, &'k [u8]) -> Cow<'k, [u8]>,
    ) -> Result<(RawTable, Vec<u8>), ApiError> {
        let found = admin::table(self.node(), name).and_then(|table| {
            let key = key.key(&table)?;
            Ok((table, key))
        });
        // Check the permissions even if the lookup has failed, because the lookup's error would
        // reveal, for example, whether the table exists.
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

    /// Reloads the user, and checks the route again. Fails if the user was deleted, or has lost the
    /// permission.
    pub(super) fn follow_user(&mut self) -> Result<(), ApiError> {
        let user = self.state.users.find(&self.name).filter(|user| user.id == self.user.id);
        self.user = user.ok_or_else(|| {
            ApiError::new(StatusCode::FORBIDDEN, format!("the user {} was deleted", self.name))
        })?;
        self.check_route(false)
    }

    /// Resolves once the user is deleted, or has lost the permission for the route.
    pub(super) async fn revoked(mut self) -> ApiError {
        loop {
            tokio::time::sleep(HTTP_USER_POLL_INTERVAL).await;
            if self.follow_user().is_err() {
                let error = "the user's ACL permissions were revoked during the request; the \
                             request may or may not have taken effect";
                return ApiError::new(StatusCode::FORBIDDEN, error);
            }
        }
    }

    /// Checks that the user may use the route at all, whatever its table and key. `is_joining` is
    /// true if this node does not know the cluster's users yet.
    fn check_route(&self, is_joining: bool) -> Result<(), ApiError> {
        let (command, is_allowed, works_early) = match self.needs {
            RouteAccess::Nothing | RouteAccess::Login => return Ok(()),
            RouteAccess::Command(spec) => {
                (spec.name, self.user.may_run(spec), spec.has(WHILE_JOINING))
            }
            RouteAccess::Everything => (EVERY_COMMAND, self.user.is_unrestricted(), false),
        };
        // While the node is joining, it knows only the users of its own files. The cluster may have
        // revoked these credentials, or granted further permissions.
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

    /// Checks the user's permissions on the request's table and key. Without a table, the request
    /// concerns all tables.
    pub(super) fn check(&self, table: Option<&str>, key: Option<&[u8]>) -> Result<(), ApiError> {
        let (command, checked) = match self.needs {
            RouteAccess::Command(spec) => (spec.name, self.permissions().permit(spec, table, key)),
            _ if self.user.is_unrestricted() => return Ok(()),
            _ => (EVERY_COMMAND, Err(Denied::Command)),
        };
        let Err(denied) = checked else { return Ok(()) };
        let object = key.filter(|_| matches!(denied, Denied::Key(_)));
        self.log(denied, object.unwrap_or(command.as_bytes()));
        // The error names the missing permission, for the administrator who can grant it.
        let table = table.map_or(String::new(), |table| format!(" in table {table:?}"));
        let key = if key.is_some() { ", for this key" } else { "" };
        Err(self.refusal(&format!("{command}{table}{key}")))
    }

    /// Checks that the user may read all elements of a collection.
    pub(super) fn check_elements(
        &self,
        table: &RawTable,
        key: &[u8],
        of: CollectionType,
    ) -> Result<(), ApiError> {
        match self.permissions().may_read(table, key, Some(of)) {
            true => Ok(()),
            false => Err(self.refusal("the command that reads all members of this type")),
        }
    }

    /// Returns the kinds of requests that the user may make, such as `read` and `operate`. The
    /// dashboard offers only these.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(
        access: &Access,
        peer: &str,
        headers: &[(&str, &str)],
    ) -> Result<PresentedCredentials, AuthFailure> {
        let named = |(name, value): &(&str, &str)| {
            (name.parse::<header::HeaderName>().unwrap(), value.parse().unwrap())
        };
        let headers = headers.iter().map(named).collect();
        access.decide(&Method::POST, &headers, peer.parse().unwrap())
    }

    fn known_as_node_1() -> Access {
        Access { hosts: vec!["node-1".into()], ..Access::default() }
    }

    fn claim(name: &str, password: &str) -> Result<PresentedCredentials, AuthFailure> {
        Ok(PresentedCredentials::Credentials {
            name: name.to_owned(),
            password: password.as_bytes().to_vec(),
        })
    }

    #[test]
    fn other_machines_need_credentials() {
        let access = known_as_node_1();
        assert_eq!(decide(&access, "10.0.0.2", &[]), Err(AuthFailure::NoPassword));
        for peer in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(decide(&access, peer, &[]), Ok(PresentedCredentials::Nobody));
        }
        let open = Access { open: true, ..Access::default() };
        assert_eq!(decide(&open, "10.0.0.2", &[]), Ok(PresentedCredentials::Nobody));
        let cases = [
            ("Bearer a:b", claim("default", "a:b")),
            ("basic YW55OmE6Yg==", claim("any", "a:b")),
            ("Basic YW55", claim("any", "")),
            ("Basic ?", claim("", "")),
            ("Digest x", claim("", "")),
        ];
        for (header, expected) in cases {
            let headers = [("authorization", header)];
            assert_eq!(decide(&access, "10.0.0.2", &headers), expected, "{header}");
        }
    }

    #[test]
    fn without_a_password_only_known_names_are_served() {
        let access = known_as_node_1();
        let decision = |host| decide(&access, "127.0.0.1", &[("host", host)]);
        for known in ["127.0.0.1:7380", "[::1]:7380", "[::1]", "10.1.2.3", "LOCALHOST:1", "node-1"]
        {
            assert_eq!(decision(known), Ok(PresentedCredentials::Nobody), "{known}");
        }
        for foreign in ["evil.example", "evil.example:7380", "localhost.evil.example", ""] {
            assert!(matches!(decision(foreign), Err(AuthFailure::Foreign(_))), "{foreign}");
        }
        let through_proxy = [("host", "tombolo.example"), ("authorization", "Bearer a:b")];
        assert_eq!(decide(&access, "127.0.0.1", &through_proxy), claim("default", "a:b"));
    }

    #[test]
    fn pages_of_other_sites_change_nothing() {
        let posted = |origin| {
            let headers =
                [("host", "localhost:7380"), ("origin", origin), ("authorization", "Bearer a:b")];
            decide(&known_as_node_1(), "127.0.0.1", &headers)
        };
        assert_eq!(posted("http://localhost:7380"), claim("default", "a:b"));
        for origin in ["null", "http://evil.example", "http://localhost", ""] {
            assert!(matches!(posted(origin), Err(AuthFailure::Foreign(_))), "{origin}");
        }
    }
}
