//! The two directions of a TLS connection apart from its socket, for callers that read and write
//! the socket themselves.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_rustls::TlsStream;
use tokio_rustls::rustls::{self, Connection};
use tombolo_platform::net::Stream;

/// Room for the content of one record.
const RECORD: usize = 16 * 1024;

/// State of a connection. rustls keeps both directions in one, because either may ask the other
/// for new keys.
type Shared = Arc<Mutex<Connection>>;

/// The encrypting direction.
#[derive(Debug)]
pub struct Sealer(Shared);

/// The decrypting direction.
#[derive(Debug)]
pub struct Opener(Shared);

/// Splits a connection after its handshake.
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
    // Both directions share the state of the connection, for example when keys are renewed.
    let shared = Arc::new(Mutex::new(connection));
    (socket, Sealer(Arc::clone(&shared)), Opener(shared))
}

impl Sealer {
    /// Appends the records of `clear`, for the socket.
    pub fn seal(&mut self, mut clear: &[u8], sealed: &mut Vec<u8>) {
        let mut connection = lock(&self.0);
        while !clear.is_empty() {
            // rustls takes some 64 KiB at once.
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
    /// Decrypts bytes from the socket. Appends their content to the first `end` bytes of `clear`,
    /// which grows if it has to. The content of an incomplete record follows with its rest.
    ///
    /// The first call also returns what came right behind the handshake, so it may have no bytes.
    ///
    /// # Errors
    ///
    /// If the bytes were changed, repeated or left out on their way.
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
                if clear.len() < *end + RECORD {
                    clear.resize(*end + RECORD, 0);
                }
                match connection.reader().read(&mut clear[*end..]) {
                    Ok(count) if count > 0 => *end += count,
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                        return Err(rustls::Error::General(error.to_string()));
                    }
                    // All content was taken, or the other side has said goodbye.
                    _ => break,
                }
            }
            if sealed.is_empty() {
                return Ok(());
            }
            let read = connection.read_tls(&mut sealed);
            // After a goodbye rustls takes in nothing more, and this loop would never end.
            if read.map_err(|error| rustls::Error::General(error.to_string()))? == 0 {
                return Err(rustls::Error::General(
                    "received data after the end of the TLS session".to_owned(),
                ));
            }
            connection.process_new_packets()?;
        }
    }
}

fn lock(shared: &Shared) -> MutexGuard<'_, Connection> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
