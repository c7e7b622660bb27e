//! Handles several commands at once: parsing a pipeline in batches, encoding a sequence of
//! commands, and prefetching their keys.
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

use super::args::{self, Args, Span};
use super::parser::{Limits, ParseOutcome, ParseStep, Parser, complete_array, short_length};
use super::reply::ReplyBuffer;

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
    use super::{
        MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, MAX_SCANNED_COMMANDS, RequestBatch, UpcomingKeys,
    };
    use crate::protocol::{Limits, ParseOutcome, ParseStep, Parser};
    use proptest::prelude::*;

    const LIMITS: Limits = Limits { bulk: 1 << 20, argument: 1 << 20, command: 1 << 20 };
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
        assert_eq!(batched(&[GET, b"set \"a b\" c\r\n", GET, b"get a\n"].concat(), LIMITS), 4);
    }

    #[test]
    fn a_batch_is_bounded_in_commands_and_in_bytes() {
        assert_eq!(batched(&GET.repeat(100), LIMITS), MAX_BATCH_COMMANDS);
        let set = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$9000\r\n{}\r\n", "v".repeat(9000));
        assert_eq!(batched(set.repeat(20).as_bytes(), LIMITS), MAX_BATCH_BYTES / set.len());
        assert_eq!(batched(set.as_bytes(), Limits { argument: 8999, ..LIMITS }), 0);
    }

    #[test]
    fn a_batch_ends_before_anything_unusual() {
        for unusual in
            ["*2\r\n$3\r\nGET\r\n$99\r\na", "\r\n", "*0\r\n", "*1\r\n+a\r\n", "get \"a\n"]
        {
            assert_eq!(batched(&[GET, unusual.as_bytes(), GET].concat(), LIMITS), 1, "{unusual}");
        }
    }

    #[test]
    fn no_batch_begins_inside_a_command() {
        let mut parser = Parser::new(Limits { argument: 100, ..LIMITS });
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
            batched(input.as_bytes(), LIMITS);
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
