//! The arguments of a command.
//!
//! As in Redis's `argv`, the command's name is argument 0. So for `SET k v`, `args.len()` is 3, and
//! `args.at(1)` is `k`. [`Args`] borrows the arguments from the read buffer, and [`Command`] owns
//! them.

/// Position and length of an argument in a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    // Two `u32` take half the space of a range of `usize`. A command is always shorter than 4 GiB.
    start: u32,
    length: u32,
}

impl Span {
    /// Creates the span of `length` bytes from `start` on.
    #[inline]
    pub fn new(start: usize, length: usize) -> Span {
        Span { start: start as u32, length: length as u32 }
    }

    /// Returns the argument in its buffer.
    #[inline]
    pub fn of(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.start as usize..][..self.length as usize]
    }
}

/// Returns true if `arg` is `keyword`, in any case.
// Not `eq_ignore_ascii_case` on the slices, which is optimised for long texts, and takes several
// times as long for short ones.
#[inline(always)]
pub(crate) fn is_keyword(arg: &[u8], keyword: &str) -> bool {
    let keyword = keyword.as_bytes();
    arg.len() == keyword.len() && arg.iter().zip(keyword).all(|(a, b)| a.eq_ignore_ascii_case(b))
}

/// The arguments of a command, beginning with its name. They borrow the read buffer.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// Creates the arguments that `spans` select in `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Args<'a> {
        Args { bytes, spans }
    }

    /// Number of arguments, including the name.
    #[expect(clippy::len_without_is_empty, reason = "a command has at least its name")]
    #[inline]
    pub fn len(self) -> usize {
        self.spans.len()
    }

    /// Returns the argument at `index`.
    ///
    /// # Panics
    ///
    /// If there is no such argument. Use [`Args::get`] for arguments that the command's arity does
    /// not guarantee.
    #[inline]
    pub fn at(self, index: usize) -> &'a [u8] {
        self.spans[index].of(self.bytes)
    }

    /// Returns the argument at `index`, if there is one.
    #[inline]
    pub fn get(self, index: usize) -> Option<&'a [u8]> {
        self.spans.get(index).map(|span| span.of(self.bytes))
    }

    /// Number of bytes from the start of the first argument to the end of the last, including the
    /// RESP framing between them.
    #[inline]
    pub fn size(self) -> usize {
        let ends = self.spans.first().zip(self.spans.last());
        ends.map_or(0, |(first, last)| (last.start + last.length - first.start) as usize)
    }

    /// The name of the command in lower case, for an error.
    pub(crate) fn name(self) -> String {
        String::from_utf8_lossy(self.at(0)).to_ascii_lowercase()
    }

    /// Returns true if any argument from `index` on equals `option`, ignoring case.
    #[inline]
    pub fn has_option(self, index: usize, option: &str) -> bool {
        self.from(index).any(|arg| is_keyword(arg, option))
    }

    /// Returns the inner command whose name is the argument at `index`, which must exist.
    pub fn inner(self, index: usize) -> Args<'a> {
        Args { spans: &self.spans[index..], ..self }
    }

    /// Iterates over the arguments from `index` on. Yields nothing if there are fewer.
    #[inline]
    pub fn from(self, index: usize) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone {
        self.spans.get(index..).unwrap_or_default().iter().map(move |span| span.of(self.bytes))
    }
}

/// A command that outlives the input from which it came, or that the server makes itself.
#[derive(Default)]
pub struct Command {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl Command {
    /// Appends an argument.
    pub fn push(&mut self, arg: &[u8]) {
        self.spans.push(Span::new(self.bytes.len(), arg.len()));
        self.bytes.extend_from_slice(arg);
    }

    /// Removes all arguments, and keeps the memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Total length of the arguments, in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Borrows the arguments.
    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }
}

impl<'a> FromIterator<&'a [u8]> for Command {
    fn from_iter<I: IntoIterator<Item = &'a [u8]>>(args: I) -> Command {
        let mut command = Command::default();
        args.into_iter().for_each(|arg| command.push(arg));
        command
    }
}

// ---- Inline commands ----------------------------------------------------------------------------
//
// An inline command is a line of words, as typed into telnet, such as `SET k "a b"`. The quoting
// rules are Redis's.

/// Splits a line into words. Appends the words, with quotes and escapes resolved, to `out`, and
/// the position of each to `spans`. Returns false if a quote is not closed, or if a closing quote
/// is not followed by a space.
pub fn split_line(line: &[u8], out: &mut Vec<u8>, spans: &mut Vec<Span>) -> bool {
    let mut rest = line;
    loop {
        while let [first, tail @ ..] = rest
            && is_space(*first)
        {
            rest = tail;
        }
        if rest.is_empty() {
            return true;
        }
        // The word is copied, because its quotes and escapes are resolved.
        let start = out.len();
        match word(rest, out) {
            Some(tail) => rest = tail,
            None => return false,
        }
        spans.push(Span::new(start, out.len() - start));
    }
}

/// Splits a line into words. Returns `None` if the quotes are wrong.
pub fn split_inline(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut bytes = Vec::new();
    let mut spans = Vec::new();
    split_line(line, &mut bytes, &mut spans)
        .then(|| spans.iter().map(|span| span.of(&bytes).to_vec()).collect())
}

/// Parses one word and returns the rest of the line. A quote may begin inside a word, but its end
/// is the end of the word.
fn word<'a>(mut rest: &'a [u8], out: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        match *rest {
            [] => return Some(rest),
            [byte, ..] if is_space(byte) || byte == 0 => return Some(&rest[1..]),
            [quote @ (b'"' | b'\''), ref tail @ ..] => return quoted_word(quote, tail, out),
            [byte, ref tail @ ..] => {
                out.push(byte);
                rest = tail;
            }
        }
    }
}

/// Parses the rest of a word after its opening quote. Single quotes know only the escape `\'`.
fn quoted_word<'a>(quote: u8, mut rest: &'a [u8], out: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
    loop {
        let (byte, tail): (u8, &[u8]) = match *rest {
            [] => return None,
            [byte, ref tail @ ..] if byte == quote => {
                return tail.first().is_none_or(|next| is_space(*next)).then_some(tail);
            }
            [b'\\', b'x', high, low, ref tail @ ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                (hex(high) << 4 | hex(low), tail)
            }
            // An unknown escape stands for the character itself.
            [b'\\', escaped, ref tail @ ..] if quote == b'"' || escaped == quote => {
                (unescape(escaped), tail)
            }
            [byte, ref tail @ ..] => (byte, tail),
        };
        out.push(byte);
        rest = tail;
    }
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    }
}

/// True for the characters that C's `isspace` accepts, as in Redis. Unlike Rust's
/// `is_ascii_whitespace`, these include the vertical tab.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

#[cfg(test)]
mod tests {
    use super::split_inline;
    use proptest::prelude::*;

    fn expect(line: &str, expected: &[&[u8]]) {
        assert_eq!(split_inline(line.as_bytes()).as_deref(), Some(&*own(expected)), "{line}");
    }

    fn own(list: &[&[u8]]) -> Vec<Vec<u8>> {
        list.iter().map(|word| word.to_vec()).collect()
    }

    #[test]
    fn spaces_separate_words() {
        expect("", &[]);
        expect("  \t ", &[]);
        expect(" set  a\tb ", &[b"set", b"a", b"b"]);
    }

    #[test]
    fn quotes_and_escapes_are_resolved() {
        expect(r#"set "a b" c"#, &[b"set", b"a b", b"c"]);
        expect(r#""\x41\xff\n\r\t\b\a\q\"""#, &[b"A\xff\n\r\t\x08\x07q\""]);
        expect(r#""\xzz""#, &[b"xzz"]);
        expect(r"'it\'s \n'", &[br"it's \n"]);
        expect(r#"a"b c""#, &[b"ab c"]);
        expect(r#""""#, &[b""]);
    }

    #[test]
    fn unbalanced_quotes_are_refused() {
        for line in [r#"get "a"#, "get 'a", r#"get "a"b"#, "get 'a'b", r#"get "a\"#] {
            assert_eq!(split_inline(line.as_bytes()), None, "{line}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_survive_quoting(word: Vec<u8>) {
            let mut line = b"\"".to_vec();
            for byte in &word {
                line.extend_from_slice(format!("\\x{byte:02x}").as_bytes());
            }
            line.push(b'"');
            prop_assert_eq!(split_inline(&line), Some(vec![word]));
        }

        #[test]
        fn never_panics(line: Vec<u8>) {
            split_inline(&line);
        }
    }
}
