//! Access control for HTTP requests.
//!
//! Health, readiness and metrics are public. Any other request needs a user name and password. A
//! request from the same machine may omit them, and then runs as the user `default`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tombolo_node::Node;
use tombolo_platform::current;
use tombolo_platform::net::Stream;
use tombolo_redis::acl::User;
use tombolo_redis::spec::WHILE_JOINING;

use super::idle::Connection;
use super::response::ApiError;
use super::rights::{Caller, Needs};
use super::settings::Access;
use super::state::ApiState;
use crate::resp::acl::DEFAULT_USER;

/// Pause after a wrong password, which limits the speed of guessing.
// A fuzzer would spend all its time in this pause.
const GUESS_PAUSE: Duration = Duration::from_millis(if cfg!(fuzzing) { 0 } else { 100 });

/// Address of the client, which [`accept`](super::accept) adds to every request.
#[derive(Clone, Copy)]
pub(super) struct Peer(pub(super) SocketAddr);

impl ApiState {
    fn is_password_of_default(&self, password: &[u8]) -> bool {
        let user = self.users.default_user();
        !user.needs_no_password() && user.accepts(password)
    }

    /// Finds out which user a request comes from.
    fn identify(&self, request: &Request, peer: IpAddr) -> Result<(String, Arc<User>), Denied> {
        let headers = request.headers();
        let claim = self.settings.access.decide(request.method(), headers, peer)?;
        let default = |user| (DEFAULT_USER.to_owned(), user);
        let Claim::Credentials { name, password } = claim else {
            // On other machines, the password of `default` is needed even if the node is open.
            let is_local = peer.to_canonical().is_loopback();
            let admits = |user: &Arc<User>| user.needs_no_password() || is_local && user.is_on();
            let user = Some(self.users.default_user()).filter(admits);
            return user.map(default).ok_or(Denied::NoPassword);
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
            return Err(Denied::WrongPassword { user: name });
        }
        if user.needs_no_password() {
            // A `nopass` user accepts every password, so the credentials prove nothing.
            self.settings.access.admit_without_password(headers, peer)?;
        }
        Ok((name, user))
    }
}

/// Waits while the node is behind after a pause. Fails if the client has left during the pause.
async fn outlast_pause(node: &Node, stream: Option<Stream>) -> Result<(), ApiError> {
    let now = current().steady();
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

/// Refuses requests that the rules do not allow.
pub(super) async fn check(
    State((state, needs)): State<(Arc<ApiState>, Needs)>,
    Extension(Peer(peer)): Extension<Peer>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_public = matches!(needs, Needs::Nothing);
    // The status must answer at once, also to say that the node is behind.
    let reads_tables = matches!(needs, Needs::Command(spec) if !spec.has(WHILE_JOINING))
        || matches!(needs, Needs::Everything);
    if reads_tables || !is_public && request.method() == Method::POST {
        let stream = request.extensions().get::<Stream>().cloned();
        if let Err(refusal) = outlast_pause(&state.node, stream).await {
            return refusal.into_response();
        }
    }
    // Asked before the users are read, which may become known in between.
    let is_joining = !is_public && !state.users.are_known();
    let identified = (!is_public).then(|| state.identify(&request, peer.ip()));
    // Mark the connection as idle. Otherwise unauthenticated requests could occupy all connections
    // and block health probes.
    if !matches!(identified, Some(Ok(_))) {
        request.extensions().get::<Arc<Connection>>().into_iter().for_each(|it| it.wait());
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
                // Dropping the handler withdraws a write that waits at the leader.
                refusal = caller.revoked(), if matches!(needs, Needs::Command(_)) => {
                    refusal.into_response()
                }
            }
        }
        Err(Denied::WrongPassword { user }) => {
            state.settings.access.log(peer, &user, "auth", b"AUTH");
            state.settings.access.refusals.warn_of_wrong_password(peer);
            // A wait for each wrong password makes guessing slow.
            tokio::time::sleep(GUESS_PAUSE).await;
            unauthorized("wrong user name or password")
        }
        Err(Denied::NoPassword) => unauthorized(
            "authentication required: send a user and password as HTTP Basic credentials, or as \
             `Authorization: Bearer USER:PASSWORD`. The password of the user `default` is the \
             node's --password; a node without one serves only its own machine",
        ),
        Err(Denied::Foreign(error)) => ApiError::new(StatusCode::FORBIDDEN, error).into_response(),
    }
}

/// Lets a browser ask for a user and a password, and then shows the dashboard.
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
enum Denied {
    WrongPassword { user: String },
    NoPassword,
    Foreign(String),
}

/// The user that a request names.
#[derive(Debug, PartialEq, Eq)]
enum Claim {
    Credentials {
        name: String,
        password: Vec<u8>,
    },
    /// The request has no credentials, and is allowed without them.
    Nobody,
}

impl Access {
    fn decide(&self, method: &Method, headers: &HeaderMap, peer: IpAddr) -> Result<Claim, Denied> {
        // Browsers add credentials to cross-site requests, so the origin is checked before the
        // password.
        if method == Method::POST && is_foreign(headers) {
            let error = "refused a cross-site request: a web page from another origin may not \
                         change data on this node; use the node's own dashboard, or a client such \
                         as curl";
            return Err(Denied::Foreign(error.to_owned()));
        }
        if let Some(credentials) = credentials(headers) {
            return Ok(credentials);
        }
        self.admit_without_password(headers, peer).map(|()| Claim::Nobody)
    }

    /// Refuses a request without a password if it comes from another machine or names an unknown
    /// host.
    fn admit_without_password(&self, headers: &HeaderMap, peer: IpAddr) -> Result<(), Denied> {
        // A socket for IPv4 and IPv6 shows 127.0.0.1 as ::ffff:127.0.0.1, which counts as loopback
        // only in its canonical form.
        if !self.open && !peer.to_canonical().is_loopback() {
            return Err(Denied::NoPassword);
        }
        // A hostile site can point its own domain at this machine (DNS rebinding). Only the `Host`
        // header then reveals that the request is not meant for this node.
        match headers.get(header::HOST).map(|host| String::from_utf8_lossy(host.as_bytes())) {
            Some(host) if !self.knows(&host) => Err(Denied::Foreign(format!(
                "refused a request for the host {host:?}, which is not a known name of this node; \
                 use the node's IP address, or send the password"
            ))),
            _ => Ok(()),
        }
    }

    fn knows(&self, host: &str) -> bool {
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
}

/// The user and the password in the header `Authorization`. A token counts as the password of the
/// user `default`.
fn credentials(headers: &HeaderMap) -> Option<Claim> {
    let (scheme, value) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        let password = value.trim().as_bytes().to_vec();
        return Some(Claim::Credentials { name: DEFAULT_USER.to_owned(), password });
    }
    // Malformed base64 becomes an empty password, which is refused as a wrong one.
    let decoded = STANDARD.decode(value.trim()).unwrap_or_default();
    let (name, password) = split_user(&decoded);
    Some(Claim::Credentials { name, password })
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

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(access: &Access, peer: &str, headers: &[(&str, &str)]) -> Result<Claim, Denied> {
        let named = |(name, value): &(&str, &str)| {
            (name.parse::<header::HeaderName>().unwrap(), value.parse().unwrap())
        };
        let headers = headers.iter().map(named).collect();
        access.decide(&Method::POST, &headers, peer.parse().unwrap())
    }

    fn known_as_node_1() -> Access {
        Access { hosts: vec!["node-1".into()], ..Access::default() }
    }

    fn claim(name: &str, password: &str) -> Result<Claim, Denied> {
        Ok(Claim::Credentials { name: name.to_owned(), password: password.as_bytes().to_vec() })
    }

    #[test]
    fn other_machines_need_credentials() {
        let access = known_as_node_1();
        assert_eq!(decide(&access, "10.0.0.2", &[]), Err(Denied::NoPassword));
        for peer in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(decide(&access, peer, &[]), Ok(Claim::Nobody));
        }
        let open = Access { open: true, ..Access::default() };
        assert_eq!(decide(&open, "10.0.0.2", &[]), Ok(Claim::Nobody));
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
        let asked = |host| decide(&access, "127.0.0.1", &[("host", host)]);
        for known in ["127.0.0.1:7380", "[::1]:7380", "[::1]", "10.1.2.3", "LOCALHOST:1", "node-1"]
        {
            assert_eq!(asked(known), Ok(Claim::Nobody), "{known}");
        }
        for foreign in ["evil.example", "evil.example:7380", "localhost.evil.example", ""] {
            assert!(matches!(asked(foreign), Err(Denied::Foreign(_))), "{foreign}");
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
            assert!(matches!(posted(origin), Err(Denied::Foreign(_))), "{origin}");
        }
    }
}
