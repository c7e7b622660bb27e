//! Sequences of commands, encoded as a client sends them.

use super::{
    args::Args,
    parser::{Advance, Limits, Outcome, Parser},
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
    pub fn push<'a>(&mut self, words: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>) {
        let words = words.into_iter();
        self.encoded.array(words.clone().count());
        words.for_each(|word| self.encoded.bulk(word));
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

/// Calls `see` with each command in `bytes`, until it returns an error.
pub fn each_command<E>(
    mut bytes: &[u8],
    mut see: impl FnMut(Args<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let limits = Limits { bulk: usize::MAX, argument: usize::MAX, command: usize::MAX };
    let mut parser = Parser::new(limits);
    while let Ok(Advance { used, outcome }) = parser.advance(bytes, true) {
        match outcome {
            Outcome::Command => see(parser.args(bytes))?,
            Outcome::Empty => {}
            Outcome::Incomplete | Outcome::Oversize { .. } => break,
        }
        bytes = &bytes[used..];
    }
    Ok(())
}
