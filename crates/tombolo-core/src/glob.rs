//! Glob patterns as in Redis: `*`, `?`, `[a-z]`, `[^x]`, and `\` before a character that is taken
//! literally.

/// The number of bytes that a [`Matcher`] compares before it stops: tens of milliseconds of work.
const MAX_COMPARISONS: usize = 16 << 20;

/// True if `pattern` matches all of `text`, which should be short.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    Matcher::new(pattern).matches(text)
}

/// Returns the beginning of `pattern` up to its first special character. Every text that matches
/// begins with it.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}

/// Matches texts against a pattern. Its work is limited, because a long pattern and a long text
/// could hold up the node for minutes.
#[derive(Debug)]
pub struct Matcher<'p> {
    pattern: &'p [u8],
    work_left: usize,
}

impl<'p> Matcher<'p> {
    /// Begins to match texts against `pattern`.
    pub fn new(pattern: &'p [u8]) -> Matcher<'p> {
        Matcher { pattern, work_left: MAX_COMPARISONS }
    }

    /// Returns true if the work limit was reached. No further text matches after that.
    pub fn is_exhausted(&self) -> bool {
        self.work_left == 0
    }

    /// Refills the work budget, unless it was exhausted. Returns the number of comparisons since
    /// the last call.
    pub fn refill(&mut self) -> usize {
        let done = MAX_COMPARISONS - self.work_left;
        if !self.is_exhausted() {
            self.work_left = MAX_COMPARISONS;
        }
        done
    }

    /// True if the pattern matches all of `text`.
    ///
    /// After a mismatch only the latest `*` is extended by one byte: extending an earlier one can
    /// never help. So the cost is at most the product of the two lengths, whereas a recursive
    /// matcher takes exponential time in the number of stars.
    pub fn matches(&mut self, text: &[u8]) -> bool {
        let pattern = self.pattern;
        let mut p = 0;
        let mut t = 0;
        let mut retry: Option<(usize, usize)> = None;
        loop {
            self.work_left = self.work_left.saturating_sub(1);
            if self.is_exhausted() {
                return false;
            }
            if pattern.get(p) == Some(&b'*') {
                p += 1;
                // A star at the end matches whatever is left.
                if p == pattern.len() {
                    return true;
                }
                retry = Some((p, t));
                continue;
            }
            let step = match (pattern.get(p), text.get(t)) {
                (None, None) => return true,
                (Some(_), Some(&byte)) => self.match_one(p, byte),
                // The text is used up. Extending a star would only consume more of it.
                (Some(_), None) => return false,
                (None, Some(_)) => None,
            };
            match (step, retry) {
                (Some(next), _) => {
                    p = next;
                    t += 1;
                }
                (None, Some((after_star, taken))) => {
                    retry = Some((after_star, taken + 1));
                    p = after_star;
                    t = taken + 1;
                }
                (None, None) => return false,
            }
        }
    }

    /// Matches `byte` against the element of the pattern at `p`. Returns the position of the next
    /// element.
    fn match_one(&mut self, p: usize, byte: u8) -> Option<usize> {
        let pattern = self.pattern;
        match pattern[p] {
            b'?' => Some(p + 1),
            b'[' => {
                let (end, found) = match_class(pattern, p + 1, byte);
                // A class can be as long as the pattern, so its length counts as work.
                self.work_left = self.work_left.saturating_sub(end - p);
                found.then_some(end)
            }
            b'\\' if p + 1 < pattern.len() => (pattern[p + 1] == byte).then_some(p + 2),
            literal => (literal == byte).then_some(p + 1),
        }
    }
}

/// Matches `byte` against a class (`[a-z]`) with its content at `p`. Returns the end of the class,
/// too. As in Redis, a class without a closing bracket extends to the end of the pattern, and the
/// ends of a range may be swapped.
fn match_class(pattern: &[u8], mut p: usize, byte: u8) -> (usize, bool) {
    let negated = pattern.get(p) == Some(&b'^');
    if negated {
        p += 1;
    }
    let mut found = false;
    loop {
        match pattern[p.min(pattern.len())..] {
            [] => break,
            [b'\\', escaped, ..] => {
                found |= escaped == byte;
                p += 2;
            }
            [b']', ..] => {
                p += 1;
                break;
            }
            // As in Redis, the upper end may be `]`, so that `[a-]` is not closed.
            [a, b'-', z, ..] => {
                found |= (a.min(z)..=a.max(z)).contains(&byte);
                p += 3;
            }
            [single, ..] => {
                found |= single == byte;
                p += 1;
            }
        }
    }
    (p, found != negated)
}

#[cfg(test)]
mod tests {
    use alloc::borrow::ToOwned;
    use alloc::vec::Vec;
    use proptest::prelude::*;

    use super::{Matcher, matches};

    fn is_match(pattern: &str, text: &str) -> bool {
        matches(pattern.as_bytes(), text.as_bytes())
    }

    #[test]
    fn every_element_of_the_language() {
        assert!(is_match("", ""));
        assert!(is_match("*", ""));
        assert!(is_match("*", "anything"));
        assert!(is_match("h?llo", "hello"));
        assert!(!is_match("h?llo", "hllo"));
        assert!(is_match("h[ae]llo", "hallo"));
        assert!(!is_match("h[ae]llo", "hillo"));
        assert!(is_match("h[^e]llo", "hallo"));
        assert!(!is_match("h[^e]llo", "hello"));
        assert!(is_match("h[a-c]llo", "hbllo"));
        assert!(is_match("h[c-a]llo", "hbllo"));
        assert!(is_match("h\\*llo", "h*llo"));
        assert!(!is_match("h\\*llo", "hxllo"));
        assert!(is_match("[\\]]", "]"));
        assert!(is_match("user:*:name", "user:1:2:name"));
        assert!(!is_match("user:*:name", "user:1:2:names"));
        assert!(!is_match("", "x"));
        assert!(!is_match("x", ""));
        assert!(is_match("a\\", "a\\"));
    }

    #[test]
    fn an_unclosed_class_ends_with_the_pattern() {
        assert!(is_match("[ab", "a"));
        assert!(!is_match("[ab", "c"));
        assert!(!is_match("[", "a"));
        assert!(is_match("[^", "a"));
    }

    #[test]
    fn many_stars_do_not_explode() {
        let mut matcher = Matcher::new(b"a*a*a*a*a*a*a*a*a*a*a*a*a*a*b");
        assert!(!matcher.matches(&[b'a'; 20_000]));
        assert!(!matcher.is_exhausted());
    }

    #[test]
    fn work_is_limited() {
        let stars = "*".to_owned() + &"a".repeat(50_000) + "b";
        let class = "*[".to_owned() + &"b".repeat(50_000) + "]";
        for pattern in [stars, class] {
            let mut matcher = Matcher::new(pattern.as_bytes());
            matcher.refill();
            assert!(!matcher.matches(&[b'a'; 100_000]) && matcher.is_exhausted());
            matcher.refill();
            assert!(!matcher.matches(b"b"), "it gave up for good");
        }
    }

    /// The recursive definition of `*` and `?`, as a reference.
    fn reference(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([], []) => true,
            ([b'*', rest @ ..], _) => (0..=text.len()).any(|n| reference(rest, &text[n..])),
            ([b'?', rest @ ..], [_, tail @ ..]) => reference(rest, tail),
            ([p, rest @ ..], [t, tail @ ..]) => p == t && reference(rest, tail),
            _ => false,
        }
    }

    proptest! {
        #[test]
        fn agrees_with_the_definition(pattern in "[ab*?]{0,8}", text in "[ab]{0,10}") {
            prop_assert_eq!(
                matches(pattern.as_bytes(), text.as_bytes()),
                reference(pattern.as_bytes(), text.as_bytes())
            );
        }

        #[test]
        fn never_panics(pattern: Vec<u8>, text: Vec<u8>) {
            matches(&pattern, &text);
        }

        #[test]
        fn an_escaped_text_matches_itself(text: Vec<u8>) {
            let pattern: Vec<u8> = text.iter().flat_map(|&byte| [b'\\', byte]).collect();
            prop_assert!(matches(&pattern, &text));
        }
    }
}
