//! The request parser. It finds commands in the read buffer without copying them.
//!
//! A request is an array of bulk strings (`*2\r\n$3\r\nGET\r\n$1\r\nk\r\n`) or an inline command:
//! one line of words. The parser remembers its position in an incomplete command, so that every
//! byte is parsed once, however the network splits the stream. A length that a client announces
//! reserves no memory.
//!
//! # Pipelines
//!
//! A server that knows the next commands of a pipeline can prefetch their keys, and can run them
//! under one lock. For example, if `GET a` and `GET b` arrive in one read, the two cache misses
//! overlap. [`Parser::parse_batch`] fills a [`RequestBatch`] with the positions of the arguments in
//! the input, and [`Requests`] iterates over the commands.
//!
//! A batch has only complete and valid commands of a moderate size. Everything else ends the batch,
//! and is left to [`Parser::advance`]: a command that has arrived in part, a large command, an
//! empty line, and a protocol error.
//!
//! Invariant: `advance` would find the same commands in the same input.

use std::mem;

use super::args::{self, Args, Span};
use super::number::parse_i64;
use super::reply::ReplyBuffer;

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
fn short_length(input: &[u8], at: usize, kind: u8) -> Option<(usize, usize)> {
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
fn complete_array(input: &[u8], start: usize, spans: &mut Vec<Span>) -> Option<usize> {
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

// Pipelines.

/// Maximum number of commands in a batch. Their keys are prefetched together, and the records of 32
/// keys fit into the CPU's first-level cache.
pub const MAX_BATCH_COMMANDS: usize = 32;

/// Maximum size of all commands in a batch, in bytes.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// The positions of the commands at the beginning of an input buffer.
#[derive(Default)]
pub struct RequestBatch {
    commands: Vec<ParsedCommand>,
    /// The arguments of all commands, as positions in the input or in `inline_arguments`.
    spans: Vec<Span>,
    /// The arguments of inline commands, whose quotes and escapes have been resolved.
    inline_arguments: Vec<u8>,
}

/// One command of a [`RequestBatch`]. It begins where the previous one ends.
#[derive(Clone, Copy)]
struct ParsedCommand {
    /// The index in `RequestBatch::spans` of the command's name.
    first_span: u32,
    /// The index in `RequestBatch::spans` after the last argument.
    end_span: u32,
    /// The position in the input after the command.
    end: u32,
    is_inline: bool,
}

impl RequestBatch {
    #[inline]
    pub(super) fn clear(&mut self) {
        self.commands.clear();
        self.spans.clear();
        self.inline_arguments.clear();
    }

    /// Adds the first commands of `input`, which together have at most `limit` bytes.
    pub(super) fn fill(&mut self, input: &[u8], limit: usize) {
        let input = &input[..input.len().min(limit).min(MAX_BATCH_BYTES)];
        let mut start = 0;
        while self.commands.len() < MAX_BATCH_COMMANDS && start < input.len() {
            let first_span = self.spans.len();
            let is_inline = input[start] != b'*';
            let end = match is_inline {
                true => self.inline_command(input, start),
                false => complete_array(input, start, &mut self.spans),
            };
            let end_span = self.spans.len();
            let Some(end) = end.filter(|_| end_span > first_span) else { return };
            self.commands.push(ParsedCommand {
                first_span: first_span as u32,
                end_span: end_span as u32,
                end: end as u32,
                is_inline,
            });
            // End the batch after a command that consists only of its name. That is often `EXEC`,
            // which is forwarded to the leader together with the following commands. Parsing and
            // prefetching those commands here would be wasted.
            if end_span == first_span + 1 {
                return;
            }
            start = end;
        }
    }

    /// Parses the line at `start`, and returns the position after it.
    #[inline(never)]
    fn inline_command(&mut self, input: &[u8], start: usize) -> Option<usize> {
        let length = input[start..].iter().position(|byte| *byte == b'\n')?;
        let line = &input[start..start + length];
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let is_valid = args::split_line(line, &mut self.inline_arguments, &mut self.spans);
        is_valid.then_some(start + length + 1)
    }
}

/// A cursor over the commands of a [`RequestBatch`].
#[derive(Clone)]
pub struct Requests<'a> {
    batch: &'a RequestBatch,
    input: &'a [u8],
    remaining: &'a [ParsedCommand],
    used: usize,
}

impl<'a> Requests<'a> {
    #[inline]
    pub(super) fn new(batch: &'a RequestBatch, input: &'a [u8]) -> Requests<'a> {
        Requests { batch, input, remaining: &batch.commands, used: 0 }
    }

    /// Returns the command at the cursor, or `None` at the end of the batch.
    #[inline]
    pub fn current(&self) -> Option<Args<'a>> {
        let command = self.remaining.first()?;
        let bytes = if command.is_inline { &self.batch.inline_arguments } else { self.input };
        let spans = &self.batch.spans[command.first_span as usize..command.end_span as usize];
        Some(Args::new(bytes, spans))
    }

    /// Number of input bytes that the commands before the cursor take.
    #[inline]
    pub fn used(&self) -> usize {
        self.used
    }

    /// Returns true if the input has no bytes beyond the commands before the cursor.
    #[inline]
    pub fn is_input_drained(&self) -> bool {
        self.used == self.input.len()
    }

    /// Moves the cursor past the current command. Panics at the end of the batch.
    #[inline]
    pub fn advance(&mut self) {
        self.used = self.remaining[0].end as usize;
        self.remaining = &self.remaining[1..];
    }
}

impl<'a> Iterator for Requests<'a> {
    type Item = Args<'a>;

    #[inline]
    fn next(&mut self) -> Option<Args<'a>> {
        self.current().inspect(|_| self.advance())
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining.len(), Some(self.remaining.len()))
    }
}

impl ExactSizeIterator for Requests<'_> {}

// ---- Encoded sequences of commands --------------------------------------------------------------

/// Commands, each encoded as a RESP array of strings.
#[derive(Default)]
pub struct Commands {
    encoded: ReplyBuffer,
    count: usize,
}

impl Commands {
    /// Adds a command.
    pub fn push<'a>(&mut self, args: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>) {
        let args = args.into_iter();
        self.encoded.array(args.clone().count());
        args.for_each(|arg| self.encoded.bulk(arg));
        self.count += 1;
    }

    /// Number of commands.
    pub fn len(&self) -> usize {
        self.count
    }

    /// True if there is no command.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The encoded commands.
    pub fn bytes(&self) -> &[u8] {
        self.encoded.bytes()
    }

    /// Returns the encoded commands.
    pub fn into_bytes(self) -> Vec<u8> {
        self.encoded.into_bytes()
    }
}

/// Calls `visit` with each command in `bytes`, until `visit` returns an error. Stops silently at an
/// incomplete or malformed command.
pub fn each_command<E>(
    mut bytes: &[u8],
    mut visit: impl FnMut(Args<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let limits = Limits { bulk: usize::MAX, argument: usize::MAX, command: usize::MAX };
    let mut parser = Parser::new(limits);
    while let Ok(ParseStep { used, outcome }) = parser.advance(bytes, true) {
        match outcome {
            ParseOutcome::Command => visit(parser.args(bytes))?,
            ParseOutcome::Empty => {}
            ParseOutcome::Incomplete | ParseOutcome::Oversize { .. } => break,
        }
        bytes = &bytes[used..];
    }
    Ok(())
}

// ---- Prefetching the keys of a call -------------------------------------------------------------

/// Maximum number of commands whose keys are prefetched together. The records of 32 keys fit into
/// the CPU's first-level cache.
const MAX_SCANNED_COMMANDS: usize = 32;

/// The probable keys of the next few commands in a buffer, for prefetching.
///
/// A lookup in a large table mostly waits for memory. If the records of the next commands are
/// prefetched together before the first command runs, these waits overlap. This is only an
/// optimisation: incomplete or unusual input ends the scan, and the real parser deals with it.
pub struct UpcomingKeys {
    keys: [Span; MAX_SCANNED_COMMANDS],
    count: usize,
}

impl UpcomingKeys {
    /// Scans `input`, which must begin with a command.
    pub fn scan(input: &[u8]) -> UpcomingKeys {
        let mut ahead = UpcomingKeys { keys: [Span::new(0, 0); MAX_SCANNED_COMMANDS], count: 0 };
        let mut at = 0;
        // A wrong guess only costs a useless prefetch, so anything unusual ends the search.
        while ahead.count < MAX_SCANNED_COMMANDS
            && let Some((key, end)) = scan_command(input, at)
        {
            ahead.keys[ahead.count] = key;
            ahead.count += 1;
            at = end;
        }
        ahead
    }

    /// The first argument of each command. For commands that have a key, this is the key.
    pub fn keys<'a>(&self, input: &'a [u8]) -> impl ExactSizeIterator<Item = &'a [u8]> {
        self.keys[..self.count].iter().map(move |key| key.of(input))
    }
}

/// The first argument of the command at `at`, and the position after the command. `None` unless the
/// buffer contains the entire command, with at least one argument after the name, and no argument
/// of 10,000 bytes or more.
fn scan_command(input: &[u8], at: usize) -> Option<(Span, usize)> {
    let (arg_count, mut at) = short_length(input, at, b'*')?;
    let mut key = None;
    for index in 0..arg_count {
        let (length, start) = short_length(input, at, b'$')?;
        at = start + length + 2;
        if at > input.len() {
            return None;
        }
        if index == 1 {
            key = Some(Span::new(start, length));
        }
    }
    Some((key?, at))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{
        Limits, MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, MAX_SCANNED_COMMANDS, ParseOutcome, ParseStep,
        Parser, ProtocolError, RequestBatch, UpcomingKeys,
    };

    const LIMITS: Limits = Limits { bulk: 1 << 20, argument: 1 << 16, command: 1 << 17 };

    #[derive(Debug, PartialEq, Eq, Clone)]
    enum Parsed {
        Command(Vec<Vec<u8>>),
        Oversize(usize),
        Broken(ProtocolError),
    }

    /// Feeds `pieces` one by one, as a connection does. Returns what was parsed, and the largest
    /// number of bytes that had to stay in the buffer between two pieces.
    fn feed<'a>(
        pieces: impl IntoIterator<Item = &'a [u8]>,
        authenticated: bool,
    ) -> (Vec<Parsed>, usize) {
        let mut parser = Parser::new(LIMITS);
        let mut buffer = Vec::new();
        let mut seen = Vec::new();
        let mut max_buffered = 0;
        for piece in pieces {
            buffer.extend_from_slice(piece);
            loop {
                let advance = match parser.advance(&buffer, authenticated) {
                    Ok(advance) => advance,
                    Err(error) => {
                        seen.push(Parsed::Broken(error));
                        return (seen, max_buffered);
                    }
                };
                let incomplete = advance.outcome == ParseOutcome::Incomplete;
                match advance.outcome {
                    ParseOutcome::Command => {
                        let args = parser.args(&buffer);
                        seen.push(Parsed::Command(args.from(0).map(<[u8]>::to_vec).collect()));
                    }
                    ParseOutcome::Oversize { size, .. } => seen.push(Parsed::Oversize(size)),
                    ParseOutcome::Incomplete | ParseOutcome::Empty => {}
                }
                buffer.drain(..advance.used);
                if incomplete {
                    break;
                }
            }
            max_buffered = max_buffered.max(buffer.len());
        }
        (seen, max_buffered)
    }

    fn parse(input: &[u8]) -> Vec<Parsed> {
        feed([input], true).0
    }

    fn command(words: &[&str]) -> Parsed {
        Parsed::Command(words.iter().map(|word| word.as_bytes().to_vec()).collect())
    }

    fn encode(words: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            bytes.extend_from_slice(word);
            bytes.extend_from_slice(b"\r\n");
        }
        bytes
    }

    #[test]
    fn arrays_inline_commands_and_empty_requests() {
        let input =
            b"*1\r\n$4\r\nPING\r\n\r\n*0\r\n*-1\r\nget \"a b\"\n*2\r\n$3\r\nGET\r\n$0\r\n\r\n";
        let expected = [command(&["PING"]), command(&["get", "a b"]), command(&["GET", ""])];
        assert_eq!(parse(input), expected);
    }

    #[test]
    fn every_split_gives_the_same_commands() {
        let mut input = encode(&[b"SET".to_vec(), b"\r\n$*\0".to_vec(), vec![0xff; 20]]);
        input.extend_from_slice(b"echo \"a\\x00b\"\r\n*0\r\n\r\n");
        input.extend_from_slice(&encode(&[b"GET".to_vec(), vec![b'x'; LIMITS.argument + 1]]));
        input.extend_from_slice(&encode(&[b"PING".to_vec()]));
        let unsplit = parse(&input);
        assert_eq!(unsplit.len(), 4, "{unsplit:?}");
        for at in 0..input.len().min(200) {
            assert_eq!(feed([&input[..at], &input[at..]], true).0, unsplit, "split at {at}");
        }
        assert_eq!(feed(input.chunks(1), true).0, unsplit);
    }

    #[test]
    fn protocol_errors_match_redis() {
        let long = "1".repeat(70 * 1024);
        let cases: [(String, &str); 12] = [
            ("*x\r\n".into(), "invalid multibulk length"),
            ("*1048577\r\n".into(), "invalid multibulk length"),
            ("*\r\n".into(), "invalid multibulk length"),
            ("*1\r\n$-1\r\n".into(), "invalid bulk length"),
            ("*1\r\n$abc\r\n".into(), "invalid bulk length"),
            ("*1\r\n$1073741824\r\n".into(), "invalid bulk length"),
            ("*1\r\n%1\r\n".into(), "expected '$', got '%'"),
            ("*1\r\n\r\n".into(), "expected '$', got '\r'"),
            (format!("*{long}"), "too big mbulk count string"),
            (format!("*1\r\n${long}"), "too big bulk count string"),
            (long, "too big inline request"),
            ("get \"a\r\n".into(), "unbalanced quotes in request"),
        ];
        for (input, text) in cases {
            let [Parsed::Broken(error)] = parse(input.as_bytes())[..] else { panic!("{text}") };
            assert_eq!(error.to_string(), format!("Protocol error: {text}"));
        }
    }

    #[test]
    fn unauthenticated_clients_have_lower_limits() {
        let many = [b"*11\r\n".as_slice()];
        let large = [b"*1\r\n$16385\r\n".as_slice()];
        let broken = |error| vec![Parsed::Broken(error)];
        assert_eq!(feed(many, false).0, broken(ProtocolError::UnauthenticatedMultibulkLength));
        assert_eq!(feed(large, false).0, broken(ProtocolError::UnauthenticatedBulkLength));
        assert_eq!(feed(many, true).0, []);
        assert_eq!(feed(large, true).0, []);
    }

    #[test]
    fn an_oversize_argument_is_dropped_as_it_arrives() {
        let value = vec![b'v'; LIMITS.bulk];
        let mut input = encode(&[b"SET".to_vec(), b"k".to_vec(), value, b"NX".to_vec()]);
        input.extend_from_slice(b"PING\r\n");
        let (seen, max_buffered) = feed(input.chunks(1000), true);
        assert_eq!(seen, [Parsed::Oversize(LIMITS.bulk), command(&["PING"])]);
        assert!(max_buffered < 2000, "{max_buffered} bytes were kept");
    }

    #[test]
    fn an_oversize_command_is_dropped_too() {
        let words = vec![vec![b'v'; LIMITS.argument]; 5];
        let (seen, max_buffered) = feed(encode(&words).chunks(1000), true);
        assert_eq!(seen, [Parsed::Oversize(3 * LIMITS.argument)]);
        assert!(max_buffered < LIMITS.command + 2000, "{max_buffered} bytes were kept");
    }

    proptest! {
        #[test]
        fn any_cuts_give_the_same_commands(
            commands in prop::collection::vec(
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..5),
                1..6,
            ),
            sizes in prop::collection::vec(1usize..30, 1..50),
        ) {
            let input: Vec<u8> = commands.iter().flat_map(|words| encode(words)).collect();
            let mut sizes = sizes.iter().cycle();
            let mut pieces = Vec::new();
            let mut rest = input.as_slice();
            while !rest.is_empty() {
                let (piece, tail) = rest.split_at((*sizes.next().unwrap()).min(rest.len()));
                pieces.push(piece);
                rest = tail;
            }
            let expected: Vec<Parsed> = commands.into_iter().map(Parsed::Command).collect();
            prop_assert_eq!(feed(pieces, true).0, expected);
        }

        #[test]
        fn random_bytes_never_panic_nor_depend_on_cuts(
            input in prop::collection::vec(
                prop_oneof![
                    Just(b'*'), Just(b'$'), Just(b'\r'), Just(b'\n'), Just(b'1'), Just(b'2'),
                    Just(b'"'), any::<u8>()
                ],
                0..200,
            ),
            size in 1usize..20,
        ) {
            prop_assert_eq!(feed(input.chunks(size), true).0, parse(&input));
        }
    }

    const BATCH_LIMITS: Limits = Limits { bulk: 1 << 20, argument: 1 << 20, command: 1 << 20 };
    const GET: &[u8] = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n";

    /// Returns the number of commands in the batch, after comparing each with that of `advance`.
    fn batched(input: &[u8], limits: Limits) -> usize {
        let mut batch = RequestBatch::default();
        let mut parser = Parser::new(limits);
        let mut requests = parser.parse_batch(input, &mut batch);
        let count = requests.len();
        let mut start = 0;
        while let Some(args) = requests.next() {
            let expected =
                ParseStep { used: requests.used() - start, outcome: ParseOutcome::Command };
            assert_eq!(parser.advance(&input[start..], true), Ok(expected));
            assert!(args.from(0).eq(parser.args(&input[start..]).from(0)));
            start = requests.used();
        }
        count
    }

    #[test]
    fn a_batch_has_arrays_and_inline_commands() {
        assert_eq!(
            batched(&[GET, b"set \"a b\" c\r\n", GET, b"get a\n"].concat(), BATCH_LIMITS),
            4
        );
    }

    #[test]
    fn a_batch_is_bounded_in_commands_and_in_bytes() {
        assert_eq!(batched(&GET.repeat(100), BATCH_LIMITS), MAX_BATCH_COMMANDS);
        let set = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$9000\r\n{}\r\n", "v".repeat(9000));
        assert_eq!(batched(set.repeat(20).as_bytes(), BATCH_LIMITS), MAX_BATCH_BYTES / set.len());
        assert_eq!(batched(set.as_bytes(), Limits { argument: 8999, ..BATCH_LIMITS }), 0);
    }

    #[test]
    fn a_batch_ends_before_anything_unusual() {
        for unusual in
            ["*2\r\n$3\r\nGET\r\n$99\r\na", "\r\n", "*0\r\n", "*1\r\n+a\r\n", "get \"a\n"]
        {
            assert_eq!(
                batched(&[GET, unusual.as_bytes(), GET].concat(), BATCH_LIMITS),
                1,
                "{unusual}"
            );
        }
    }

    #[test]
    fn no_batch_begins_inside_a_command() {
        let mut parser = Parser::new(Limits { argument: 100, ..BATCH_LIMITS });
        let skipped = parser.advance(b"*2\r\n$3\r\nGET\r\n$101\r\n", true).unwrap();
        assert!(skipped.used > 0 && skipped.outcome == ParseOutcome::Incomplete);
        // These bytes are a part of the argument that is being skipped.
        assert_eq!(parser.parse_batch(GET, &mut RequestBatch::default()).len(), 0);
    }

    proptest! {
        #[test]
        fn a_batch_has_the_commands_that_the_parser_finds_one_by_one(
            input in "(\\*[0-3]\r\n|\\$1\r\na\r\n|\\$[0-3]\r\n|a b\r?\n|[*$\"a \r\n]){0,20}"
        ) {
            batched(input.as_bytes(), BATCH_LIMITS);
        }
    }

    fn keys(input: &[u8]) -> Vec<Vec<u8>> {
        UpcomingKeys::scan(input).keys(input).map(<[u8]>::to_vec).collect()
    }

    #[test]
    fn keys_of_complete_commands_are_found() {
        let two = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*3\r\n$3\r\nSET\r\n$2\r\nbc\r\n$1\r\nv\r\n";
        assert_eq!(keys(two), [b"a".to_vec(), b"bc".to_vec()]);
        assert_eq!(keys(&two[..two.len() - 1]), [b"a".to_vec()]);
        assert!(keys(b"*1\r\n$4\r\nPING\r\n").is_empty());
        assert!(keys(b"get a\r\n").is_empty());
        assert_eq!(keys(&two.repeat(MAX_SCANNED_COMMANDS)).len(), MAX_SCANNED_COMMANDS);
    }

    #[test]
    fn absurd_lengths_end_the_scan() {
        for bad in
            ["*2\r\n$9223372036854775807\r\nx", "*9223372036854775807\r\n", "*-1\r\n", "*2\r"]
        {
            assert!(keys(bad.as_bytes()).is_empty(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn no_input_panics(input in "[*$0-9\r\na]{0,60}") {
            keys(input.as_bytes());
        }
    }
}
