//! Encryption and decryption of a TLS connection, separated from its socket.
//!
//! The links between nodes read and write their sockets themselves. After the handshake, [`split`]
//! therefore returns the bare socket, a [`Sealer`] that encrypts the bytes to send, and an
//! [`Opener`] that decrypts the bytes received.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_rustls::TlsStream;
use tokio_rustls::rustls::{self, Connection};

use crate::net::Stream;

/// The most plaintext bytes in one TLS record.
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// The TLS session. rustls keeps both directions in one object, because a key update that arrives
/// in one direction is answered in the other.
type SharedSession = Arc<Mutex<Connection>>;

/// The encrypting direction.
#[derive(Debug)]
pub struct Sealer(SharedSession);

/// The decrypting direction.
#[derive(Debug)]
pub struct Opener(SharedSession);

/// Splits a connection, after its handshake, into the socket and the two directions.
pub fn split(stream: TlsStream<Stream>) -> (Stream, Sealer, Opener) {
    let (socket, connection) = match stream {
        TlsStream::Client(stream) => {
            let (socket, connection) = stream.into_inner();
            (socket, Connection::Client(connection))
        }
        TlsStream::Server(stream) => {
            let (socket, connection) = stream.into_inner();
            (socket, Connection::Server(connection))
        }
    };
    let shared = Arc::new(Mutex::new(connection));
    (socket, Sealer(Arc::clone(&shared)), Opener(shared))
}

impl Sealer {
    /// Encrypts `clear`, and appends the TLS records to `sealed`. The caller writes them to the
    /// socket.
    pub fn seal(&mut self, mut clear: &[u8], sealed: &mut Vec<u8>) {
        let mut connection = lock(&self.0);
        while !clear.is_empty() {
            // rustls accepts at most about 64 KiB at a time.
            let taken = connection.writer().write(clear);
            clear = &clear[taken.expect("rustls buffers in memory")..];
            // Messages of TLS itself, such as a change of keys, go out here, too.
            while connection.wants_write() {
                connection.write_tls(sealed).expect("writing to memory does not fail");
            }
        }
    }
}

impl Opener {
    /// Decrypts the bytes `sealed` from the socket. Writes the plaintext to `clear` from the offset
    /// `end` on, grows `clear` if necessary, and advances `end`. An incomplete record is kept until
    /// a later call brings its rest.
    ///
    /// Data may have arrived together with the handshake. A first call with empty `sealed` returns
    /// it.
    ///
    /// # Errors
    ///
    /// If the bytes were changed, repeated or dropped in transit, or follow the end of the session.
    pub fn open(
        &mut self,
        mut sealed: &[u8],
        clear: &mut Vec<u8>,
        end: &mut usize,
    ) -> Result<(), rustls::Error> {
        let mut connection = lock(&self.0);
        loop {
            // Decrypted content is taken out first: rustls reads no more while its buffer is full.
            loop {
                if clear.len() < *end + MAX_RECORD_BYTES {
                    clear.resize(*end + MAX_RECORD_BYTES, 0);
                }
                match connection.reader().read(&mut clear[*end..]) {
                    Ok(count) if count > 0 => *end += count,
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                        return Err(rustls::Error::General(error.to_string()));
                    }
                    // All plaintext was taken, or the peer has sent `close_notify`.
                    _ => break,
                }
            }
            if sealed.is_empty() {
                return Ok(());
            }
            let read = connection.read_tls(&mut sealed);
            // After `close_notify` rustls reads nothing more, and this loop would never end.
            if read.map_err(|error| rustls::Error::General(error.to_string()))? == 0 {
                return Err(rustls::Error::General(
                    "received data after the end of the TLS session".to_owned(),
                ));
            }
            connection.process_new_packets()?;
        }
    }
}

fn lock(shared: &SharedSession) -> MutexGuard<'_, Connection> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
