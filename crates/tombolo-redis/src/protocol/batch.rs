//! The commands of a pipeline that have arrived together, parsed in one pass.
//!
//! A server that knows the next commands can prefetch their keys, and can run them under one lock.
//! [`Parser::parse_batch`](super::Parser::parse_batch) fills a [`RequestBatch`] with the positions
//! of their arguments in the input, and [`Requests`] walks over them.
//!
//! A batch has only complete and valid commands of a moderate size. Everything else ends the batch,
//! and is left to [`Parser::advance`](super::Parser::advance): a command that has arrived in part,
//! a large one, an empty line, and a protocol error.
//!
//! Invariant: `advance` would find the same commands in the same input.

use super::args::{Args, Span};
use super::inline;
use super::parser::complete_array;

/// Maximum number of commands in a batch. The records of 32 lookups fit into the first-level cache.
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
            // A command without arguments, such as EXEC, often takes the following commands to the
            // leader. They would be parsed and prefetched in vain.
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
        let is_valid = inline::split_line(line, &mut self.inline_arguments, &mut self.spans);
        is_valid.then_some(start + length + 1)
    }
}

/// The commands of a [`RequestBatch`] that have not ended yet, with the input that they are in.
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

    /// Returns the first command that has not ended.
    #[inline]
    pub fn current(&self) -> Option<Args<'a>> {
        let command = self.remaining.first()?;
        let bytes = if command.is_inline { &self.batch.inline_arguments } else { self.input };
        let spans = &self.batch.spans[command.first_span as usize..command.end_span as usize];
        Some(Args::new(bytes, spans))
    }

    /// Number of bytes of the input that the ended commands take.
    #[inline]
    pub fn used(&self) -> usize {
        self.used
    }

    /// Returns true if nothing has arrived behind the ended commands.
    #[inline]
    pub fn is_input_drained(&self) -> bool {
        self.used == self.input.len()
    }

    /// Ends the current command. Panics if there is none.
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, RequestBatch};
    use crate::protocol::{Limits, ParseOutcome, ParseStep, Parser};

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
}
