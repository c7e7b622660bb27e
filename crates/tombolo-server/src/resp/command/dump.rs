//! DUMP and RESTORE: values in the format of Redis's data files, to move them between servers.

use std::time::SystemTime;

use tombolo::raw::{AtomicOp, Edit, Expect, Expiry, Transaction, cluster_time};

use super::{
    super::{
        failure::Failure,
        number::parse_i64,
        parser::Args,
        rdb::{self, Content},
        reply::Reply,
        session::Session,
    },
    CommandResult, Flow,
    atomic::{self, Answer, AtomicOperation},
    records::Records,
    types::{self, content, generic::is_there},
};
use crate::time::{millis, moment};

pub(crate) fn dump(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    match session.table.get(args.at(1)) {
        Some(value) => reply.bulk(&rdb::encode(&Content::String(value.to_vec()))),
        None => reply.null(),
    }
    Ok(Flow::Next)
}

/// DUMP of a key of any type.
pub(crate) fn dump_inside(
    transaction: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    match content::read(transaction, args.at(1))? {
        Some((content, _)) => reply.bulk(&rdb::encode(&content)),
        None => reply.null(),
    }
    Ok(Flow::Next)
}

pub(crate) fn restore(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if !rdb::is_string(args.at(3)) {
        return types::execute(session, args, reply);
    }
    let options = Options::parse(args)?;
    let key = args.at(1);
    // Redis also checks the key before the payload. If another client creates the key in the
    // meantime, the leader refuses the write.
    if !options.replace && session.table.read(key, |found| found.is_some()) {
        return Err(Failure::other(atomic::TAKEN));
    }
    let expires = options.expiry(args.at(2), cluster_time())?;
    let Content::String(value) = decode(args.at(3))? else { return Err(Failure::WrongType) };
    if options.replace {
        session.put(key, &value, expires)?;
        reply.ok();
        return Ok(Flow::Next);
    }
    let expiry = expires.map_or(Expiry::Default, Expiry::At);
    let edit = Edit::Put { value: value.into(), expiry };
    let op = AtomicOp { key: key.to_vec(), expect: Expect::Absent, edit, tell_previous: false };
    atomic::run(session, AtomicOperation { op, answer: Answer::Free }, reply)
}

/// RESTORE of a value of any type.
pub(crate) fn restore_inside(
    transaction: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let options = Options::parse(args)?;
    let key = args.at(1);
    // Check the key before decoding the payload, which may take long.
    if !options.replace && is_there(transaction, key)? {
        return Err(Failure::other(atomic::TAKEN));
    }
    let expires = options.expiry(args.at(2), transaction.now())?;
    content::write(transaction, key, &decode(args.at(3))?, expires)?;
    reply.ok();
    Ok(Flow::Next)
}

fn decode(dump: &[u8]) -> Result<Content, Failure> {
    rdb::decode(dump).map_err(|error| Failure::Other(error.to_string()))
}

#[derive(Default)]
struct Options {
    replace: bool,
    /// True if the TTL argument is an absolute time (ABSTTL) and not a duration.
    is_moment: bool,
}

impl Options {
    /// The time at which the value expires, if it does.
    fn expiry(&self, ttl: &[u8], now: SystemTime) -> Result<Option<SystemTime>, Failure> {
        let ttl = parse_i64(ttl).ok_or(Failure::NotInteger)?;
        let ttl = u64::try_from(ttl)
            .map_err(|_| Failure::other("ERR Invalid TTL value, must be >= 0"))?;
        let expires = if self.is_moment { ttl } else { millis(now).saturating_add(ttl) };
        Ok((ttl > 0).then(|| moment(expires)))
    }

    fn parse(args: Args<'_>) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut words = args.from(4);
        while let Some(word) = words.next() {
            let mut number = |name: &str, range: std::ops::RangeInclusive<i64>, limits: &str| {
                let number = words.next().ok_or(Failure::Syntax)?;
                let number = parse_i64(number).ok_or(Failure::NotInteger)?;
                let refusal = format!("ERR Invalid {name} value, must be {limits}");
                range.contains(&number).then_some(()).ok_or(Failure::Other(refusal))
            };
            match word.to_ascii_lowercase().as_slice() {
                b"replace" => options.replace = true,
                b"absttl" => options.is_moment = true,
                // IDLETIME and FREQ are validated but ignored: a restored key always counts as just
                // used.
                b"idletime" => number("IDLETIME", 0..=i64::MAX, ">= 0")?,
                b"freq" => number("FREQ", 0..=255, ">= 0 and <= 255")?,
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}
