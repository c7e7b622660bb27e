//! The words of a command.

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
// The comparison of the standard library is made for long texts, and takes several times as long.
#[inline(always)]
pub(crate) fn is_keyword(arg: &[u8], keyword: &str) -> bool {
    let keyword = keyword.as_bytes();
    arg.len() == keyword.len() && arg.iter().zip(keyword).all(|(a, b)| a.eq_ignore_ascii_case(b))
}

/// The words of a command, beginning with its name. They borrow the read buffer.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// The words of `bytes` at the positions `spans`.
    #[inline]
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Args<'a> {
        Args { bytes, spans }
    }

    /// Number of words, including the name.
    #[expect(clippy::len_without_is_empty, reason = "a command has at least its name")]
    #[inline]
    pub fn len(self) -> usize {
        self.spans.len()
    }

    /// The word at `index`. Panics if there is none, which the arity check excludes.
    #[inline]
    pub fn at(self, index: usize) -> &'a [u8] {
        self.spans[index].of(self.bytes)
    }

    /// The word at `index`, if there is one.
    #[inline]
    pub fn get(self, index: usize) -> Option<&'a [u8]> {
        self.spans.get(index).map(|span| span.of(self.bytes))
    }

    /// Number of bytes from the first word to the end of the last.
    #[inline]
    pub fn size(self) -> usize {
        let ends = self.spans.first().zip(self.spans.last());
        ends.map_or(0, |(first, last)| (last.start + last.length - first.start) as usize)
    }

    /// The name of the command in lower case, for an error.
    pub(crate) fn name(self) -> String {
        String::from_utf8_lossy(self.at(0)).to_ascii_lowercase()
    }

    /// True if a word from `index` on is `option`, in any case.
    #[inline]
    pub fn has_option(self, index: usize, option: &str) -> bool {
        self.from(index).any(|arg| is_keyword(arg, option))
    }

    /// The command that begins with the word at `index`, which must exist.
    pub fn inner(self, index: usize) -> Args<'a> {
        Args { spans: &self.spans[index..], ..self }
    }

    /// The words from `index` on. Empty if there are fewer.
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
    /// Appends a word.
    pub fn push(&mut self, arg: &[u8]) {
        self.spans.push(Span::new(self.bytes.len(), arg.len()));
        self.bytes.extend_from_slice(arg);
    }

    /// Removes all words.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Sum of the lengths of the words.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Borrows the words.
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
