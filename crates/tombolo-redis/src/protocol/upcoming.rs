//! Prefetch of the records that the commands of a call are about to read.
//!
//! A lookup in a large table mostly waits for memory. The keys of the next commands are already in
//! the input buffer, so that their records can be fetched together before the first command runs,
//! and the waits overlap. This is an optimisation only: input that is incomplete or unusual ends
//! the scan, and the real parser deals with it.

use super::Span;
use super::parser::short_length;

/// Commands scanned at a time. The records of 32 lookups fit well into the first-level cache.
const MAX_SCANNED_COMMANDS: usize = 32;

/// Keys of the commands at the beginning of an input buffer.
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
/// buffer holds the whole command, with at least one argument and no long one.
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

    use super::{MAX_SCANNED_COMMANDS, UpcomingKeys};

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
