//! A client for the JSON interface of a node, below `/api/v1`.
//!
//! [`Api`] divides failures into two kinds, because they lead to different exit statuses. A refused
//! connection, or a response from some other program, is [`ApiError::NoNode`]. An error from a
//! node, such as an unknown table, is [`ApiError::Refused`].
//!
//! # The HTTP requests
//!
//! Each request uses HTTP/1.1, on a new connection. `ureq` speaks the protocol, but this crate
//! opens the [`Socket`], so that HTTP and Redis connections share their TLS settings.
//! [`SocketTransport`] adapts the socket to `ureq`.
//!
//! The adapter also handles an early refusal. Suppose that a node rejects a large upload after its
//! first bytes, and closes the connection. The next write then fails, but the operator needs the
//! node's response, not "broken pipe". So the adapter saves the write error and discards the rest
//! of the body. The error is reported only if no response can be read.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tombolo_node::Status;
use tombolo_server::http::view::ErrorView;
use ureq::config::Config;
use ureq::http::{self, Response, Uri, header};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};
use ureq::{Agent, Body, Error, SendBody};

use super::connection::{self, Socket, connection_failure, credentials};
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
        let response = request(&self.address, "GET", "/api/v1/status", timeout);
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

    fn success_body(&self, response: io::Result<HttpResponse>) -> Result<String, ApiError> {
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

// The HTTP requests.

/// Maximum size of a response. No node sends that much, but another program at the address might.
const MAX_RESPONSE_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum size of a response's status line and headers.
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// Size of a connection's buffer for each direction.
const BUFFER_BYTES: usize = 64 * 1024;

pub(super) const NOT_HTTP: &str = "the server does not speak HTTP";
const CUT_OFF: &str = "the response was cut off";

/// Response to a request.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code.
    pub code: u16,
    /// The body.
    pub body: String,
}

/// Sends a request without a body to `address`, and waits up to `timeout` for the response.
///
/// # Errors
///
/// If nobody listens, the time runs out, or the other side does not speak HTTP.
pub fn request(
    address: &str,
    method: &str,
    path: &str,
    timeout: Duration,
) -> io::Result<HttpResponse> {
    Request { address, method, path: path.to_owned(), timeout }.exchange(io::empty(), 0)
}

/// A request, apart from its body.
struct Request<'a> {
    address: &'a str,
    method: &'a str,
    path: String,
    /// Time limit of each read and write, of the response's head, and of a body that is not
    /// streamed.
    timeout: Duration,
}

impl Request<'_> {
    /// Sends the request with `length` bytes of `body`, and waits for the response.
    fn exchange(&self, body: impl Read, length: u64) -> io::Result<HttpResponse> {
        read_response(self.send(body, length, Some(self.timeout))?)
    }

    /// Sends the request. If the response is a successful stream, copies it to `out`, and returns
    /// its length. Any other response is returned as the inner `Err`.
    fn download(&self, out: &mut dyn Write) -> io::Result<Result<u64, HttpResponse>> {
        let response = self.send(io::empty(), 0, None)?;
        // The length of a backup is not known in advance, so a node uses chunked encoding.
        let is_streamed = response.headers().contains_key(header::TRANSFER_ENCODING);
        if response.status() != http::StatusCode::OK || !is_streamed {
            return read_response(response).map(Err);
        }
        let copied = io::copy(&mut response.into_body().into_reader(), out);
        copied.map(Ok).map_err(|error| io_error_of(error.into(), CUT_OFF))
    }

    /// Sends the request, and returns once the response's headers have arrived. `body_timeout`
    /// limits the time for reading the response's body.
    fn send(
        &self,
        body: impl Read,
        length: u64,
        body_timeout: Option<Duration>,
    ) -> io::Result<Response<Body>> {
        let send_error = Arc::new(OnceLock::<io::Error>::new());
        let transport = SocketTransport {
            socket: connection::connect(self.address, self.timeout)?,
            buffers: LazyBuffers::new(BUFFER_BYTES, BUFFER_BYTES),
            send_error: Arc::clone(&send_error),
        };
        let config = Config::builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .max_response_header_size(MAX_HEAD_BYTES)
            .timeout_per_read(Some(self.timeout))
            .timeout_recv_response(Some(self.timeout))
            .timeout_recv_body(body_timeout)
            .build();
        let agent = Agent::with_parts(config, OpenConnector(Mutex::new(Some(transport))), NoLookup);
        let mut head = http::Request::builder()
            .method(self.method)
            .uri(format!("http://{}{}", self.address, self.path))
            .header(header::CONNECTION, "close")
            .header(header::CONTENT_LENGTH, length);
        if let Some((user, password)) = credentials() {
            let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
            head = head.header(header::AUTHORIZATION, format!("Basic {encoded}"));
        }
        let mut upload = Upload { body, send_error: &send_error }.take(length);
        let request = head.body(SendBody::from_reader(&mut upload)).map_err(io::Error::other)?;
        // The earliest failure is the cause of the later ones.
        agent.run(request).map_err(|error| match send_error.get() {
            Some(first) => io::Error::new(first.kind(), first.to_string()),
            None => io_error_of(error, NOT_HTTP),
        })
    }
}

fn read_response(response: Response<Body>) -> io::Result<HttpResponse> {
    let code = response.status().as_u16();
    let read = response.into_body().into_with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
    let bytes = read.map_err(|error| io_error_of(error, CUT_OFF))?;
    Ok(HttpResponse { code, body: String::from_utf8(bytes).map_err(|_| invalid_data(NOT_HTTP))? })
}

/// Converts an error of `ureq` into one for the operator. If the response was invalid or
/// incomplete, the message is `malformed`.
fn io_error_of(error: Error, malformed: &str) -> io::Error {
    match error {
        Error::Io(cause) if cause.kind() != io::ErrorKind::UnexpectedEof => cause,
        Error::Timeout(_) => io::ErrorKind::TimedOut.into(),
        Error::BodyExceedsLimit(_) => {
            invalid_data("the response is too large to come from a Tombolo node")
        }
        _ => invalid_data(malformed),
    }
}

fn invalid_data(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Adapts a [`Socket`] to the `Transport` trait of `ureq`.
#[derive(Debug)]
struct SocketTransport {
    socket: Socket,
    buffers: LazyBuffers,
    /// The first failed write. It is saved here instead of being returned, because `ureq` would not
    /// read the node's response after an error.
    send_error: Arc<OnceLock<io::Error>>,
}

impl Transport for SocketTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), Error> {
        if self.send_error.get().is_some() {
            return Ok(());
        }
        // The socket has its own time limit for a write.
        let written = self.socket.write_all(&self.buffers.output()[..amount]);
        if let Err(error) = written.and_then(|()| self.socket.flush()) {
            self.send_error.get_or_init(|| error);
            self.socket.drop_unsent();
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        if let Some(left) = timeout.for_read().not_zero() {
            self.socket.set_read_timeout(*left)?;
        }
        let count = loop {
            match self.socket.read(self.buffers.input_append_buf()) {
                // This happens to a read with a timeout when the process is stopped and continued.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        self.buffers.input_appended(count);
        Ok(count > 0)
    }

    fn is_open(&mut self) -> bool {
        // No connection serves a second request.
        false
    }
}

/// The body of a request. Once sending has failed, the rest of a large file is not read.
struct Upload<'a, R> {
    body: R,
    send_error: &'a OnceLock<io::Error>,
}

impl<R: Read> Read for Upload<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.send_error.get().is_some() { Ok(buffer.len()) } else { self.body.read(buffer) }
    }
}

/// Hands an open connection to `ureq`.
#[derive(Debug)]
struct OpenConnector(Mutex<Option<SocketTransport>>);

impl Connector for OpenConnector {
    type Out = SocketTransport;

    fn connect(
        &self,
        _: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<SocketTransport>, Error> {
        Ok(self.0.lock().ok().and_then(|mut transport| transport.take()))
    }
}

/// Keeps `ureq` from looking up the name of a host that is connected already.
#[derive(Debug)]
struct NoLookup;

impl Resolver for NoLookup {
    fn resolve(&self, _: &Uri, _: &Config, _: NextTimeout) -> Result<ResolvedSocketAddrs, Error> {
        Ok(self.empty())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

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
        let response = |code, body: &str| Ok(HttpResponse { code, body: body.to_owned() });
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
        let error = Api::new("a:1").success_body(Ok(HttpResponse { code: 401, body })).unwrap_err();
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

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Serves one request with `bytes` as its response. Returns the address.
    fn serve_once(bytes: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(bytes);
        });
        address
    }

    fn response_to(bytes: &'static [u8]) -> io::Result<HttpResponse> {
        request(&serve_once(bytes), "GET", "/", TIMEOUT)
    }

    #[test]
    fn a_response_has_a_code_and_a_body() {
        let response =
            response_to(b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 2\r\n\r\nno");
        assert_eq!(response.unwrap(), HttpResponse { code: 503, body: "no".into() });
    }

    #[test]
    fn incomplete_and_foreign_responses_are_errors() {
        let error = |bytes| response_to(bytes).unwrap_err().to_string();
        assert_eq!(
            error(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nno"),
            "the response was cut off"
        );
        assert_eq!(error(b"-ERR unknown command\r\n"), "the server does not speak HTTP");
        assert_eq!(error(b"SSH-2.0-x\r\n\r\n"), "the server does not speak HTTP");
    }

    #[test]
    fn a_stream_without_its_last_chunk_is_an_error() {
        const COMPLETE: &[u8] =
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n";
        let download = |cut: usize| {
            let address = serve_once(&COMPLETE[..COMPLETE.len() - cut]);
            let request =
                Request { address: &address, method: "GET", path: "/".into(), timeout: TIMEOUT };
            request.download(&mut io::sink()).map_err(|error| error.to_string())
        };
        assert_eq!(download(0), Ok(Ok(2)));
        for cut in 5..=10 {
            assert_eq!(download(cut), Err(CUT_OFF.to_owned()), "{cut}");
        }
    }

    #[test]
    fn a_refusal_in_the_middle_of_an_upload_is_returned() {
        let address = serve_once(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 2\r\n\r\nno");
        let request =
            Request { address: &address, method: "POST", path: "/".into(), timeout: TIMEOUT };
        let mut file = io::repeat(0).take(1 << 30);
        let response = request.exchange(&mut file, 1 << 30).unwrap();
        assert_eq!(response, HttpResponse { code: 400, body: "no".into() });
        assert!(file.limit() > 0, "the whole file was read");
    }

    #[test]
    fn a_request_to_an_unresponsive_server_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let error = request(&address, "GET", "/", Duration::from_millis(100)).unwrap_err();
        assert_eq!(error.to_string(), "timed out");
    }
}
