//! Opens TCP connections, with or without TLS, and stores the credentials of this process.
//!
//! `--tls`, `--ca` and `--user` apply to every connection of a command. For example,
//! `tombolo verify` also uses them for the nodes that it discovers. They are therefore stored in
//! statics, which `main` sets once.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use tombolo_io::tls::{ClientTls, ClientTlsStream, TlsError};

const NO_TLS: &str = "this port has no TLS: connect without it, or give the server a certificate";
const URL_WITH_TLS: &str = "write HOST:PORT without https://, and turn on TLS with --ca FILE or \
                            --tls";

/// The trusted CAs, if this process uses TLS.
static CLIENT_TLS: OnceLock<ClientTls> = OnceLock::new();

/// Heading in `--help` of the flags that select a node and log in to it.
pub(crate) const CONNECTION_HEADING: &str = "Connecting to a node";

/// User name that this process sends with its requests.
static USER: OnceLock<String> = OnceLock::new();

/// Turns on TLS for all connections of this process. Trusts the CA in the file `ca`, or else the
/// system's CAs.
///
/// # Errors
///
/// If the CA's file cannot be read or is invalid.
pub fn use_tls(ca: Option<&Path>) -> Result<(), TlsError> {
    let client_tls = ClientTls::open(ca)?;
    CLIENT_TLS.get_or_init(|| client_tls);
    Ok(())
}

/// A blocking connection to a server, with or without TLS.
#[derive(Debug)]
pub(super) struct Socket(Box<dyn Transport>);

impl Socket {
    pub(super) fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.tcp().set_read_timeout(Some(timeout))
    }

    /// Discards the bytes that a failed write has left in the TLS buffer, so that a response can
    /// still be read.
    pub(super) fn drop_unsent(&mut self) {
        self.0.drop_unsent();
    }
}

/// A plain TCP stream or a TLS stream.
trait Transport: Read + Write + Debug + Send + Sync {
    fn tcp(&self) -> &TcpStream;

    fn drop_unsent(&mut self) {}
}

impl Transport for TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

impl Transport for ClientTlsStream {
    fn tcp(&self) -> &TcpStream {
        self.get_ref()
    }

    // Before each read, `rustls` would try to send these bytes again, and the read would fail too.
    fn drop_unsent(&mut self) {
        while self.conn.write_tls(&mut io::sink()).is_ok_and(|count| count > 0) {}
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(clarify)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(clarify)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Replaces two misleading messages: the `corrupt message` of `rustls` for a port without TLS, and
/// Linux's `Resource temporarily unavailable` for a timeout.
fn clarify(error: io::Error) -> io::Error {
    if tombolo_io::tls::is_plaintext_reply(&error) {
        return io::Error::new(error.kind(), NO_TLS);
    }
    let is_timeout = error.kind() == io::ErrorKind::WouldBlock;
    if is_timeout { io::ErrorKind::TimedOut.into() } else { error }
}

/// Describes a failed exchange with the node at `address`, with the next step that fits the cause.
/// `flag` is the option that sets the address.
pub(super) fn connection_failure(address: &str, flag: &str, error: &io::Error) -> String {
    // `rustls` is not a dependency of this crate, so its errors are recognised by their text.
    let cause = error.to_string();
    let advice = if cause.contains("UnknownIssuer") || cause.contains("BadSignature") {
        "The node's certificate is not from a trusted CA. Give the certificate of its CA with --ca \
         FILE, for example --ca certs/ca.pem"
            .to_owned()
    } else if cause.contains("not valid for name") {
        "Use a host name that the certificate lists".to_owned()
    } else if cause.contains("invalid peer certificate") {
        "Replace the node's certificate".to_owned()
    } else if cause == crate::client::http::NOT_HTTP {
        format!("Give {flag} the node's HTTP port (7380 by default), not its Redis or node port")
    } else if cause.contains("invalid socket address") {
        format!("Give the address with its port, as {flag} HOST:PORT")
    } else if cause == NO_TLS || cause == URL_WITH_TLS {
        return format!("cannot reach a node at {address}: {cause}");
    } else {
        format!(
            "Check that `tombolo serve` is running there, or give its address with {flag} \
             HOST:PORT"
        )
    };
    format!("cannot reach a node at {address}: {cause}. {advice}")
}

/// Connects to a node at `address` (HOST:PORT).
pub(super) fn connect(address: &str, timeout: Duration) -> io::Result<Socket> {
    if address.starts_with("https://") {
        return Err(io::Error::other(URL_WITH_TLS));
    }
    connect_with(address, timeout, CLIENT_TLS.get())
}

/// Tries each IP address that the name in `address` resolves to. Uses TLS if `client_tls` is given.
pub(super) fn connect_with(
    address: &str,
    timeout: Duration,
    client_tls: Option<&ClientTls>,
) -> io::Result<Socket> {
    let mut last = None;
    for resolved in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&resolved, timeout) {
            Ok(stream) => {
                // A program that accepts the connection but never responds must not block the
                // command for ever.
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                // Otherwise Nagle's algorithm may hold back the end of a request for some 40 ms.
                stream.set_nodelay(true)?;
                return wrap_in_tls(address, stream, client_tls);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| io::Error::other("the host name resolves to no address")))
}

fn wrap_in_tls(
    address: &str,
    stream: TcpStream,
    client_tls: Option<&ClientTls>,
) -> io::Result<Socket> {
    let Some(client_tls) = client_tls else { return Ok(Socket(Box::new(stream))) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    // A certificate names an IPv6 address without the brackets.
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let stream = client_tls.connect(host, stream).map_err(io::Error::other)?;
    Ok(Socket(Box::new(stream)))
}

/// Chooses the user that all requests of this process come from.
pub fn log_in_as(user: Option<String>) {
    if let Some(user) = user {
        // Ignore the result: the command line is parsed once, so the user cannot be set already.
        let _ = USER.set(user);
    }
}

/// Returns the user and the password, if at least one of them was given. The password comes from
/// the variable `TOMBOLO_PASSWORD`, because other users of the machine could see a flag.
pub fn credentials() -> Option<(&'static str, String)> {
    let password = std::env::var("TOMBOLO_PASSWORD").ok().filter(|it| !it.is_empty());
    let user = USER.get().map(String::as_str);
    // A request without credentials runs as `default`. So a given user is sent even without a
    // password, and the node refuses it if one is required.
    let is_given = user.is_some() || password.is_some();
    is_given.then(|| (user.unwrap_or("default"), password.unwrap_or_default()))
}
