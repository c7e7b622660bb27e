//! Encodes replies as RESP2 or RESP3, and defines the error replies.
//!
//! A command writes its reply once, in the types of RESP3, and [`ReplyBuffer`] converts them for a
//! RESP2 client. An aggregate is written as its header, followed by its elements. For example,
//! `reply.map(1)`, `reply.text("a")` and `reply.integer(1)` give a map in RESP3, and an array of
//! two elements in RESP2.
//!
//! Each command's reply has a size limit, set by [`ReplyBuffer::begin`]. The writing methods never
//! fail. Beyond the limit they drop their output, and set a flag. The executor checks
//! [`ReplyBuffer::has_overflowed`] after the command, undoes the command, and replies with an
//! error.
//!
//! # Errors
//!
//! A command that fails returns a [`Failure`]. Where Redis has the same error, the text is Redis's,
//! because client libraries match on it. Three variants are not meant for the client, but tell the
//! server to run the command again: [`Failure::NeedsLongRun`], [`Failure::WaitersAhead`] and
//! [`Failure::OtherDatabase`].

use std::mem::take;

use itoa::Buffer;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tombolo_data::TransactionError;

use super::number::{as_integer, format_float};

/// Protocol version, which the client chooses by HELLO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// Version 2, with which every connection begins.
    #[default]
    Resp2,
    /// Version 3, which has maps, sets, doubles and pushes.
    Resp3,
}

impl Protocol {
    /// The version as HELLO names it.
    pub fn number(self) -> u8 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

/// Initial capacity of a buffer in bytes: enough for the replies to a short pipeline. It is the
/// largest size that glibc's allocator takes from the cache of a thread.
const INITIAL_CAPACITY: usize = 1024;

/// The reply buffer of a connection.
pub struct ReplyBuffer {
    bytes: Vec<u8>,
    /// The version in which replies are encoded.
    pub protocol: Protocol,
    /// Length of the buffer beyond which the current command may add nothing more.
    max_len: usize,
    /// The size limit of the current command's reply, in bytes, as passed to `begin`.
    limit: usize,
    /// True if the current command tried to exceed the length limit.
    overflowed: bool,
    /// True if the current command has written a push message, as `SUBSCRIBE` does. The bytes alone
    /// would not tell, because in RESP2 a push looks like any array.
    pushed: bool,
}

impl ReplyBuffer {
    /// Creates an empty buffer, without allocating.
    pub fn new(protocol: Protocol) -> ReplyBuffer {
        ReplyBuffer {
            bytes: Vec::new(),
            protocol,
            max_len: usize::MAX,
            limit: usize::MAX,
            overflowed: false,
            pushed: false,
        }
    }

    /// Creates a buffer that appends RESP2 to `bytes`.
    pub(crate) fn after(bytes: Vec<u8>) -> ReplyBuffer {
        ReplyBuffer { bytes, ..ReplyBuffer::default() }
    }

    /// Begins the reply to a command, limited to `limit` bytes, and returns its offset. The string
    /// that crosses the limit is still written, so that any single value can be sent.
    #[inline]
    pub fn begin(&mut self, limit: usize) -> usize {
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(INITIAL_CAPACITY);
        }
        let start = self.bytes.len();
        self.max_len = start.saturating_add(limit);
        self.limit = limit;
        self.overflowed = false;
        self.pushed = false;
        start
    }

    /// The limit of the current command's reply, in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// True if the current command's reply exceeded its limit, and is therefore incomplete.
    #[inline]
    pub fn has_overflowed(&self) -> bool {
        self.overflowed
    }

    /// True if the current command has replied with pushes, as `SUBSCRIBE` does.
    #[inline]
    pub fn has_pushed(&self) -> bool {
        self.pushed
    }

    /// The encoded replies.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the encoded replies.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Size of the buffer in bytes, which is the offset of the next reply.
    #[expect(clippy::len_without_is_empty, reason = "the length serves as an offset")]
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Heap memory of the buffer, in bytes.
    pub fn allocated_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Removes everything from `length` on, so that an error can replace a reply written in part.
    #[inline]
    pub fn truncate(&mut self, length: usize) {
        self.bytes.truncate(length);
        self.overflowed = false;
        self.pushed = false;
    }

    /// Empties the buffer after it was sent. Frees its memory if it has grown beyond `keep` bytes.
    pub fn sent(&mut self, keep: usize) {
        self.bytes.clear();
        if self.bytes.capacity() > keep {
            self.release();
        }
    }

    /// Frees the memory of the buffer if it is empty.
    pub fn release(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
        }
    }

    /// The status `OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.bytes.extend_from_slice(b"+OK\r\n");
    }

    /// A status reply. Line ends become spaces.
    pub fn simple(&mut self, text: &str) {
        self.simple_bytes(text.as_bytes());
    }

    /// A status reply whose text need not be UTF-8. Line ends become spaces.
    pub fn simple_bytes(&mut self, text: &[u8]) {
        if self.is_within_limit() {
            self.text_line(b'+', text);
        }
    }

    /// An error reply. Line ends, which may come from quoted arguments, become spaces, as in Redis.
    pub fn error(&mut self, text: &str) {
        self.error_bytes(text.as_bytes());
    }

    /// An error reply whose text need not be UTF-8. Line ends become spaces.
    pub fn error_bytes(&mut self, text: &[u8]) {
        self.text_line(b'-', text);
    }

    /// An integer reply.
    #[inline]
    pub fn integer(&mut self, value: i64) {
        match usize::try_from(value) {
            Ok(value) => self.header(b':', value),
            Err(_) => self.line(b':', Buffer::new().format(value).as_bytes()),
        }
    }

    /// A count as an integer reply.
    #[inline]
    pub fn count(&mut self, value: usize) {
        self.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }

    /// A string of any bytes.
    #[inline]
    pub fn bulk(&mut self, value: &[u8]) {
        if self.is_within_limit() {
            self.number_line(b'$', value.len());
            self.bytes.extend_from_slice(value);
            self.bytes.extend_from_slice(b"\r\n");
        }
    }

    /// A string.
    pub fn text(&mut self, value: &str) {
        self.bulk(value.as_bytes());
    }

    /// A string, or null if there is none.
    #[inline]
    pub fn bulk_or_null(&mut self, value: Option<&[u8]>) {
        match value {
            Some(value) => self.bulk(value),
            None => self.null(),
        }
    }

    /// The name of a field of a map. Its value has to follow.
    pub fn field(&mut self, name: &str) -> &mut ReplyBuffer {
        self.text(name);
        self
    }

    /// An unsigned number as an integer reply. Numbers above `i64::MAX` are written as `i64::MAX`.
    pub fn unsigned(&mut self, value: u64) {
        self.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }

    /// An array of `items`, each written by `write`.
    pub fn each<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut write: impl FnMut(&mut ReplyBuffer, T),
    ) {
        let items = items.into_iter();
        self.array(items.len());
        items.for_each(|item| write(self, item));
    }

    /// The output of `write` for an item, or the null reply without one.
    pub fn or_null<T>(&mut self, item: Option<T>, write: impl FnOnce(&mut ReplyBuffer, T)) {
        match item {
            Some(item) => write(self, item),
            None => self.null(),
        }
    }

    /// The null reply, for a missing value.
    #[inline]
    pub fn null(&mut self) {
        self.bytes.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"$-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// The null reply where an array is missing.
    pub fn null_array(&mut self) {
        self.bytes.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"*-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// Begins an array. Its elements have to follow.
    pub fn array(&mut self, length: usize) {
        self.header(b'*', length);
    }

    /// An array of strings.
    pub fn strings(&mut self, items: impl ExactSizeIterator<Item = impl AsRef<[u8]>>) {
        self.array(items.len());
        items.for_each(|item| self.bulk(item.as_ref()));
    }

    /// Begins a push message, whose elements must follow. In RESP2 it is encoded as an array.
    pub fn push(&mut self, length: usize) {
        self.pushed = true;
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', length),
            Protocol::Resp3 => self.header(b'>', length),
        }
    }

    /// Begins a set. Its elements have to follow. RESP2 has no sets and gets an array.
    pub fn set(&mut self, length: usize) {
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', length),
            Protocol::Resp3 => self.header(b'~', length),
        }
    }

    /// Begins a map. Alternating keys and values must follow. RESP2 has no maps and gets an array.
    pub fn map(&mut self, pairs: usize) {
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', 2 * pairs),
            Protocol::Resp3 => self.header(b'%', pairs),
        }
    }

    /// A truth value. RESP2 gets 1 or 0.
    pub fn boolean(&mut self, value: bool) {
        match self.protocol {
            Protocol::Resp2 => self.integer(value.into()),
            Protocol::Resp3 => {
                self.bytes.extend_from_slice(if value { b"#t\r\n" } else { b"#f\r\n" })
            }
        }
    }

    /// A floating-point number with the fewest digits that identify it.
    pub fn double(&mut self, value: f64) {
        match as_integer(value) {
            Some(integer) => self.number(Buffer::new().format(integer)),
            None => self.number(&format_float(value)),
        }
    }

    /// A floating-point number that the caller has already formatted. RESP2 gets a string.
    #[inline]
    pub fn number(&mut self, text: &str) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text.as_bytes()),
            Protocol::Resp3 => {
                if self.is_within_limit() {
                    self.text_line(b',', text.as_bytes());
                }
            }
        }
    }

    /// An integer of any size, as digits. RESP2 gets a string.
    pub fn big_number(&mut self, digits: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(&on_one_line(digits).collect::<Vec<u8>>()),
            Protocol::Resp3 => self.text_line(b'(', digits),
        }
    }

    /// Text for display. RESP3 marks it as such, so that clients print it without quotes.
    pub fn verbatim(&mut self, text: &str) {
        self.verbatim_as(*b"txt", text.as_bytes());
    }

    /// A verbatim string with a format of three letters, such as `txt`. RESP2 gets a plain string.
    pub fn verbatim_as(&mut self, format: [u8; 3], text: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                // The length includes the format and its colon.
                self.header(b'=', text.len() + 4);
                [&format[..], b":", text, b"\r\n"].into_iter().for_each(|part| self.raw(part));
            }
        }
    }

    /// Inserts the output of `write` at offset `start`. Used for arrays whose length is known only
    /// at the end.
    pub fn put_before(&mut self, start: usize, write: impl FnOnce(&mut ReplyBuffer)) {
        // Write without the size limit. The elements may have crossed the limit with a single large
        // value, which is allowed, and they still need their header.
        let end = self.bytes.len();
        let mut unlimited =
            ReplyBuffer { bytes: take(&mut self.bytes), ..ReplyBuffer::new(self.protocol) };
        write(&mut unlimited);
        self.bytes = unlimited.bytes;
        self.bytes[start..].rotate_left(end - start);
    }

    /// Appends a reply that was rendered earlier for the same protocol version.
    pub fn raw(&mut self, rendered: &[u8]) {
        self.bytes.extend_from_slice(rendered);
    }

    /// Inserts rendered pushes at `offset`, which must be the beginning of a reply.
    pub fn insert(&mut self, offset: usize, rendered: &[u8]) {
        self.bytes.splice(offset..offset, rendered.iter().copied());
    }

    /// Writes a one-line reply. Line ends in `text` become spaces, so that a client cannot inject a
    /// further reply.
    fn text_line(&mut self, kind: u8, text: &[u8]) {
        self.bytes.push(kind);
        self.bytes.extend(on_one_line(text));
        self.bytes.extend_from_slice(b"\r\n");
    }

    #[inline]
    fn header(&mut self, kind: u8, length: usize) {
        if self.is_within_limit() {
            self.number_line(kind, length);
        }
    }

    #[inline(always)]
    fn number_line(&mut self, kind: u8, length: usize) {
        // Most lengths have one or two digits. An array of a fixed size is appended without calling
        // `memcpy`.
        let digit = |number: usize| b'0' + number as u8;
        match length {
            0..10 => self.bytes.extend_from_slice(&[kind, digit(length), b'\r', b'\n']),
            10..100 => {
                let line = [kind, digit(length / 10), digit(length % 10), b'\r', b'\n'];
                self.bytes.extend_from_slice(&line);
            }
            _ => self.long_number_line(kind, length),
        }
    }

    #[inline(never)]
    fn long_number_line(&mut self, kind: u8, number: usize) {
        self.line(kind, Buffer::new().format(number).as_bytes());
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        if self.is_within_limit() {
            self.bytes.push(kind);
            self.bytes.extend_from_slice(text);
            self.bytes.extend_from_slice(b"\r\n");
        }
    }

    /// Returns false, and records the overflow, if the reply is over its limit.
    #[inline]
    fn is_within_limit(&mut self) -> bool {
        // The flag is sticky, so that nothing more is written after the first omission.
        self.overflowed |= self.bytes.len() > self.max_len;
        !self.overflowed
    }
}

/// Returns the bytes of `text`, with a space for each CR and LF.
fn on_one_line(text: &[u8]) -> impl Iterator<Item = u8> {
    text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte })
}

impl Default for ReplyBuffer {
    fn default() -> ReplyBuffer {
        ReplyBuffer::new(Protocol::default())
    }
}

// Errors.

/// Why a command has failed. The `Display` text is the error reply, and begins with the error code.
/// A command that fails has changed nothing, unless the variant says otherwise.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the text of a variant says what it means")]
pub enum Failure {
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    #[error("ERR value is not a valid float")]
    NotFloat,
    #[error("ERR invalid expire time in '{0}' command")]
    ExpireTime(String),
    #[error("ERR unknown subcommand '{got}'. Try {command} HELP.")]
    UnknownSubcommand { command: String, got: String },
    #[error("NOAUTH Authentication required.")]
    NotAuthenticated,
    /// The user lacks an ACL permission. The text says which.
    #[error("NOPERM {0}")]
    NoPermission(String),
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword,
    #[error(
        "ERR Can't execute '{0}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
         allowed in this context"
    )]
    Subscribed(&'static str),
    #[error("LOADING Tombolo is joining its cluster or loading the table; try again shortly")]
    Loading,
    #[error("ERR a value of {size} bytes is over the limit of {limit} bytes; nothing was written")]
    TooLarge { size: usize, limit: usize },
    #[error("ERR {size} bytes in one request are over the limit of {limit}; nothing was done")]
    RequestTooLarge { size: usize, limit: usize },
    #[error(
        "ERR the pattern takes too long to match; use a shorter pattern, or fewer '*' wildcards"
    )]
    Pattern,
    #[error("ERR the reply is over the limit of {0} bytes; request less data at a time")]
    ReplyTooLarge(usize),
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    #[error("OOM command not allowed when used memory > 'maxmemory'.")]
    MemoryFull,
    #[error(
        "OOM the command needs more memory than this node can give to one client; nothing was \
         written; request less data at a time"
    )]
    OverBudget,
    #[error(
        "ERR the command needs too much CPU time for the amount of data; nothing was written; pass \
         each key only once, and use smaller counts and simpler patterns"
    )]
    TooMuchWork,
    /// The command is too slow for a thread that serves other clients too, and was undone. The
    /// server repeats it as a *long run*: on a thread that may block, and with a limit of work that
    /// grows with the data. No client gets this error.
    #[error("ERR the command takes too long for the thread that serves clients")]
    NeedsLongRun,
    /// Blocked clients or a `MOVE` must go first. Run the command again in a moment. No client gets
    /// this error.
    #[error("TRYAGAIN other clients are ahead in the wait queue of this key; try again")]
    WaitersAhead,
    #[error("TRYAGAIN the table is paused on this node; try again after the pause")]
    Paused,
    #[error("ERR this node has stopped and accepts no more writes; connect to another node")]
    Stopped,
    #[error("ERR '{0}' cannot be part of a transaction or script")]
    NotInside(&'static str),
    /// A script selected another database before using any key, and must be run again there.
    #[error(
        "ERR a transaction can use only one database; SELECT {0} before MULTI, or call the script \
         outside of the transaction"
    )]
    OtherDatabase(u8),
    #[error(
        "ERR a transaction or script can use only one database; use a separate one for each \
         database"
    )]
    OneDatabase,
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    NoScript,
    /// The error that ended a script, beginning with its code. A script can raise any bytes, which
    /// `Display` cannot show, so write the reply from [`Failure::to_bytes`].
    #[error("{}", String::from_utf8_lossy(.0))]
    Script(Vec<u8>),
    /// Any other error. The text begins with its code, such as `ERR`.
    #[error("{0}")]
    Other(String),
}

impl Failure {
    /// Returns a syntax error for `arg`, which is an unknown option or one without its value.
    /// `known` lists the valid options.
    pub fn option(arg: &[u8], known: &str) -> Failure {
        let arg = quoted(arg, 128);
        Failure::Other(format!("ERR syntax error at '{arg}': expected {known}"))
    }

    /// Returns true if the failure must undo the entire script or `EXEC`, and not only one command.
    pub(crate) fn ends_call(&self) -> bool {
        matches!(
            self,
            Failure::OtherDatabase(_)
                | Failure::NeedsLongRun
                | Failure::WaitersAhead
                | Failure::TooMuchWork
                | Failure::OverBudget
        )
    }

    /// Returns true if the command was undone, and the server has to repeat it as a *long run*, on
    /// a thread that may block.
    pub fn needs_long_run(&self) -> bool {
        matches!(self, Failure::OtherDatabase(_) | Failure::NeedsLongRun)
    }

    /// Returns the text of the error reply. Unlike `Display`, it keeps bytes that are not UTF-8.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            Failure::Script(text) => text.clone(),
            other => other.to_string().into_bytes(),
        }
    }

    /// An error with this text, which begins with its code.
    pub fn other(text: impl Into<String>) -> Failure {
        Failure::Other(text.into())
    }
}

impl From<TransactionError> for Failure {
    fn from(error: TransactionError) -> Failure {
        match error {
            TransactionError::WrongType => Failure::WrongType,
            TransactionError::NotAnInteger => Failure::NotInteger,
            TransactionError::NotAFloat => Failure::NotFloat,
            TransactionError::OutOfRange => {
                Failure::other("ERR increment or decrement would overflow")
            }
            TransactionError::TooLarge { size, limit } => Failure::TooLarge { size, limit },
            TransactionError::MemoryFull => Failure::MemoryFull,
            TransactionError::OnlyStrings(_) | TransactionError::OnlySets => {
                Failure::Other(format!("WRONGTYPE {error} (see TOMBOLO CREATE)"))
            }
            // The texts of the data layer are shared with the Rust API, so they name no command.
            TransactionError::NoLeases => Failure::Other(format!(
                "ERR {error}; run TOMBOLO CREATE name OWNER_DOWN hide, and SELECT that table"
            )),
            TransactionError::Unresolved => Failure::Other(format!(
                "ERR {error}. TOMBOLO CONFLICTS lists the conflicts, and TOMBOLO RESOLVE resolves \
                 one"
            )),
            TransactionError::NoLease => Failure::Other(format!("NOLEASE {error}")),
            _ => Failure::Other(format!("ERR {error}")),
        }
    }
}

/// Bytes from a client for use in an error message: at most `limit` of them, and as in Redis only
/// up to the first zero byte.
pub fn quoted(bytes: &[u8], limit: usize) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len()).min(limit);
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

/// Converts an argument to the name of a table or node. Unlike [`quoted`], this never truncates,
/// because ACL permissions were checked for the entire argument.
pub fn name_from_arg(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg).into_owned()
}

#[cfg(test)]
mod tests {
    use super::{Protocol, ReplyBuffer};

    fn written(protocol: Protocol, write: impl FnOnce(&mut ReplyBuffer)) -> String {
        let mut reply = ReplyBuffer::new(protocol);
        write(&mut reply);
        String::from_utf8(reply.bytes).unwrap()
    }

    #[test]
    fn each_protocol_has_its_own_types() {
        type Case = (fn(&mut ReplyBuffer), &'static str, &'static str);
        let cases: [Case; 13] = [
            (|r| r.ok(), "+OK\r\n", "+OK\r\n"),
            (|r| r.simple("PONG"), "+PONG\r\n", "+PONG\r\n"),
            (|r| r.integer(-42), ":-42\r\n", ":-42\r\n"),
            (|r| r.bulk(b"a\r\nb"), "$4\r\na\r\nb\r\n", "$4\r\na\r\nb\r\n"),
            (|r| r.bulk(b""), "$0\r\n\r\n", "$0\r\n\r\n"),
            (|r| r.null(), "$-1\r\n", "_\r\n"),
            (|r| r.array(3), "*3\r\n", "*3\r\n"),
            (|r| r.push(3), "*3\r\n", ">3\r\n"),
            (|r| r.set(3), "*3\r\n", "~3\r\n"),
            (|r| r.map(3), "*6\r\n", "%3\r\n"),
            (|r| r.boolean(true), ":1\r\n", "#t\r\n"),
            (|r| r.double(0.25), "$4\r\n0.25\r\n", ",0.25\r\n"),
            (|r| r.verbatim("hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
        ];
        for (write, resp2, resp3) in cases {
            assert_eq!(written(Protocol::Resp2, write), resp2);
            assert_eq!(written(Protocol::Resp3, write), resp3);
        }
    }

    #[test]
    fn a_reply_over_its_limit_stops_growing() {
        let mut reply = ReplyBuffer::default();
        reply.text("of an earlier command");
        let start = reply.begin(20);
        (0..2).for_each(|_| reply.bulk(&[b'v'; 100]));
        assert!(reply.has_overflowed() && reply.len() == start + "$100\r\n\r\n".len() + 100);
        reply.truncate(start);
        assert!(!reply.has_overflowed());
        reply.begin(20);
        reply.bulk(&[b'v'; 100]);
        assert!(!reply.has_overflowed());
    }

    #[test]
    fn numbers_and_headers_count_for_the_limit() {
        let writers: [fn(&mut ReplyBuffer); 3] =
            [|it| it.integer(1), |it| it.simple("a"), |it| it.set(0)];
        for write in writers {
            let mut reply = ReplyBuffer::default();
            reply.begin(20);
            (0..100).for_each(|_| write(&mut reply));
            assert!(reply.has_overflowed() && reply.len() < 30);
        }
    }

    #[test]
    fn a_header_is_inserted_before_a_value_that_has_crossed_the_limit() {
        let mut reply = ReplyBuffer::default();
        reply.ok();
        let start = reply.begin(4);
        reply.text("long value");
        reply.put_before(start, |reply| reply.array(1));
        assert!(!reply.has_overflowed());
        assert_eq!(reply.bytes(), b"+OK\r\n*1\r\n$10\r\nlong value\r\n");
    }

    #[test]
    fn an_error_stays_on_one_line() {
        let text = written(Protocol::Resp2, |reply| reply.error("ERR bad 'a\r\nb'"));
        assert_eq!(text, "-ERR bad 'a  b'\r\n");
    }
}
