//! Streaming of requests and responses that are too large to hold in memory.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use super::http::{self, Answer};

/// Limit of a response's head.
const LONGEST_HEAD: usize = 16 * 1024;

/// Limit of a response to an upload, and of an error response.
const LONGEST_ANSWER: u64 = 1024 * 1024;

/// Requests `path` and copies the body of the response to `out`. Returns an error response instead
/// of copying it. `timeout` limits each single read and write.
pub(super) fn download(
    address: &str,
    path: &str,
    timeout: Duration,
    out: &mut dyn Write,
) -> io::Result<Result<u64, Answer>> {
    let mut stream = super::socket::connect(address, timeout)?;
    let head = super::head("GET", path, address) + "\r\n";
    stream.write_all(head.as_bytes())?;
    let mut stream = BufReader::new(stream);
    let mut head = Vec::new();
    // Every read is bounded, because any program may answer at the address.
    while !head.ends_with(b"\r\n\r\n") {
        let count = stream.by_ref().take(1024).read_until(b'\n', &mut head)?;
        if count == 0 || head.len() > LONGEST_HEAD {
            return Err(wrong("what answers does not speak HTTP"));
        }
    }
    // HTTP header names are case-insensitive.
    let text = String::from_utf8_lossy(&head).to_ascii_lowercase();
    // The length of a backup is not known in advance, so a node uses chunked encoding.
    let chunked = text.contains("\r\ntransfer-encoding: chunked\r\n");
    if !text.starts_with("http/1.1 200 ") || !chunked {
        stream.take(LONGEST_ANSWER).read_to_end(&mut head)?;
        return http::parse(&head).map(Err);
    }
    let mut total = 0;
    loop {
        let mut line = Vec::new();
        stream.by_ref().take(64).read_until(b'\n', &mut line)?;
        let digits = std::str::from_utf8(&line).ok().map(str::trim_end);
        let length = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        // A complete response ends with an empty chunk.
        let length = length.ok_or_else(|| wrong("the answer was cut off"))?;
        if length == 0 {
            return Ok(Ok(total));
        }
        total += io::copy(&mut stream.by_ref().take(length), out)?;
        // `copy` reports no error if the stream ends early, but then the chunk's CR LF is missing.
        let mut end = [0; 2];
        stream.read_exact(&mut end).map_err(|_| wrong("the answer was cut off"))?;
        if end != *b"\r\n" {
            return Err(wrong("the answer is not in chunks as it says"));
        }
    }
}

/// Posts `length` bytes of `file` to `path`, and waits for the response.
pub(super) fn upload(
    address: &str,
    path: &str,
    timeout: Duration,
    file: &mut dyn Read,
    length: u64,
) -> io::Result<Answer> {
    let mut stream = super::socket::connect(address, timeout)?;
    let head = format!(
        "{}Content-Type: application/octet-stream\r\nContent-Length: {length}\r\n\r\n",
        super::head("POST", path, address)
    );
    stream.write_all(head.as_bytes())?;
    // A node that refuses the upload responds before it has read everything, so that sending fails.
    // The response then says more than the error of sending.
    let sent = io::copy(&mut file.take(length), &mut stream);
    let mut answer = Vec::new();
    let came = stream.take(LONGEST_ANSWER).read_to_end(&mut answer);
    match http::parse(&answer) {
        Ok(answer) => Ok(answer),
        // The earliest failure is the cause of the later ones.
        Err(error) => Err(sent.err().or(came.err()).unwrap_or(error)),
    }
}

fn wrong(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}
