//! Matching of Lua's patterns (Lua 5.1 Reference Manual, section 5.4.1).
//!
//! The matcher in Lua's own library cannot be interrupted, and recurses without a limit. So one
//! line of a script could stop all scripts of the cluster, or crash each leader in turn. This
//! matcher backtracks with a bounded list, and checks the script's time limit.

use std::ops::Range;

use super::limit;

/// Maximum number of captures in a pattern, as in Lua.
const MAX_CAPTURES: usize = 32;
/// Maximum number of items in a pattern.
const MAX_PATTERN_ITEMS: usize = 64 * 1024;
/// Number of bytes and items that are compared between two checks of the time limit.
const COMPARISONS_PER_CHECK: usize = 16 * 1024;

/// A set of bytes.
#[derive(Clone, Copy, Default)]
struct ByteClass([u64; 4]);

impl ByteClass {
    fn of(bytes: impl IntoIterator<Item = u8>) -> ByteClass {
        let mut class = ByteClass::default();
        bytes.into_iter().for_each(|byte| class.0[usize::from(byte / 64)] |= 1 << (byte % 64));
        class
    }

    /// The class that `%` and this byte stand for.
    fn escaped(letter: u8) -> ByteClass {
        let test: fn(&u8) -> bool = match letter.to_ascii_lowercase() {
            b'a' => u8::is_ascii_alphabetic,
            b'c' => u8::is_ascii_control,
            b'd' => u8::is_ascii_digit,
            b'l' => u8::is_ascii_lowercase,
            b'p' => u8::is_ascii_punctuation,
            b's' => |byte| matches!(byte, b' ' | b'\t'..=b'\r'),
            b'u' => u8::is_ascii_uppercase,
            b'w' => u8::is_ascii_alphanumeric,
            b'x' => u8::is_ascii_hexdigit,
            b'z' => |byte| *byte == 0,
            _ => return ByteClass::of([letter]),
        };
        let class = ByteClass::of((0..128).filter(test));
        if letter.is_ascii_uppercase() { class.complement() } else { class }
    }

    /// Parses a set. `rest` starts after the opening bracket, and is advanced past the closing one.
    fn parse_set(rest: &mut &[u8]) -> Result<ByteClass, &'static str> {
        let is_negated = skip(rest, b'^');
        let initial_len = rest.len();
        let mut set = ByteClass::default();
        loop {
            let (added, length) = match **rest {
                [] | [b'%'] => return Err("malformed pattern (missing ']')"),
                // A `]` in first position is a literal member of the set.
                [b']', ..] if rest.len() < initial_len => break,
                [b'%', letter, ..] => (ByteClass::escaped(letter), 2),
                [low, b'-', high, ..] if high != b']' => (ByteClass::of(low..=high), 3),
                [byte, ..] => (ByteClass::of([byte]), 1),
            };
            set.0.iter_mut().zip(added.0).for_each(|(word, more)| *word |= more);
            *rest = &rest[length..];
        }
        *rest = &rest[1..];
        Ok(if is_negated { set.complement() } else { set })
    }

    fn complement(self) -> ByteClass {
        ByteClass(self.0.map(|word| !word))
    }

    fn has(&self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] >> (byte % 64) & 1 == 1
    }
}

/// Removes `byte` from the front of `rest`. Returns false if it is not there.
fn skip(rest: &mut &[u8], byte: u8) -> bool {
    rest.first() == Some(&byte) && rest.split_off_first().is_some()
}

enum PatternItem {
    /// As many bytes of a class as possible: `*`, `+`, `?`, or exactly one.
    Longest {
        class: ByteClass,
        min: usize,
        max: usize,
    },
    /// As few bytes of a class as possible: `-`.
    Shortest(ByteClass),
    Open(usize),
    Close(usize),
    /// The text of an earlier capture: `%1`.
    Again(usize),
    /// Text between two bytes that balance each other: `%b()`.
    Balanced(u8, u8),
    /// The place where a run of a class begins: `%f[set]`.
    Frontier(ByteClass),
    End,
}

/// A capture of the last match.
#[derive(Clone)]
pub(super) struct Capture {
    pub(super) span: Range<usize>,
    /// True for `()`, which captures a position and no text.
    pub(super) is_position: bool,
    is_closed: bool,
}

/// A parsed pattern, with the captures of its last match.
#[derive(Default)]
pub(super) struct Matcher {
    items: Vec<PatternItem>,
    pub(super) captures: Vec<Capture>,
    /// Backtracking stack: the repeated items that could match another length, each with its
    /// matched range.
    choices: Vec<(usize, Range<usize>)>,
    work: usize,
}

impl Matcher {
    /// Parses a pattern without its anchor `^`. Errors use Lua's wording.
    pub(super) fn parse(mut rest: &[u8]) -> Result<Matcher, &'static str> {
        let mut matcher = Matcher::default();
        while let Some(first) = rest.split_off_first() {
            if matcher.items.len() == MAX_PATTERN_ITEMS {
                return Err("pattern too complex");
            }
            let item = matcher.parse_item(*first, &mut rest)?;
            matcher.items.push(item);
        }
        let are_closed = matcher.captures.iter().all(|capture| capture.is_closed);
        if are_closed { Ok(matcher) } else { Err("unfinished capture") }
    }

    fn parse_item(&mut self, first: u8, rest: &mut &[u8]) -> Result<PatternItem, &'static str> {
        let class = match first {
            b'(' if self.captures.len() == MAX_CAPTURES => return Err("too many captures"),
            b'(' => {
                let is_position = skip(rest, b')');
                self.captures.push(Capture { span: 0..0, is_position, is_closed: is_position });
                return Ok(PatternItem::Open(self.captures.len() - 1));
            }
            b')' => {
                let open = self.captures.iter().rposition(|capture| !capture.is_closed);
                let open = open.ok_or("invalid pattern capture")?;
                self.captures[open].is_closed = true;
                return Ok(PatternItem::Close(open));
            }
            b'$' if rest.is_empty() => return Ok(PatternItem::End),
            b'%' => match *rest.split_off_first().ok_or("malformed pattern (ends with '%')")? {
                b'b' => {
                    let pair = rest.split_off(..2).ok_or("unbalanced pattern")?;
                    return Ok(PatternItem::Balanced(pair[0], pair[1]));
                }
                b'f' if skip(rest, b'[') => {
                    return ByteClass::parse_set(rest).map(PatternItem::Frontier);
                }
                b'f' => return Err("missing '[' after '%f' in pattern"),
                digit @ b'0'..=b'9' => {
                    let number = usize::from(digit.wrapping_sub(b'1'));
                    let closed = self.captures.get(number).filter(|capture| capture.is_closed);
                    return closed
                        .map(|_| PatternItem::Again(number))
                        .ok_or("invalid capture index");
                }
                letter => ByteClass::escaped(letter),
            },
            b'[' => ByteClass::parse_set(rest)?,
            b'.' => ByteClass::default().complement(),
            byte => ByteClass::of([byte]),
        };
        Ok(match b"*+?-".iter().find(|sign| skip(rest, **sign)) {
            Some(b'*') => PatternItem::Longest { class, min: 0, max: usize::MAX },
            Some(b'+') => PatternItem::Longest { class, min: 1, max: usize::MAX },
            Some(b'?') => PatternItem::Longest { class, min: 0, max: 1 },
            Some(_) => PatternItem::Shortest(class),
            None => PatternItem::Longest { class, min: 1, max: 1 },
        })
    }

    /// Finds the first match that begins at one of `starts`.
    pub(super) fn find(
        &mut self,
        text: &[u8],
        starts: impl Iterator<Item = usize>,
    ) -> mlua::Result<Option<Range<usize>>> {
        for start in starts {
            if let Some(end) = self.match_at(text, start)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Returns the end of a match that begins at `at`.
    fn match_at(&mut self, text: &[u8], mut at: usize) -> mlua::Result<Option<usize>> {
        self.choices.clear();
        let mut next = 0;
        while next < self.items.len() {
            self.work += 1;
            if self.work >= COMPARISONS_PER_CHECK {
                self.work = 0;
                limit::spend(COMPARISONS_PER_CHECK as u64 / 4)?;
            }
            let matched = self.match_item(next, text, at).map(|end| (next, end));
            // Captures need no undoing, because all items after a backtracking point are matched
            // again.
            let Some((item, end)) = matched.or_else(|| self.choose_again(text)) else {
                return Ok(None);
            };
            next = item + 1;
            at = end;
        }
        Ok(Some(at))
    }

    /// Matches one item at `at`, with its preferred length. Returns the end of the match.
    fn match_item(&mut self, item: usize, text: &[u8], at: usize) -> Option<usize> {
        let rest = &text[at..];
        match self.items[item] {
            PatternItem::Longest { class, min, max } => {
                let taken = rest.iter().take(max).take_while(|byte| class.has(**byte)).count();
                self.work += taken;
                if taken > min {
                    self.choices.push((item, at..at + taken));
                }
                return (taken >= min).then_some(at + taken);
            }
            PatternItem::Shortest(_) => self.choices.push((item, at..at)),
            PatternItem::Open(capture) => self.captures[capture].span.start = at,
            PatternItem::Close(capture) => self.captures[capture].span.end = at,
            PatternItem::Again(capture) => {
                let capture = self.captures.get(capture).filter(|capture| !capture.is_position)?;
                let earlier = &text[capture.span.clone()];
                self.work += earlier.len();
                return rest.starts_with(earlier).then_some(at + earlier.len());
            }
            PatternItem::Balanced(open, close) => {
                let mut depth = 1;
                let last = rest.strip_prefix(&[open])?.iter().position(|byte| {
                    self.work += 1;
                    depth += if *byte == close { -1 } else { isize::from(*byte == open) };
                    depth == 0
                });
                return Some(at + last? + 2);
            }
            PatternItem::Frontier(class) => {
                // Both ends of the text count as a zero byte.
                let has = |byte: Option<&u8>| class.has(byte.copied().unwrap_or(0));
                return (!has(text[..at].last()) && has(rest.first())).then_some(at);
            }
            PatternItem::End => return rest.is_empty().then_some(at),
        }
        Some(at)
    }

    /// Backtracks to the last repeated item that can match another length. Returns that item and
    /// its new end.
    fn choose_again(&mut self, text: &[u8]) -> Option<(usize, usize)> {
        loop {
            let (item, taken) = self.choices.pop()?;
            let end = match self.items[item] {
                PatternItem::Longest { min, .. } if taken.len() > min => taken.end - 1,
                PatternItem::Shortest(class)
                    if text.get(taken.end).is_some_and(|it| class.has(*it)) =>
                {
                    taken.end + 1
                }
                _ => continue,
            };
            self.choices.push((item, taken.start..end));
            return Some((item, end));
        }
    }
}
