//! The client's side of the Redis protocol: encodes commands, and parses replies.
//!
//! The command line, the tests of the server and the node simulator all talk to servers, but over
//! different connections: a blocking socket with TLS, or a simulated one. So this module opens no
//! connection. The caller writes the bytes of a [`Batch`] to its own stream, and then calls
//! [`Reply::read`] once for each command.
//!
//! ```
//! use tombolo_redis::client::{Batch, Reply};
//!
//! let batch = Batch::of(["INCR", "hits"]);
//! assert_eq!(batch.bytes(), b"*2\r\n$4\r\nINCR\r\n$4\r\nhits\r\n");
//! let mut received: &[u8] = b":1\r\n";
//! assert_eq!(Reply::read(&mut received)?, Reply::Integer(1));
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! The server's side is in [`protocol`](crate::protocol).

use std::io::{self, BufRead, Read};

/// Maximum length of a reply's line, in bytes. The program at the other end may not be a Redis
/// server, and may never end its line.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// Deepest nesting of arrays that is accepted.
const MAX_DEPTH: usize = 32;

/// A parsed reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A status reply, such as `+OK`.
    Simple(String),
    /// An error reply, such as `-ERR ...`.
    Error(String),
    /// An integer reply, such as `:1`.
    Integer(i64),
    /// A bulk string in UTF-8, or `None` for null.
    Bulk(Option<String>),
    /// Any other bulk string.
    Bytes(Vec<u8>),
    /// An array of replies. In RESP3, also a set or a pushed message.
    Array(Vec<Reply>),
    /// A boolean of RESP3, such as `#t`.
    Boolean(bool),
    /// A floating-point number of RESP3, as the text that was sent.
    Double(String),
    /// A map of RESP3, in the order in which its entries were sent.
    Map(Vec<(Reply, Reply)>),
}

impl Reply {
    /// Reads the next RESP2 reply, or the next command that a primary sends to its replica.
    ///
    /// # Errors
    ///
    /// `UnexpectedEof` if the input ends before the reply does, and `InvalidData` if the input is
    /// not a reply.
    pub fn read(input: &mut impl BufRead) -> io::Result<Reply> {
        Reply::read_within(input, false, MAX_DEPTH)
    }

    /// Reads the next reply in RESP2 or RESP3. A verbatim string becomes a bulk string that begins
    /// with its format, such as `txt:`. Nesting is not limited, so the server must be trusted.
    ///
    /// # Errors
    ///
    /// As [`Reply::read`].
    pub fn read_resp3(input: &mut impl BufRead) -> io::Result<Reply> {
        Reply::read_within(input, true, usize::MAX)
    }

    fn read_within(input: &mut impl BufRead, resp3: bool, depth: usize) -> io::Result<Reply> {
        let line = read_line(input)?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(|| invalid_reply(&line))?;
        let number = || rest.parse::<i64>().map_err(|_| invalid_reply(&line));
        let mut element = || Reply::read_within(input, resp3, depth - 1);
        match kind {
            "+" => Ok(Reply::Simple(rest.to_owned())),
            "-" => Ok(Reply::Error(rest.to_owned())),
            ":" => Ok(Reply::Integer(number()?)),
            "_" => Ok(Reply::Bulk(None)),
            "$" => bulk(input, number()?),
            // A null array has the length -1, and is taken for an empty one.
            "*" | "~" | ">" if depth > 0 && (resp3 || kind == "*") => {
                (0..number()?).map(|_| element()).collect::<io::Result<_>>().map(Reply::Array)
            }
            "%" if resp3 => {
                let entries = (0..number()?).map(|_| Ok((element()?, element()?)));
                entries.collect::<io::Result<_>>().map(Reply::Map)
            }
            "=" if resp3 => bulk(input, number()?),
            "#" if resp3 => Ok(Reply::Boolean(rest == "t")),
            "," if resp3 => Ok(Reply::Double(rest.to_owned())),
            _ => Err(invalid_reply(&line)),
        }
    }

    /// The content of a bulk string that is not null.
    pub fn bytes(&self) -> Option<&[u8]> {
        match self {
            Reply::Bulk(text) => text.as_deref().map(str::as_bytes),
            Reply::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// The elements of an array. Other replies have none.
    pub fn elements(&self) -> &[Reply] {
        if let Reply::Array(elements) = self { elements } else { &[] }
    }

    /// The first error in this reply, at any depth.
    pub fn error(&self) -> Option<&str> {
        match self {
            Reply::Error(error) => Some(error),
            _ => self.elements().iter().find_map(Reply::error),
        }
    }
}

/// Returns the error for a `line` that begins no reply.
pub fn invalid_reply(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not a Redis reply: {line:.80}"))
}

/// Reads a line, without its CRLF. Skips bare line feeds, which a primary sends as keep-alives
/// while it prepares a snapshot.
///
/// # Errors
///
/// `UnexpectedEof` if no CRLF ends the line within 1 MiB.
pub fn read_line(input: &mut impl BufRead) -> io::Result<String> {
    let mut line = b"\n".to_vec();
    while line == b"\n" {
        line.clear();
        input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
    }
    let line = line.strip_suffix(b"\r\n").ok_or_else(connection_closed)?;
    Ok(String::from_utf8_lossy(line).into_owned())
}

/// Returns the error for input that ends inside a reply.
pub fn connection_closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")
}

fn bulk(input: &mut impl BufRead, length: i64) -> io::Result<Reply> {
    // The null bulk string has the length -1.
    let Ok(length) = u64::try_from(length) else {
        return Ok(Reply::Bulk(None));
    };
    // Do not trust the announced length: a faulty server could make us allocate any amount.
    let mut bytes = Vec::with_capacity(length.min(MAX_LINE_BYTES) as usize);
    input.by_ref().take(length).read_to_end(&mut bytes)?;
    // Read the final CRLF. This also fails if the input ended inside the string.
    input.read_exact(&mut [0; 2])?;
    let text = String::from_utf8(bytes);
    Ok(text.map_or_else(|error| Reply::Bytes(error.into_bytes()), |text| Reply::Bulk(Some(text))))
}

/// Encoded commands that are sent as one pipeline.
#[derive(Debug, Default)]
pub struct Batch {
    bytes: Vec<u8>,
    count: usize,
}

impl Batch {
    /// Makes a batch of one command.
    pub fn of<W: AsRef<[u8]>>(arguments: impl IntoIterator<Item = W, IntoIter: Clone>) -> Batch {
        let mut batch = Batch::default();
        batch.push(arguments);
        batch
    }

    /// Appends a command.
    pub fn push<W: AsRef<[u8]>>(
        &mut self,
        arguments: impl IntoIterator<Item = W, IntoIter: Clone>,
    ) {
        let arguments = arguments.into_iter();
        self.push_length(b'*', arguments.clone().count());
        for argument in arguments {
            self.push_length(b'$', argument.as_ref().len());
            self.bytes.extend_from_slice(argument.as_ref());
            self.bytes.extend_from_slice(b"\r\n");
        }
        self.count += 1;
    }

    /// Appends the line that begins an array or a bulk string.
    fn push_length(&mut self, kind: u8, length: usize) {
        self.bytes.push(kind);
        self.bytes.extend_from_slice(itoa::Buffer::new().format(length).as_bytes());
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Puts the commands between MULTI and EXEC.
    pub fn into_transaction(self) -> Batch {
        let mut transaction = Batch::of(["MULTI"]);
        transaction.bytes.extend(self.bytes);
        transaction.count += self.count;
        transaction.push(["EXEC"]);
        transaction
    }

    /// Number of commands.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The commands as they are sent.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Number of bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_types_of_resp3_are_read_only_on_request() {
        let bytes: &[u8] = b">3\r\n%1\r\n+a\r\n#t\r\n~1\r\n,1.5\r\n=5\r\ntxt:b\r\n";
        let expected = Reply::Array(vec![
            Reply::Map(vec![(Reply::Simple("a".into()), Reply::Boolean(true))]),
            Reply::Array(vec![Reply::Double("1.5".into())]),
            Reply::Bulk(Some("txt:b".into())),
        ]);
        assert_eq!(Reply::read_resp3(&mut &*bytes).unwrap(), expected);
        assert_eq!(Reply::read(&mut &*bytes).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
