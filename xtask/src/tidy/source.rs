//! Rust source text without comments and literals, and the words in it.

/// Replaces comments and literals by spaces.
///
/// Line breaks and byte offsets stay the same, so that a position in the result is valid in the
/// text, too.
pub fn code_of(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut code = bytes.to_vec();
    let mut at = 0;
    while at < bytes.len() {
        match end_of_opaque(bytes, at) {
            Some(end) => {
                blank(&mut code[at..end]);
                at = end;
            }
            None => at += 1,
        }
    }
    // Only whole comments and literals are replaced, and these begin and end at character
    // boundaries.
    String::from_utf8(code).expect("blanking keeps UTF-8")
}

fn blank(bytes: &mut [u8]) {
    for byte in bytes.iter_mut().filter(|byte| **byte != b'\n') {
        *byte = b' ';
    }
}

/// The end of the comment or literal that begins at `at`, or `None` if there is none.
fn end_of_opaque(bytes: &[u8], at: usize) -> Option<usize> {
    let rest = &bytes[at..];
    match rest {
        [b'/', b'/', ..] => Some(at + find(rest, b"\n").unwrap_or(rest.len())),
        [b'/', b'*', ..] => Some(at + block_comment(rest)),
        [b'"', ..] => Some(at + 1 + quoted(&rest[1..], b'"')),
        [b'\'', ..] => character(rest).map(|length| at + length),
        [b'r', ..] if !within_word(bytes, at) => raw_string(rest).map(|length| at + length),
        _ => None,
    }
}

/// True if the byte at `at` is inside a word, such as the `r` of `for`. The prefixes of `br"..."`
/// and `cr"..."` do not count as words.
fn within_word(bytes: &[u8], at: usize) -> bool {
    match bytes[..at] {
        [.., before, b'b' | b'c'] => is_word(before),
        [b'b' | b'c'] => false,
        [.., before] => is_word(before),
        [] => false,
    }
}

/// The length of a block comment, which may contain others. Without an end, it extends to the end
/// of the text.
fn block_comment(rest: &[u8]) -> usize {
    let mut depth = 0;
    let mut at = 0;
    while at < rest.len() {
        match &rest[at..] {
            [b'/', b'*', ..] => {
                depth += 1;
                at += 2;
            }
            [b'*', b'/', ..] => {
                depth -= 1;
                at += 2;
            }
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    rest.len()
}

/// The length of a literal after its opening quote, including the closing one.
fn quoted(rest: &[u8], quote: u8) -> usize {
    let mut at = 0;
    while at < rest.len() {
        match rest[at] {
            // Skips the next byte as well, which may be an escaped quote.
            b'\\' => at += 2,
            byte if byte == quote => return at + 1,
            _ => at += 1,
        }
    }
    rest.len()
}

/// The length of a character literal, or `None` for a lifetime such as `'a`.
fn character(rest: &[u8]) -> Option<usize> {
    if rest.get(1) == Some(&b'\\') {
        return Some(1 + quoted(&rest[1..], b'\''));
    }
    // A literal has one character, of up to four bytes. More characters mean a lifetime.
    let text = str::from_utf8(&rest[1..]).ok()?;
    let length = 1 + text.chars().next()?.len_utf8();
    (rest.get(length) == Some(&b'\'')).then_some(length + 1)
}

/// The length of a raw string, or `None` for a raw identifier or another word with an `r`.
fn raw_string(rest: &[u8]) -> Option<usize> {
    let hashes = rest[1..].iter().take_while(|byte| **byte == b'#').count();
    let body = 1 + hashes + 1;
    if rest.get(body - 1) != Some(&b'"') {
        return None;
    }
    let close = [b"\"".as_slice(), &b"#".repeat(hashes)].concat();
    Some(find(&rest[body..], &close).map_or(rest.len(), |end| body + end + close.len()))
}

fn find(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    bytes.windows(needle.len()).position(|window| window == needle)
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Offsets of `needle` as a whole word. An end of `needle` that is a letter, a digit or an
/// underscore must not touch another one.
pub fn words<'a>(text: &'a str, needle: &'a str) -> impl Iterator<Item = usize> + 'a {
    let bytes = text.as_bytes();
    let starts = needle.as_bytes().first().is_some_and(|byte| is_word(*byte));
    let ends = needle.as_bytes().last().is_some_and(|byte| is_word(*byte));
    text.match_indices(needle).map(|(at, _)| at).filter(move |at| {
        let before = at.checked_sub(1).map(|before| bytes[before]);
        let after = bytes.get(at + needle.len()).copied();
        !(starts && before.is_some_and(is_word) || ends && after.is_some_and(is_word))
    })
}

#[cfg(test)]
mod tests;
