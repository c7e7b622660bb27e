//! A client for the JSON interface of a node, below `/api/v1`.
//!
//! [`Api`] divides failures into two kinds, because they lead to different exit statuses. A refused
//! connection, or a response from some other program, is [`ApiError::NoNode`]. An error from a
//! node, such as an unknown table, is [`ApiError::Refused`].

use std::io::{self, Read, Write};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tombolo_node::Status;
use tombolo_server::http::view::ErrorView;

use super::connection::{connection_failure, credentials};
use super::http::{self, Request};
use crate::timeouts::{HTTP_RESPONSE_TIMEOUT, UPLOAD_TIMEOUT};

/// Default HTTP address of `tombolo serve`.
pub const DEFAULT_HTTP: &str = "127.0.0.1:7380";

/// The HTTP interface of one node.
#[derive(Clone, Debug)]
pub struct Api {
    address: String,
}

/// Error of a request, worded for the operator.
// The text may contain names from other machines, so it must be escaped before it is printed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The address is unreachable, or the server there is not a Tombolo node of this version.
    #[error("{0}")]
    NoNode(String),
    /// The node refused the request.
    #[error("{0}")]
    Refused(String),
}

impl Api {
    /// Creates a client for the address `written`, in any notation that [`dial_address`] accepts.
    /// It does not connect yet.
    pub fn new(written: &str) -> Api {
        Api { address: dial_address(written) }
    }

    /// Address of the node.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns ` --http ADDRESS`, to be appended to a command that the output suggests. Returns an
    /// empty string for the default address.
    pub fn hint(&self) -> String {
        if self.address == DEFAULT_HTTP {
            String::new()
        } else {
            format!(" --http {}", self.address)
        }
    }

    /// Gets the status of the node, and waits for at most `timeout`.
    ///
    /// # Errors
    ///
    /// Always [`ApiError::NoNode`], even if the node has refused the request.
    pub fn status(&self, timeout: Duration) -> Result<Status, ApiError> {
        self.parsed(&self.status_text(timeout)?)
    }

    /// Gets the status as text, like [`Api::status`].
    pub(crate) fn status_text(&self, timeout: Duration) -> Result<String, ApiError> {
        let response = http::request(&self.address, "GET", "/api/v1/status", timeout);
        self.success_body(response).map_err(|error| ApiError::NoNode(error.to_string()))
    }

    /// Gets the resource at `path`, below `/api/v1`.
    ///
    /// # Errors
    ///
    /// If no node responds, or the node refuses the request.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.parsed(&self.get_text(path)?)
    }

    /// Parses a response of the node.
    ///
    /// # Errors
    ///
    /// If the text is not the JSON that a node of this version sends.
    pub fn parsed<T: DeserializeOwned>(&self, text: &str) -> Result<T, ApiError> {
        let wrong = |error| self.not_a_node(&format!("cannot read its response: {error}"));
        serde_json::from_str(text).map_err(wrong)
    }

    /// Gets the resource at `path` as text.
    ///
    /// # Errors
    ///
    /// As [`Api::get`].
    pub fn get_text(&self, path: &str) -> Result<String, ApiError> {
        self.success_body(self.request("GET", path).exchange(io::empty(), 0))
    }

    /// Posts `body` to `path`.
    ///
    /// # Errors
    ///
    /// As [`Api::get`].
    pub fn post(&self, path: &str, body: &Value) -> Result<String, ApiError> {
        let json = body.to_string();
        self.success_body(self.request("POST", path).exchange(json.as_bytes(), json.len() as u64))
    }

    /// Copies the resource at `path`, which may be of any length, to `out`. Returns its length.
    ///
    /// # Errors
    ///
    /// As [`Api::get`], and if writing to `out` fails.
    pub fn download(&self, path: &str, out: &mut dyn Write) -> Result<u64, ApiError> {
        match self
            .request("GET", path)
            .download(out)
            .map_err(|error| self.unreachable_error(&error))?
        {
            Ok(count) => Ok(count),
            // A node streams every successful response, so any other response is an error.
            Err(response) => self
                .success_body(Ok(response))
                .and(Err(self.not_a_node("its response is not streamed"))),
        }
    }

    /// Posts `length` bytes of `file` to `path`, without loading them into memory.
    ///
    /// # Errors
    ///
    /// As [`Api::get`].
    pub fn upload(&self, path: &str, file: impl Read, length: u64) -> Result<String, ApiError> {
        let request = Request { timeout: UPLOAD_TIMEOUT, ..self.request("POST", path) };
        self.success_body(request.exchange(file, length))
    }

    fn request<'a>(&'a self, method: &'a str, path: &str) -> Request<'a> {
        Request {
            address: &self.address,
            method,
            path: format!("/api/v1/{path}"),
            timeout: HTTP_RESPONSE_TIMEOUT,
        }
    }

    fn success_body(&self, response: io::Result<http::HttpResponse>) -> Result<String, ApiError> {
        let response = response.map_err(|error| self.unreachable_error(&error))?;
        if response.code == 200 {
            return Ok(response.body);
        }
        // A node explains every refusal in JSON, so any other body comes from a different program.
        match serde_json::from_str::<ErrorView>(&response.body) {
            // The node's text is about HTTP headers, which a user of this program does not write.
            Ok(_) if response.code == 401 => Err(ApiError::Refused(self.login_advice())),
            Ok(body) => Err(ApiError::Refused(body.error)),
            Err(_) => Err(self.not_a_node(&format!("HTTP {}", response.code))),
        }
    }

    fn login_advice(&self) -> String {
        let address = &self.address;
        match credentials() {
            None => format!(
                "the node at {address} requires a password. Set it in the environment variable \
                 TOMBOLO_PASSWORD. For a user other than `default`, also add --user NAME"
            ),
            Some((user, _)) => format!(
                "the node at {address} rejected the login as user `{user}`: the user or the \
                 password is wrong. Check the environment variable TOMBOLO_PASSWORD, and --user"
            ),
        }
    }

    fn unreachable_error(&self, error: &io::Error) -> ApiError {
        ApiError::NoNode(connection_failure(&self.address, "--http", error))
    }

    fn not_a_node(&self, why: &str) -> ApiError {
        ApiError::NoNode(format!(
            "the server at {} is not a Tombolo node of this version ({why}). Give the node's HTTP \
             address with --http HOST:PORT",
            self.address
        ))
    }
}

/// Converts an address from an operator into one that can be dialled. Accepts a URL, and the
/// wildcard address that a node may listen on.
pub fn dial_address(written: &str) -> String {
    let address = written.strip_prefix("http://").unwrap_or(written).trim_end_matches('/');
    // A node can listen on the wildcard address, but not every system can dial it.
    if let Some(port) = address.strip_prefix("0.0.0.0:") {
        return format!("127.0.0.1:{port}");
    }
    match address.strip_prefix("[::]:") {
        Some(port) => format!("[::1]:{port}"),
        None => address.to_owned(),
    }
}

/// Percent-encodes `text` for a query string.
pub fn percent_encoded(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    let escape = |byte: u8| match plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_accepted_as_people_write_them() {
        assert_eq!(dial_address("http://node-1:7380/"), "node-1:7380");
        assert_eq!(dial_address("0.0.0.0:7380"), "127.0.0.1:7380");
        assert_eq!(dial_address("[::]:7380"), "[::1]:7380");
        assert_eq!(dial_address("10.0.0.1:80"), "10.0.0.1:80");
    }

    #[test]
    fn special_characters_of_a_query_are_percent_encoded() {
        assert_eq!(percent_encoded("a-b.c"), "a-b.c");
        assert_eq!(percent_encoded("a&b=ü "), "a%26b%3D%C3%BC%20");
    }

    #[test]
    fn an_error_of_the_node_is_shown_as_it_is() {
        let response = |code, body: &str| Ok(http::HttpResponse { code, body: body.to_owned() });
        let api = Api::new("http://a:1/");
        assert_eq!(api.success_body(response(200, "{}")), Ok("{}".to_owned()));
        let refused =
            api.success_body(response(404, "{\"error\": \"no table\\u001b\"}")).unwrap_err();
        assert_eq!((refused.to_string().as_str(), api.address()), ("no table\x1b", "a:1"));
        let strange = api.success_body(response(404, "<html>")).unwrap_err().to_string();
        assert!(strange.contains("not a Tombolo node of this version (HTTP 404)"), "{strange}");
    }

    #[test]
    fn a_refused_login_names_the_variable_for_the_password() {
        let body = "{\"error\": \"Basic or Bearer\"}".to_owned();
        let error =
            Api::new("a:1").success_body(Ok(http::HttpResponse { code: 401, body })).unwrap_err();
        assert!(error.to_string().contains("TOMBOLO_PASSWORD"), "{error}");
    }

    #[test]
    fn a_certificate_of_an_unknown_ca_names_the_flag_for_the_ca() {
        let cause = io::Error::other("invalid peer certificate: UnknownIssuer");
        let error = Api::new("a:1").unreachable_error(&cause).to_string();
        assert!(error.contains("--ca FILE") && !error.contains("tombolo serve"), "{error}");
    }

    #[test]
    fn a_node_that_does_not_respond_is_reported_with_advice() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let error = Api::new(&address).get_text("status").unwrap_err();
        assert!(
            matches!(&error, ApiError::NoNode(text) if text.contains("its address with --http"))
        );
    }
}
