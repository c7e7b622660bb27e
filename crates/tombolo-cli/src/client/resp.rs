//! A blocking client for the Redis protocol (RESP2), for Tombolo nodes and for other servers.
//!
//! [`Client::call`] sends one command, and returns its [`Reply`]. For a pipeline, collect the
//! commands in a [`Batch`] and call [`Client::exchange`]. An error reply, such as `-ERR`, is a
//! [`Reply::Error`]; the methods return `Err` only if the connection fails.
//!
//! The client can also act as a replica, which `tombolo import` and `tombolo export` need: after
//! `SYNC` or `PSYNC`, [`Client::snapshot`] reads the RDB file.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use tombolo_io::tls::ClientTls;
use tombolo_redis::client::{Batch, Reply, connection_closed, invalid_reply, read_line};

use super::connection::{self, Socket};
use super::{credentials, dial_address};
use crate::usage_error::UsageError;

/// The option of the subcommands that connect to a node's Redis port.
#[derive(Args, Clone, Debug)]
pub struct NodeAddress {
    /// Redis address of the node.
    #[arg(help_heading = crate::client::connection::CONNECTION_HEADING)]
    #[arg(long, value_name = "HOST:PORT", env = "TOMBOLO_RESP", default_value = "127.0.0.1:7379")]
    pub resp: String,
}

/// A connection to the Redis port of a server. Its `Read` implementation returns the raw bytes
/// after the last reply, such as a replication stream.
pub struct Client {
    stream: BufReader<Socket>,
}

impl Client {
    /// Connects to a node. `timeout` also limits every later wait.
    ///
    /// # Errors
    ///
    /// If nobody listens there.
    pub fn connect(address: &str, timeout: Duration) -> io::Result<Self> {
        Ok(Self { stream: BufReader::new(connection::connect(address, timeout)?) })
    }

    /// Connects to another server than a node, such as the source of an import. `client_tls`
    /// applies instead of the options `--tls` and `--ca`.
    pub(crate) fn connect_with(
        address: &str,
        timeout: Duration,
        client_tls: Option<&ClientTls>,
    ) -> io::Result<Self> {
        Ok(Self { stream: BufReader::new(connection::connect_with(address, timeout, client_tls)?) })
    }

    /// Connects to a node, and logs in as the user of this process.
    ///
    /// # Errors
    ///
    /// If no node replies at `address`, or the node rejects the login.
    pub fn to_node(address: &str, timeout: Duration) -> anyhow::Result<Self> {
        let cannot_reach =
            |error| UsageError(connection::connection_failure(address, "--resp", &error));
        let mut client = Client::connect(&dial_address(address), timeout).map_err(cannot_reach)?;
        let reply = match credentials() {
            Some((user, password)) => client.call(&["AUTH", user, &password]),
            None => client.call(&["PING"]),
        };
        match reply.map_err(cannot_reach)? {
            // `NOPERM` only means that the user may not run this command, so the connection is
            // usable.
            Reply::Error(error) if !error.starts_with("NOPERM") => bail!(UsageError(format!(
                "{address} replied: {error}\nSet the password in the environment variable \
                 TOMBOLO_PASSWORD, and the user with --user"
            ))),
            _ => Ok(client),
        }
    }

    /// Changes the limit of every later wait for input.
    pub(crate) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.stream.get_ref().set_read_timeout(timeout)
    }

    /// Sends one command, and does not wait for a reply.
    ///
    /// # Errors
    ///
    /// If the connection breaks or the time runs out.
    pub fn send<S: AsRef<str>>(&mut self, command: &[S]) -> io::Result<()> {
        self.write(&Batch::of(command.iter().map(S::as_ref)))
    }

    /// Sends commands. The caller must [read their replies](Client::replies) next.
    pub(crate) fn write(&mut self, batch: &Batch) -> io::Result<()> {
        self.stream.get_mut().write_all(batch.bytes())?;
        self.stream.get_mut().flush()
    }

    /// Sends one command and waits for its reply.
    ///
    /// # Errors
    ///
    /// If the connection breaks or the time runs out.
    pub fn call<S: AsRef<str>>(&mut self, command: &[S]) -> io::Result<Reply> {
        self.send(command)?;
        Reply::read(&mut self.stream)
    }

    /// Sends commands whose arguments are strings, and reads their replies as [`Client::exchange`]
    /// does.
    ///
    /// # Errors
    ///
    /// If the connection breaks or the time runs out.
    pub fn pipeline<C: AsRef<[S]>, S: AsRef<str>>(
        &mut self,
        commands: &[C],
    ) -> io::Result<Vec<Reply>> {
        let mut batch = Batch::default();
        commands.iter().for_each(|arguments| batch.push(arguments.as_ref().iter().map(S::as_ref)));
        self.exchange(&batch)
    }

    /// Sends all commands, and then reads all replies. Nothing is read while sending, so either the
    /// commands or the replies must fit into the socket buffers. Otherwise both sides block until
    /// the timeout.
    ///
    /// # Errors
    ///
    /// If the connection breaks or the time runs out.
    pub fn exchange(&mut self, batch: &Batch) -> io::Result<Vec<Reply>> {
        self.write(batch)?;
        self.replies(batch)
    }

    /// Waits for the replies to commands that were sent.
    pub(crate) fn replies(&mut self, batch: &Batch) -> io::Result<Vec<Reply>> {
        (0..batch.count()).map(|_| Reply::read(&mut self.stream)).collect()
    }

    /// Waits for the RDB file that follows SYNC or PSYNC. Reading it fails if it is cut short.
    ///
    /// # Errors
    ///
    /// If the connection breaks, or the server refuses.
    pub fn snapshot(&mut self) -> anyhow::Result<impl Read + '_> {
        let line = read_line(&mut self.stream)?;
        if let Some(error) = line.strip_prefix('-') {
            bail!("{error}");
        }
        let input = &mut self.stream;
        if let Some(eof_mark) = line.strip_prefix("$EOF:") {
            return Ok(RdbStream::Delimited {
                input,
                eof_mark: eof_mark.into(),
                buffered: Vec::new(),
            });
        }
        let length = line.strip_prefix('$').and_then(|length| length.parse().ok());
        Ok(RdbStream::Counted(input.take(length.ok_or_else(|| invalid_reply(&line))?)))
    }
}

impl Read for Client {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

/// An RDB file in a replication stream, in one of the two framings that Redis uses.
enum RdbStream<R> {
    /// `$LENGTH`, followed by that many bytes. Redis uses this for a file on its disk.
    Counted(io::Take<R>),
    /// `$EOF:MARK`, followed by the file and the random mark again (diskless replication).
    /// `buffered` keeps the last bytes back, because they may turn out to be the mark.
    Delimited { input: R, eof_mark: Vec<u8>, buffered: Vec<u8> },
}

impl<R: BufRead> Read for RdbStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            RdbStream::Counted(input) => match input.read(buffer)? {
                0 if input.limit() > 0 && !buffer.is_empty() => Err(connection_closed()),
                count => Ok(count),
            },
            RdbStream::Delimited { input, eof_mark, buffered } => {
                // The server sends nothing after the mark until the replica acknowledges the file.
                // So the mark, if it has arrived, is at the end of `buffered`.
                while buffered.len() <= eof_mark.len() && buffered != eof_mark {
                    let more = input.fill_buf()?;
                    let count = more.len();
                    if count == 0 {
                        return Err(connection_closed());
                    }
                    buffered.extend_from_slice(more);
                    input.consume(count);
                }
                let count = buffer.len().min(buffered.len() - eof_mark.len());
                buffer[..count].copy_from_slice(&buffered[..count]);
                buffered.drain(..count);
                Ok(count)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn all_kinds_of_replies_are_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(b"+OK\r\n-ERR no\r\n:-3\r\n$2\r\nab\r\n*2\r\n$-1\r\n_\r\n").unwrap();
            let mut sent = Vec::new();
            stream.read_to_end(&mut sent).unwrap();
            sent
        });
        let mut client = Client::connect(&address, Duration::from_secs(5)).unwrap();
        let replies = client.pipeline(&[["A", "b"]; 5]).unwrap();
        let expected = [
            Reply::Simple("OK".into()),
            Reply::Error("ERR no".into()),
            Reply::Integer(-3),
            Reply::Bulk(Some("ab".into())),
            Reply::Array(vec![Reply::Bulk(None), Reply::Bulk(None)]),
        ];
        assert_eq!(replies, expected);
        drop(client);
        assert_eq!(server.join().unwrap(), b"*2\r\n$1\r\nA\r\n$1\r\nb\r\n".repeat(5));
    }
}
