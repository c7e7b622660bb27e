//! Commands that search keys: SCAN, KEYS and RANDOMKEY.

use tombolo_core::glob::Matcher;
use tombolo_data::Transaction;

use super::keys::type_name;
use crate::{
    commands::paging::{DEFAULT_COUNT, begin_page, parse_cursor, parse_page_size},
    protocol::{Args, Failure, Reply},
    spec::Done,
};

/// Number of keys after which the work limit of a pattern begins anew.
const STEP: usize = 256;

#[derive(Debug, PartialEq, Eq)]
struct Options<'a> {
    cursor: u64,
    pattern: Option<&'a [u8]>,
    count: usize,
    /// Type of the keys to return.
    wanted: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Options<'a>, Failure> {
        let cursor = parse_cursor(args.at(1))?;
        let mut options = Options { cursor, pattern: None, count: DEFAULT_COUNT, wanted: None };
        let mut words = args.from(2);
        while let Some(word) = words.next() {
            let value = words.next().ok_or(Failure::Syntax)?;
            match word.to_ascii_lowercase().as_slice() {
                // Every key matches `*`, so that pattern needs no matcher.
                b"match" => options.pattern = Some(value).filter(|pattern| *pattern != b"*"),
                b"count" => options.count = parse_page_size(value)?,
                b"type" => options.wanted = Some(value),
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}

pub(super) fn scan(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let Options { cursor, pattern, count, wanted } = Options::parse(args)?;
    let mut matcher = pattern.map(Matcher::new);
    let mut keys = Vec::new();
    let next = at.scan(cursor, count, |key| {
        if matcher.as_mut().is_none_or(|matcher| matcher.matches(key)) {
            keys.push(key.to_vec());
        }
    });
    if matcher.is_some_and(|matcher| matcher.gave_up()) {
        return Err(Failure::Pattern);
    }
    if let Some(wanted) = wanted {
        keys.retain(|key| wanted.eq_ignore_ascii_case(at.value(key, type_name).as_bytes()));
    }
    begin_page(next, keys.len(), reply);
    keys.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

pub(super) fn keys(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let start = reply.len();
    let mut matcher = Matcher::new(args.at(1));
    let mut seen = 0_usize;
    let mut count = 0;
    at.for_each_key(|key| {
        seen += 1;
        if matcher.gave_up() {
            return;
        }
        // The work is limited for each step, so that a table of any size can be searched.
        if seen.is_multiple_of(STEP) {
            matcher.go_on();
        }
        if matcher.matches(key) {
            reply.bulk(key);
            count += 1;
        }
    });
    if matcher.gave_up() {
        return Err(Failure::Pattern);
    }
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

pub(super) fn randomkey(at: &mut Transaction<'_>, _: Args<'_>, reply: &mut Reply) -> Done {
    reply.bulk_or_null(at.random_key().as_deref());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Options;
    use crate::commands::paging::MAX_COUNT;
    use crate::protocol::with_args;

    #[test]
    fn options_are_parsed() {
        with_args("scan 17 MATCH a* count 100 TYPE string", |args| {
            let expected =
                Options { cursor: 17, pattern: Some(b"a*"), count: 100, wanted: Some(b"string") };
            assert_eq!(Options::parse(args).unwrap(), expected);
        });
        with_args("scan 0 count 1000000 match * type hash", |args| {
            let wanted = Some(b"hash".as_slice());
            let expected = Options { cursor: 0, pattern: None, count: MAX_COUNT, wanted };
            assert_eq!(Options::parse(args).unwrap(), expected);
        });
    }

    #[test]
    fn refusals_match_redis() {
        let cases = [
            ("scan x", "ERR invalid cursor"),
            ("scan -1", "ERR invalid cursor"),
            ("scan 0 match", "ERR syntax error"),
            ("scan 0 count 0", "ERR syntax error"),
            ("scan 0 count x", "ERR value is not an integer or out of range"),
            ("scan 0 foo bar", "ERR syntax error"),
        ];
        for (line, text) in cases {
            let refusal = with_args(line, |args| Options::parse(args).unwrap_err().to_string());
            assert_eq!(refusal, text, "{line}");
        }
    }
}
