//! HTTP/1.1 requests, each on a new connection.
//!
//! `ureq` speaks the protocol, but this crate opens the [`Socket`], so that HTTP and Redis
//! connections share their TLS settings. [`SocketTransport`] adapts the socket to `ureq`.
//!
//! The adapter also handles an early refusal. Suppose that a node rejects a large upload after its
//! first bytes, and closes the connection. The next write then fails, but the operator needs the
//! node's response, not "broken pipe". So the adapter saves the write error and discards the rest
//! of the body. The error is reported only if no response can be read.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use ureq::config::Config;
use ureq::http::{self, Response, Uri, header};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};
use ureq::{Agent, Body, Error, SendBody};

use super::connection::{self, Socket, credentials};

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
pub(super) struct Request<'a> {
    pub(super) address: &'a str,
    pub(super) method: &'a str,
    pub(super) path: String,
    /// Time limit of each read and write, of the response's head, and of a body that is not
    /// streamed.
    pub(super) timeout: Duration,
}

impl Request<'_> {
    /// Sends the request with `length` bytes of `body`, and waits for the response.
    pub(super) fn exchange(&self, body: impl Read, length: u64) -> io::Result<HttpResponse> {
        read_response(self.send(body, length, Some(self.timeout))?)
    }

    /// Sends the request. If the response is a successful stream, copies it to `out`, and returns
    /// its length. Any other response is returned as the inner `Err`.
    pub(super) fn download(&self, out: &mut dyn Write) -> io::Result<Result<u64, HttpResponse>> {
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
    use super::*;
    use std::net::TcpListener;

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
