//! Connections to nodes, with or without TLS.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::OnceLock;
use std::time::Duration;

use tombolo_tls::{Secured, TlsError, Trust};

use crate::args::TlsArgs;

/// Trusted certificate authorities, if this command uses TLS. All its connections then use TLS,
/// including those to nodes that it discovers.
static TRUST: OnceLock<Trust> = OnceLock::new();

/// Uses TLS for all connections of this process, if the command line says so.
///
/// # Errors
///
/// If the file of the authority cannot be used.
pub fn use_tls(args: &TlsArgs) -> Result<(), TlsError> {
    if args.tls || args.ca.is_some() {
        let trust = Trust::open(args.ca.as_deref())?;
        TRUST.get_or_init(|| trust);
    }
    Ok(())
}

/// Connection to a node.
pub(super) enum Socket {
    Plain(TcpStream),
    Tls(Box<Secured>),
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match self {
            Socket::Plain(stream) => stream.read(buffer),
            Socket::Tls(stream) => stream.read(buffer),
        };
        read.map_err(clear)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match self {
            Socket::Plain(stream) => stream.write(bytes),
            Socket::Tls(stream) => stream.write(bytes),
        };
        written.map_err(clear)
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Socket::Plain(stream) => stream.flush(),
            Socket::Tls(stream) => stream.flush(),
        }
    }
}

/// Reports a socket timeout as such, instead of Linux's `Resource temporarily unavailable`.
fn clear(error: io::Error) -> io::Error {
    let is_timeout = error.kind() == io::ErrorKind::WouldBlock;
    if is_timeout { io::ErrorKind::TimedOut.into() } else { error }
}

/// Connects to `address` (HOST:PORT). Tries each IP address that the name resolves to.
pub(super) fn connect(address: &str, timeout: Duration) -> io::Result<Socket> {
    let mut last = None;
    for resolved in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&resolved, timeout) {
            Ok(stream) => {
                // A program that accepts the connection but never answers must not block the
                // command for ever.
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                // Otherwise Nagle's algorithm may hold back the end of a request for some 40 ms.
                stream.set_nodelay(true)?;
                return secured(address, stream);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| io::Error::other("the name stands for no address")))
}

fn secured(address: &str, stream: TcpStream) -> io::Result<Socket> {
    let Some(trust) = TRUST.get() else { return Ok(Socket::Plain(stream)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    // A certificate names an IPv6 address without the brackets.
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let stream = trust.connect(host, stream).map_err(io::Error::other)?;
    Ok(Socket::Tls(Box::new(stream)))
}
