//! Inline commands: a line of words, as typed into telnet, with Redis's quoting rules.

use super::args::Span;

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
    use proptest::prelude::*;

    use super::split_inline;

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
