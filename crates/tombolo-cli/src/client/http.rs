//! HTTP requests, one for each connection.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};

use super::login::credentials;
use super::socket::{self, Socket};

/// Maximum size of a response. No node sends that much, but another program at the address might.
const LARGEST: usize = 16 * 1024 * 1024;
/// Limit of a response's head.
const LONGEST_HEAD: usize = 16 * 1024;

const NOT_HTTP: &str = "what answers does not speak HTTP";
const CUT_OFF: &str = "the answer was cut off";

/// Response to a request.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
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
pub fn request(address: &str, method: &str, path: &str, timeout: Duration) -> io::Result<Answer> {
    Request { address, method, path: path.to_owned(), timeout }.exchange(io::empty(), 0)
}

/// A request, apart from its body.
pub(super) struct Request<'a> {
    pub(super) address: &'a str,
    pub(super) method: &'a str,
    pub(super) path: String,
    /// Time limit of each read and write, and of a response that is not streamed.
    pub(super) timeout: Duration,
}

impl Request<'_> {
    /// Sends the request with `length` bytes of `body`, and waits for the response.
    pub(super) fn exchange(&self, body: impl Read, length: u64) -> io::Result<Answer> {
        let mut stream = socket::connect(self.address, self.timeout)?;
        let sent = self.send(&mut stream, body, length);
        // A node that refuses a body responds before it has read everything, so that sending fails.
        // The response then says more than the error of sending.
        let mut answer = Vec::new();
        let came = self.read_rest(stream, &mut answer);
        // The earliest failure is the cause of the later ones.
        parse(&answer).map_err(|error| sent.and(came).err().unwrap_or(error))
    }

    /// Sends the request, and copies a streamed response to `out`. Returns its length, or any other
    /// response instead of copying it.
    pub(super) fn download(&self, out: &mut dyn Write) -> io::Result<Result<u64, Answer>> {
        let mut stream = BufReader::new(socket::connect(self.address, self.timeout)?);
        self.send(stream.get_mut(), io::empty(), 0)?;
        let mut head = Vec::new();
        // Every read is bounded, because any program may answer at the address.
        while !head.ends_with(b"\r\n\r\n") {
            let count = stream.by_ref().take(1024).read_until(b'\n', &mut head)?;
            if count == 0 || head.len() > LONGEST_HEAD {
                return Err(wrong(NOT_HTTP));
            }
        }
        // HTTP header names are case-insensitive.
        let text = String::from_utf8_lossy(&head).to_ascii_lowercase();
        // The length of a backup is not known in advance, so a node uses chunked encoding.
        if text.starts_with("http/1.1 200 ") && text.contains("\r\ntransfer-encoding: chunked\r\n")
        {
            return copy_chunks(stream, out).map(Ok);
        }
        self.read_rest(stream, &mut head)?;
        parse(&head).map(Err)
    }

    fn send(&self, stream: &mut Socket, body: impl Read, length: u64) -> io::Result<()> {
        let Request { address, method, path, .. } = self;
        let mut out = BufWriter::new(stream);
        write!(out, "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n")?;
        if let Some((user, password)) = credentials() {
            let credentials = BASE64_STANDARD.encode(format!("{user}:{password}"));
            write!(out, "Authorization: Basic {credentials}\r\n")?;
        }
        write!(out, "Content-Length: {length}\r\n\r\n")?;
        io::copy(&mut body.take(length), &mut out)?;
        out.flush()
    }

    /// Appends to `answer` until the other side closes the connection.
    fn read_rest(&self, mut stream: impl Read, answer: &mut Vec<u8>) -> io::Result<()> {
        let deadline = Instant::now() + self.timeout;
        let mut buffer = [0; 16 * 1024];
        while let count @ 1.. = stream.read(&mut buffer)? {
            answer.extend_from_slice(&buffer[..count]);
            if answer.len() > LARGEST {
                return Err(io::Error::other("the answer is too long to be a node's"));
            }
            // The stream's timeout restarts with every read, so a deadline must limit the total.
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        Ok(())
    }
}

/// Copies a body in chunked encoding to `out`. Returns its length.
fn copy_chunks(mut stream: impl BufRead, out: &mut dyn Write) -> io::Result<u64> {
    let mut total = 0;
    loop {
        let mut line = Vec::new();
        stream.by_ref().take(64).read_until(b'\n', &mut line)?;
        let digits = String::from_utf8_lossy(line.trim_ascii_end());
        let length = u64::from_str_radix(&digits, 16).map_err(|_| wrong(CUT_OFF))?;
        // A complete response ends with an empty chunk.
        if length == 0 {
            return Ok(total);
        }
        total += io::copy(&mut stream.by_ref().take(length), out)?;
        // `copy` reports no error if the stream ends early, but then the chunk's CR LF is missing.
        let mut end = [0; 2];
        stream.read_exact(&mut end).map_err(|_| wrong(CUT_OFF))?;
        if end != *b"\r\n" {
            return Err(wrong("the answer is not in chunks as it says"));
        }
    }
}

fn parse(answer: &[u8]) -> io::Result<Answer> {
    let text = str::from_utf8(answer).ok().filter(|text| text.starts_with("HTTP/1."));
    let parts = text.and_then(|text| text.split_once("\r\n\r\n"));
    let (head, body) = parts.ok_or_else(|| wrong(NOT_HTTP))?;
    let code = head.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    let code = code.ok_or_else(|| wrong("the answer has no status code"))?;
    // `Connection: close` ends the body with the stream, so only the length tells a complete body
    // from one that was cut off.
    for (name, value) in head.lines().filter_map(|line| line.split_once(':')) {
        if name.eq_ignore_ascii_case("content-length") && value.trim().parse() != Ok(body.len()) {
            return Err(wrong(CUT_OFF));
        }
        // A node uses no transfer encoding for such responses.
        if name.eq_ignore_ascii_case("transfer-encoding") {
            return Err(wrong("the answer is encoded as no node does it"));
        }
    }
    Ok(Answer { code, body: body.to_owned() })
}

fn wrong(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// Serves one request with `bytes` as its response. Returns the address.
    fn answering(bytes: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(bytes);
        });
        address
    }

    fn ask(bytes: &'static [u8]) -> io::Result<Answer> {
        request(&answering(bytes), "GET", "/", Duration::from_secs(5))
    }

    #[test]
    fn an_answer_has_code_and_body() {
        let answer = ask(b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 2\r\n\r\nno");
        assert_eq!(answer.unwrap(), Answer { code: 503, body: "no".into() });
    }

    #[test]
    fn incomplete_and_foreign_responses_are_errors() {
        let error = |bytes| ask(bytes).unwrap_err().to_string();
        assert_eq!(
            error(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nno"),
            "the answer was cut off"
        );
        assert_eq!(error(b"-ERR unknown command\r\n"), "what answers does not speak HTTP");
        assert_eq!(error(b"SSH-2.0-x\r\n\r\n"), "what answers does not speak HTTP");
        assert!(ask(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n").is_err());
    }

    #[test]
    fn a_silent_server_is_given_up() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let error = request(&address, "GET", "/", Duration::from_millis(100)).unwrap_err();
        assert_eq!(error.to_string(), "timed out");
    }
}
