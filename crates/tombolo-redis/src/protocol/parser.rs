//! The request parser. It finds commands in the read buffer without copying them.
//!
//! A request is an array of bulk strings (`*2\r\n$3\r\nGET\r\n$1\r\nk\r\n`) or an inline command:
//! one line of words. The parser remembers its position in an incomplete command, so that every
//! byte is parsed once, however the network splits the stream. A length that a client announces
//! reserves no memory.

use std::mem;

use super::args::{self, Args, Span};
use super::number::parse_i64;
use super::pipeline::{RequestBatch, Requests};

/// Length limit of an inline command, and of a line that announces a length.
const MAX_LINE_LEN: usize = 64 * 1024;
const MAX_ARGS: i64 = 1024 * 1024;
/// Maximum number of arguments before authentication. AUTH and HELLO need no more.
const MAX_UNAUTHENTICATED_ARGS: i64 = 10;
/// Maximum size of a command before authentication, in bytes.
const MAX_UNAUTHENTICATED_BYTES: usize = 16 * 1024;

/// Size limits of requests.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Longest bulk string that may be announced. A longer one is a protocol error, which closes
    /// the connection.
    pub bulk: usize,
    /// Longest argument. A longer one is skipped while it arrives, and its command refused.
    pub argument: usize,
    /// Maximum total size of a command's arguments. A larger command is skipped and refused.
    pub command: usize,
}

impl Limits {
    /// Returns the lowest of the three limits. A command of at most this size cannot exceed any of
    /// them.
    fn smallest(self) -> usize {
        self.bulk.min(self.argument).min(self.command)
    }
}

/// Result of one call of [`Parser::advance`].
#[derive(Debug, PartialEq, Eq)]
pub enum ParseOutcome {
    /// The input ends inside a command.
    Incomplete,
    /// An empty line or an empty array, which Redis ignores.
    Empty,
    /// A complete command. [`Parser::args`] returns its arguments.
    Command,
    /// A complete command that was skipped, because its size exceeds a limit.
    Oversize {
        /// Size of the argument, or of all arguments together.
        size: usize,
        /// The limit that it exceeds.
        limit: usize,
    },
}

/// The result of [`Parser::advance`].
#[derive(Debug, PartialEq, Eq)]
pub struct ParseStep {
    /// Number of bytes at the front of the input that the parser has consumed. The caller must skip
    /// them before the next call.
    pub used: usize,
    /// What the parser has found in these bytes.
    pub outcome: ParseOutcome,
}

/// A malformed request. The connection is closed after the error has been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each variant is named after its error text")]
pub enum ProtocolError {
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    #[error("Protocol error: too big mbulk count string")]
    TooBigMultibulkCount,
    #[error("Protocol error: too big bulk count string")]
    TooBigBulkCount,
    #[error("Protocol error: too big inline request")]
    TooBigInline,
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    ExpectedBulk(u8),
}

/// Parses a line at `at` that announces a length below 10,000 after the byte `kind`. Returns the
/// length and the position after the line.
// Inlined, because this runs for every argument, and a call would cost about as much as the work.
#[inline(always)]
pub(super) fn short_length(input: &[u8], at: usize, kind: u8) -> Option<(usize, usize)> {
    let digit = |byte: u8| usize::from(byte - b'0');
    let (length, end) = match *input.get(at..)?.strip_prefix(&[kind])? {
        [a @ b'0'..=b'9', b'\r', _, ..] => (digit(a), 4),
        [a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', _, ..] => (digit(a) * 10 + digit(b), 5),
        [a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', _, ..] => {
            (digit(a) * 100 + digit(b) * 10 + digit(c), 6)
        }
        [a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', d @ b'0'..=b'9', b'\r', _, ..] => {
            (digit(a) * 1_000 + digit(b) * 100 + digit(c) * 10 + digit(d), 7)
        }
        _ => return None,
    };
    Some((length, at + end))
}

/// The fast path of the parser, about three times as fast as the general one. It handles the
/// command at `start` if that is a RESP array which has arrived entirely, and whose arguments have
/// less than 10,000 bytes each.
///
/// Appends the positions of the arguments to `spans`, and returns the position after the command.
/// Returns `None` for all other input.
#[inline]
pub(super) fn complete_array(input: &[u8], start: usize, spans: &mut Vec<Span>) -> Option<usize> {
    let (count, mut at) = short_length(input, start, b'*').filter(|(count, _)| *count > 0)?;
    for _ in 0..count {
        let (length, argument) = short_length(input, at, b'$')?;
        spans.push(Span::new(argument, length));
        at = argument + length + 2;
    }
    (at <= input.len()).then_some(at)
}

/// The parser of one connection.
pub struct Parser {
    limits: Limits,
    /// Position of the next byte to parse, from the beginning of the command.
    cursor: usize,
    /// Bytes after the cursor that are known to contain no line end.
    searched: usize,
    /// Bulk strings of the current array that are still missing.
    remaining: usize,
    /// Length of the bulk string whose header has been parsed.
    bulk: Option<usize>,
    /// Sum of the lengths of the arguments parsed so far.
    kept: usize,
    /// The size that exceeded a limit, and the limit. Once this is set, the rest of the command is
    /// discarded as it arrives.
    oversize: Option<(usize, usize)>,
    /// Bytes of the current bulk string that are still to be discarded.
    dropping: usize,
    spans: Vec<Span>,
    /// The arguments of an inline command. They are copies, because quotes and escapes have been
    /// resolved.
    inline_args: Vec<u8>,
    inline: bool,
}

impl Parser {
    /// Creates a parser that expects the beginning of a command.
    pub fn new(limits: Limits) -> Parser {
        Parser {
            limits,
            cursor: 0,
            searched: 0,
            remaining: 0,
            bulk: None,
            kept: 0,
            oversize: None,
            dropping: 0,
            spans: Vec::new(),
            inline_args: Vec::new(),
            inline: false,
        }
    }

    /// Parses up to the end of the next command. `input` must begin with the first byte that no
    /// earlier call has reported as `used`. Lower limits apply unless the client is
    /// `authenticated`.
    ///
    /// After an error, the parser cannot find the next command, so close the connection.
    pub fn advance(
        &mut self,
        input: &[u8],
        authenticated: bool,
    ) -> Result<ParseStep, ProtocolError> {
        // Inside an array `remaining` is above 0, and the input goes on with a bulk string.
        if self.remaining == 0 {
            match input.first() {
                None => return Ok(self.pause()),
                Some(b'*') if authenticated && self.try_complete_array(input).is_some() => {
                    return Ok(self.finish(ParseOutcome::Command));
                }
                Some(b'*') => {}
                Some(_) => return self.inline_command(input, authenticated),
            }
            let Some(line) = self.line(input, ProtocolError::TooBigMultibulkCount)? else {
                return Ok(self.pause());
            };
            let count = parse_i64(&line[1..])
                .filter(|count| *count <= MAX_ARGS)
                .ok_or(ProtocolError::InvalidMultibulkLength)?;
            if count > MAX_UNAUTHENTICATED_ARGS && !authenticated {
                return Err(ProtocolError::UnauthenticatedMultibulkLength);
            }
            if count <= 0 {
                return Ok(self.finish(ParseOutcome::Empty));
            }
            self.remaining = count as usize;
            self.inline = false;
            self.spans.clear();
        }
        self.bulk_strings(input, authenticated)
    }

    /// Parses the first commands of an authenticated client's `input` into `batch`. The result is
    /// empty if the input begins with something that only [`Parser::advance`] handles.
    pub fn parse_batch<'a>(&self, input: &'a [u8], batch: &'a mut RequestBatch) -> Requests<'a> {
        batch.clear();
        let is_between_commands = self.remaining == 0 && self.searched == 0;
        if is_between_commands {
            batch.fill(input, self.limits.smallest());
        }
        Requests::new(batch, input)
    }

    /// Returns the arguments of the command that the last call of [`Parser::advance`] found.
    /// `input` must be the same as in that call.
    pub fn args<'a>(&'a self, input: &'a [u8]) -> Args<'a> {
        Args::new(if self.inline { &self.inline_args } else { input }, &self.spans)
    }

    /// Heap memory of the parser, in bytes.
    pub fn allocated_bytes(&self) -> usize {
        self.spans.capacity() * size_of::<Span>() + self.inline_args.capacity()
    }

    /// Frees the memory that earlier commands needed.
    pub fn release(&mut self) {
        // An incomplete command still needs the spans of its first arguments.
        if self.remaining == 0 {
            self.spans = Vec::new();
            self.inline_args = Vec::new();
        }
    }

    /// Tries [`complete_array`] on the command at the beginning of `input`.
    #[inline]
    fn try_complete_array(&mut self, input: &[u8]) -> Option<()> {
        self.spans.clear();
        let end = complete_array(input, 0, &mut self.spans)?;
        (end <= self.limits.smallest()).then(|| {
            self.inline = false;
            self.cursor = end;
        })
    }

    fn bulk_strings(
        &mut self,
        input: &[u8],
        authenticated: bool,
    ) -> Result<ParseStep, ProtocolError> {
        while self.remaining > 0 {
            if self.dropping == 0 {
                let Some(length) = self.bulk_header(input, authenticated)? else {
                    return Ok(self.pause());
                };
                // The payload ends with CR LF. Like Redis, the parser skips these bytes without a
                // check.
                let end = self.cursor + length + 2;
                if self.oversize.is_some() {
                    self.dropping = length + 2;
                } else if input.len() < end {
                    return Ok(self.pause());
                } else {
                    self.spans.push(Span::new(self.cursor, length));
                    self.kept += length;
                    self.cursor = end;
                }
            }
            // Discard the bytes of an oversized command. For a normal argument, `dropping` is 0,
            // and this step does nothing.
            let dropped = self.dropping.min(input.len() - self.cursor);
            self.cursor += dropped;
            self.dropping -= dropped;
            if self.dropping > 0 {
                return Ok(self.pause());
            }
            self.bulk = None;
            self.remaining -= 1;
        }
        let outcome = match self.oversize {
            Some((size, limit)) => ParseOutcome::Oversize { size, limit },
            None => ParseOutcome::Command,
        };
        Ok(self.finish(outcome))
    }

    /// The length of the bulk string at the cursor, or `None` if its header is incomplete.
    fn bulk_header(
        &mut self,
        input: &[u8],
        authenticated: bool,
    ) -> Result<Option<usize>, ProtocolError> {
        if self.bulk.is_some() {
            return Ok(self.bulk);
        }
        let Some(line) = self.line(input, ProtocolError::TooBigBulkCount)? else {
            return Ok(None);
        };
        match line.first() {
            Some(b'$') => {}
            // For an empty line, Redis reports the CR as the unexpected byte.
            other => return Err(ProtocolError::ExpectedBulk(*other.unwrap_or(&b'\r'))),
        }
        let length = parse_i64(&line[1..])
            .and_then(|length| usize::try_from(length).ok())
            .filter(|length| *length <= self.limits.bulk)
            .ok_or(ProtocolError::InvalidBulkLength)?;
        if !authenticated && self.kept + length > MAX_UNAUTHENTICATED_BYTES {
            return Err(ProtocolError::UnauthenticatedBulkLength);
        }
        // The first limit that a command exceeds is the one that its error names.
        if self.oversize.is_none() {
            let Limits { argument, command, .. } = self.limits;
            if length > argument {
                self.oversize = Some((length, argument));
            } else if self.kept + length > command {
                self.oversize = Some((self.kept + length, command));
            }
        }
        self.bulk = Some(length);
        Ok(self.bulk)
    }

    /// The line at the cursor without its end, or `None` if it is incomplete. Moves the cursor past
    /// the line.
    fn line<'a>(
        &mut self,
        input: &'a [u8],
        too_long: ProtocolError,
    ) -> Result<Option<&'a [u8]>, ProtocolError> {
        let rest = &input[self.cursor..];
        // Bytes searched before are skipped. Otherwise a line that arrives byte by byte would take
        // time quadratic in its length.
        match rest[self.searched..].iter().position(|byte| *byte == b'\r') {
            // The LF must have arrived too, before the cursor can move past it.
            Some(offset) if self.searched + offset + 1 < rest.len() => {
                let length = self.searched + offset;
                self.searched = 0;
                self.cursor += length + 2;
                Ok(Some(&rest[..length]))
            }
            Some(offset) => {
                self.searched += offset;
                Ok(None)
            }
            None if rest.len() > MAX_LINE_LEN => Err(too_long),
            None => {
                self.searched = rest.len();
                Ok(None)
            }
        }
    }

    fn inline_command(
        &mut self,
        input: &[u8],
        authenticated: bool,
    ) -> Result<ParseStep, ProtocolError> {
        let Some(offset) = input[self.searched..].iter().position(|byte| *byte == b'\n') else {
            let limit = if authenticated { MAX_LINE_LEN } else { MAX_UNAUTHENTICATED_BYTES };
            if input.len() > limit {
                return Err(ProtocolError::TooBigInline);
            }
            self.searched = input.len();
            return Ok(self.pause());
        };
        let end = self.searched + offset;
        // telnet ends a line with CR LF, other programs with LF alone.
        let line = input[..end].strip_suffix(b"\r").unwrap_or(&input[..end]);
        self.inline = true;
        self.spans.clear();
        self.inline_args.clear();
        if !args::split_line(line, &mut self.inline_args, &mut self.spans) {
            return Err(ProtocolError::UnbalancedQuotes);
        }
        self.cursor = end + 1;
        let empty = self.spans.is_empty();
        Ok(self.finish(if empty { ParseOutcome::Empty } else { ParseOutcome::Command }))
    }

    /// Reports that more input is needed. If the command is oversized and is being discarded, its
    /// bytes so far are reported as consumed.
    fn pause(&mut self) -> ParseStep {
        // A normal command must stay in the buffer, because its arguments borrow from the buffer.
        // An oversized command is consumed as it arrives, so it cannot fill the memory.
        let used = if self.oversize.is_some() { mem::take(&mut self.cursor) } else { 0 };
        ParseStep { used, outcome: ParseOutcome::Incomplete }
    }

    /// Forgets the command that was begun. Its input is parsed again from the beginning.
    pub fn restart(&mut self) {
        *self = Parser::new(self.limits);
    }

    #[inline]
    fn finish(&mut self, outcome: ParseOutcome) -> ParseStep {
        self.searched = 0;
        self.kept = 0;
        self.oversize = None;
        ParseStep { used: mem::take(&mut self.cursor), outcome }
    }
}

#[cfg(test)]
mod tests;
