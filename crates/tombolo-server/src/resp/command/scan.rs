//! Commands that search keys: SCAN and KEYS.

use tombolo::Kind;
use tombolo::raw::{Transaction, glob::Matcher};

use super::{
    super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply, session::Session},
    CommandResult, Flow, Slow, bags, keyspace,
};

/// Default of SCAN's COUNT, as in Redis.
const DEFAULT_COUNT: usize = 10;
/// Limit of SCAN's COUNT. Longer steps would delay other connections, and COUNT is only a hint.
const MAX_COUNT: usize = 4096;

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

/// Parses the option COUNT.
pub(super) fn parse_page_size(text: &[u8]) -> Result<usize, Failure> {
    let count = parse_i64(text).ok_or(Failure::NotInteger)?;
    let count = usize::try_from(count).ok().filter(|count| *count > 0);
    Ok(count.ok_or(Failure::Syntax)?.min(MAX_COUNT))
}

pub(super) fn parse_cursor(text: &[u8]) -> Result<u64, Failure> {
    // Rust's parser would accept a leading `+`, which no cursor of this server has.
    let digits = std::str::from_utf8(text).ok().filter(|text| !text.starts_with('+'));
    let cursor = digits.and_then(|text| text.parse().ok());
    cursor.ok_or_else(|| Failure::other("ERR invalid cursor"))
}

pub(crate) fn scan(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let options = Options::parse(args)?;
    let of_type =
        |own: &str| options.wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(own.as_bytes()));
    if session.kind == Kind::Bag {
        if !of_type("set") {
            begin_page(0, 0, reply);
            return Ok(Flow::Next);
        }
        // Return all keys at once, because there is no cursor over the keys of a bag.
        let pattern = options.pattern.unwrap_or(b"*").to_vec();
        return Ok(Flow::Slow(Slow::Keys { pattern, as_scan: true }));
    }
    let start = reply.len();
    let mut count = 0;
    let mut matcher = options.pattern.map(Matcher::new);
    let next = keyspace::scan(&session.table, options.cursor, options.count, |found| {
        let fits = of_type(found.kind);
        if fits && matcher.as_mut().is_none_or(|matcher| matcher.matches(found.key)) {
            reply.bulk(found.key);
            count += 1;
        }
    });
    if matcher.is_some_and(|matcher| matcher.gave_up()) {
        return Err(Failure::Pattern);
    }
    reply.put_before(start, |reply| begin_page(next, count, reply));
    Ok(Flow::Next)
}

/// SCAN in a transaction.
pub(crate) fn scan_inside(
    transaction: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let options = Options::parse(args)?;
    let mut found = Found::new(options.pattern.unwrap_or(b"*"), reply);
    let next = keyspace::scan(&mut *transaction, options.cursor, options.count, |it| {
        if options.wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(it.kind.as_bytes())) {
            found.see(it.key);
        }
    });
    found.end(|reply, count| begin_page(next, count, reply))
}

/// KEYS in a transaction.
pub(crate) fn keys_inside(
    transaction: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut found = Found::new(args.at(1), reply);
    each_key(transaction, |key| found.see(key))?;
    found.end(|reply, count| reply.array(count))
}

/// FLUSHDB in a transaction.
pub(crate) fn flushdb_inside(
    transaction: &mut Transaction,
    _: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // Collected first, because the scan borrows the transaction.
    let mut keys = Vec::new();
    each_key(transaction, |key| keys.push(key.to_vec()))?;
    keys.iter().try_for_each(|key| transaction.delete(key).map(drop))?;
    reply.ok();
    Ok(Flow::Next)
}

/// Calls `see` with every key that a transaction shows.
pub(super) fn each_key(
    transaction: &mut Transaction,
    mut see: impl FnMut(&[u8]),
) -> Result<(), Failure> {
    let mut cursor = 0;
    loop {
        cursor = keyspace::scan(&mut *transaction, cursor, bags::STEP, |found| see(found.key));
        if cursor == 0 {
            return Ok(());
        }
        // Nothing can interrupt a transaction, so the scan must check the time limit itself.
        if transaction.time_left().is_zero() {
            return Err(Failure::other("ERR the table has too many keys for a transaction"));
        }
    }
}

/// Collector that writes the keys which match a pattern into a reply.
struct Found<'p, 'r> {
    matcher: Matcher<'p>,
    reply: &'r mut Reply,
    start: usize,
    seen: usize,
    count: usize,
}

impl<'p, 'r> Found<'p, 'r> {
    fn new(pattern: &'p [u8], reply: &'r mut Reply) -> Found<'p, 'r> {
        let start = reply.len();
        Found { matcher: Matcher::new(pattern), reply, start, seen: 0, count: 0 }
    }

    fn see(&mut self, key: &[u8]) {
        self.seen += 1;
        // Reset the matcher's work limit at each step, so that a table of any size can be searched.
        if self.seen.is_multiple_of(bags::STEP) {
            self.matcher.go_on();
        }
        if self.matcher.matches(key) {
            self.reply.bulk(key);
            self.count += 1;
        }
    }

    /// Inserts the head of the reply, now that the number of keys is known.
    fn end(self, head: impl FnOnce(&mut Reply, usize)) -> CommandResult {
        if self.matcher.gave_up() {
            return Err(Failure::Pattern);
        }
        self.reply.put_before(self.start, |reply| head(reply, self.count));
        Ok(Flow::Next)
    }
}

/// Begins a reply of SCAN: the next cursor, and `count` keys that have to follow.
pub(super) fn begin_page(next: u64, count: usize, reply: &mut Reply) {
    reply.array(2);
    reply.text(&next.to_string());
    reply.array(count);
}

pub(crate) fn keys(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    Ok(Flow::Slow(Slow::Keys { pattern: args.at(1).to_vec(), as_scan: false }))
}

pub(crate) async fn keys_in_steps(
    session: &mut Session,
    pattern: &[u8],
    as_scan: bool,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let start = reply.len();
    let mut count = 0;
    let mut cursor = 0;
    let mut seen = 0;
    let mut matcher = Matcher::new(pattern);
    let mut see = |key: &[u8]| {
        seen += 1;
        if seen % bags::STEP == 0 {
            matcher.go_on();
        }
        if matcher.matches(key) {
            reply.bulk(key);
            count += 1;
        }
        !reply.has_overflowed() && !matcher.gave_up()
    };
    if session.kind == Kind::Bag {
        bags::each_key(session, &mut see).await;
    } else {
        let mut goes_on = true;
        while goes_on {
            let table = &session.table;
            cursor = keyspace::scan(table, cursor, bags::STEP, |found| goes_on &= see(found.key));
            goes_on &= cursor > 0;
            // Other clients may write between two steps, so the result is no snapshot.
            tokio::task::yield_now().await;
        }
    }
    if matcher.gave_up() {
        return Err(Failure::Pattern);
    }
    reply.put_before(start, |reply| match as_scan {
        true => begin_page(0, count, reply),
        false => reply.array(count),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{MAX_COUNT, Options};
    use crate::resp::command::tests::with_args;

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
