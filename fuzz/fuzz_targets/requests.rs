//! Requests of Redis clients, in pieces of any size.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tombolo_redis::protocol::{Limits, ParseOutcome, Parser, ProtocolError};

fuzz_target!(|input: (usize, Vec<u8>)| {
    let (piece, bytes) = input;
    for authenticated in [false, true] {
        let at_once = parse(&bytes, bytes.len().max(1), authenticated);
        assert_eq!(parse(&bytes, piece % 64 + 1, authenticated), at_once);
    }
});

const LIMITS: Limits = Limits { bulk: 1 << 20, argument: 64, command: 256 };

/// Returns the arguments of every command, and the error that ends the connection.
fn parse(
    bytes: &[u8],
    piece: usize,
    authenticated: bool,
) -> (Vec<Vec<Vec<u8>>>, Option<ProtocolError>) {
    let mut parser = Parser::new(LIMITS);
    let mut commands = Vec::new();
    let mut start = 0;
    let mut end = 0;
    loop {
        let input = &bytes[start..end];
        let advance = match parser.advance(input, authenticated) {
            Ok(advance) => advance,
            Err(error) => return (commands, Some(error)),
        };
        assert!(advance.used <= input.len());
        match advance.outcome {
            ParseOutcome::Incomplete if end == bytes.len() => return (commands, None),
            // Simulate the arrival of the next piece.
            ParseOutcome::Incomplete => end = bytes.len().min(end + piece),
            ParseOutcome::Command => {
                commands.push(parser.args(input).from(0).map(<[u8]>::to_vec).collect());
            }
            ParseOutcome::Oversize { .. } => commands.push(Vec::new()),
            ParseOutcome::Empty => {}
        }
        start += advance.used;
    }
}
