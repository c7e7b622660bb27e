//! Sequences of commands, encoded as a client sends them.

use super::{
    args::Args,
    parser::{Limits, ParseOutcome, ParseStep, Parser},
    reply::Reply,
};

/// Commands, each encoded as a RESP array of strings.
#[derive(Default)]
pub struct Commands {
    encoded: Reply,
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

/// Calls `visit` with each command in `bytes`, until it returns an error.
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
