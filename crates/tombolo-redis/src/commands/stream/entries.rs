//! XADD, XTRIM, XDEL, XSETID, XLEN and XRANGE.

use tombolo_data::{
    Keep, Message, NewId, References, StreamId, StreamMut, Transaction, TransactionError,
};

use super::ids::{
    count_limit, existing_stream, is_keyword, parse_id, parse_range, write_all, write_entry,
    write_id,
};
use super::producers::IdempotencyOption;
use super::references::parse_references;
use crate::{
    commands::arguments::parse_integer,
    protocol::{Args, Command, Failure, Reply},
    spec::{CommandResult, REMOVAL_CHUNK_LEN, RemovalSplit},
};

/// Default of LIMIT, as in Redis.
const DEFAULT_TRIM_LIMIT: i64 = 10_000;

/// The options of XADD and XTRIM.
#[derive(Default)]
struct AddOrTrimOptions<'a> {
    references: Option<References>,
    idempotency: Option<IdempotencyOption<'a>>,
    keep: Option<Keep>,
    is_approximate: bool,
    limit: Option<i64>,
    needs_stream: bool,
    /// Position of the first word that is no option.
    rest: usize,
}

impl<'a> AddOrTrimOptions<'a> {
    fn parse(args: Args<'a>) -> Result<AddOrTrimOptions<'a>, Failure> {
        let mut options = AddOrTrimOptions { rest: 2, ..AddOrTrimOptions::default() };
        while let Some(arg) = args.get(options.rest).filter(|arg| *arg != b"*") {
            match args.get(options.rest + 1) {
                Some(_) if is_keyword(arg, "maxlen") || is_keyword(arg, "minid") => {
                    options.parse_keep(args)?
                }
                Some(limit) if is_keyword(arg, "limit") => {
                    let limit = parse_integer(limit)?;
                    if limit < 0 {
                        return Err(Failure::other("ERR The LIMIT argument must be >= 0."));
                    }
                    options.limit = Some(limit);
                    options.rest += 2;
                }
                _ if is_keyword(arg, "nomkstream") && is_keyword(args.at(0), "xadd") => {
                    options.needs_stream = true;
                    options.rest += 1;
                }
                _ if options.references.is_none() && parse_references(arg).is_some() => {
                    options.references = parse_references(arg);
                    options.rest += 1;
                }
                _ => {
                    let idempotency = is_keyword(args.at(0), "xadd")
                        .then(|| IdempotencyOption::parse(args, options.rest));
                    let Some((idempotency, arg_count)) = idempotency.transpose()?.flatten() else {
                        break;
                    };
                    if options.idempotency.replace(idempotency).is_some() {
                        return Err(syntax_error("IDMP/IDMPAUTO specified multiple times"));
                    }
                    options.rest += arg_count;
                }
            }
        }
        Ok(options)
    }

    /// Parses MAXLEN or MINID with its arguments.
    fn parse_keep(&mut self, args: Args<'_>) -> CommandResult {
        if self.keep.is_some() {
            return Err(syntax_error(
                "MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        let is_length = is_keyword(args.at(self.rest), "maxlen");
        let sign = args.get(self.rest + 1).filter(|_| self.rest + 2 < args.len());
        self.is_approximate = matches!(sign, Some(b"~"));
        self.rest += 2 + usize::from(matches!(sign, Some(b"~" | b"=")));
        let threshold = args.at(self.rest - 1);
        self.keep = Some(if is_length {
            let length = usize::try_from(parse_integer(threshold)?);
            Keep::Last(length.map_err(|_| Failure::other("ERR The MAXLEN argument must be >= 0."))?)
        } else {
            Keep::From(parse_id(threshold)?)
        });
        Ok(())
    }

    fn check(&self, needs_trim: bool) -> CommandResult {
        match (self.keep, self.limit) {
            (None, Some(1..)) => {
                Err(syntax_error("LIMIT cannot be used without specifying a trimming strategy"))
            }
            (None, _) if needs_trim => {
                Err(syntax_error("XTRIM must be called with a trimming strategy"))
            }
            (_, Some(_)) if !self.is_approximate => {
                Err(syntax_error("LIMIT cannot be used without the special ~ option"))
            }
            _ => Ok(()),
        }
    }

    fn approximate_limit(&self) -> Option<usize> {
        self.is_approximate.then(|| count_limit(self.limit.unwrap_or(DEFAULT_TRIM_LIMIT)))
    }

    fn trim(&self, stream: &mut StreamMut<'_, '_>) -> Result<usize, Failure> {
        let Some(keep) = self.keep else { return Ok(0) };
        Ok(stream.trim_heeding(
            keep,
            self.approximate_limit(),
            self.references.unwrap_or_default(),
        )?)
    }
}

fn syntax_error(reason: &str) -> Failure {
    Failure::Other(format!("ERR syntax error, {reason}"))
}

fn parse_new_id(text: &[u8]) -> Result<NewId, Failure> {
    match text {
        b"*" => Ok(NewId::Generated),
        [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => Ok(NewId::At(parse_id(ms)?.ms)),
        _ => parse_id(text).map(NewId::Exact),
    }
}

pub(super) fn xadd(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let options = AddOrTrimOptions::parse(args)?;
    let id = args.get(options.rest).map(parse_new_id).transpose()?;
    if options.idempotency.is_some() && id.is_some_and(|id| id != NewId::Generated) {
        return Err(syntax_error("IDMP/IDMPAUTO can be used only with auto-generated IDs"));
    }
    options.check(false)?;
    let fields = args.from(options.rest + 1);
    let is_paired = fields.len() > 0 && fields.len().is_multiple_of(2);
    let id = id.filter(|_| is_paired).ok_or(Failure::Arity("xadd"))?;
    if id == NewId::Exact(StreamId::MIN) {
        return Err(Failure::other("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let mut stream = txn.stream_mut(args.at(1))?;
    if options.needs_stream && !stream.exists() {
        reply.null();
        return Ok(());
    }
    let add = |stream: &mut StreamMut<'_, '_>| match stream.add(id, fields.clone()) {
        Err(TransactionError::IdTooLow) => {
            Err(Failure::other(if stream.stream()?.last_id() == StreamId::MAX {
                "ERR The stream has exhausted the last possible ID, unable to add more items"
            } else {
                "ERR The ID specified in XADD is equal or smaller than the target stream top item"
            }))
        }
        added => Ok(added?),
    };
    let (id, is_new) = match options.idempotency {
        None => (add(&mut stream)?, true),
        Some(idempotency) => {
            let name = &idempotency.name(fields.clone());
            stream.add_once(Message { producer: idempotency.producer, name }, add)?
        }
    };
    write_id(reply, id);
    if is_new {
        let trimmed = options.trim(&mut stream)?;
        txn.announce(b't', "xadd", args.at(1));
        if trimmed > 0 {
            txn.announce(b't', "xtrim", args.at(1));
        }
    }
    Ok(())
}

pub(super) fn xtrim(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let options = AddOrTrimOptions::parse(args)?;
    if options.rest < args.len() {
        return Err(Failure::Syntax);
    }
    options.check(true)?;
    let trimmed = options.trim(&mut txn.stream_mut(args.at(1))?)?;
    if trimmed > 0 {
        txn.announce(b't', "xtrim", args.at(1));
    }
    reply.count(trimmed);
    Ok(())
}

/// Divides XTRIM. It leaves at least another portion, within which a rough trim finds its end.
pub(super) fn split_xtrim(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
) -> Result<RemovalSplit, Failure> {
    let options = AddOrTrimOptions::parse(args)?;
    let stream = txn.stream_mut(args.at(1))?.stream()?;
    let is_large = options.keep.is_some_and(|keep| match keep {
        Keep::Last(count) => stream.len().saturating_sub(count) > 2 * REMOVAL_CHUNK_LEN,
        Keep::From(id) => stream.range(StreamId::MIN..=id).nth(2 * REMOVAL_CHUNK_LEN).is_some(),
    });
    let limit = options.approximate_limit().map(|limit| limit.min(stream.len()));
    let heeds = options.references.is_some_and(|it| it != References::Keep);
    if !is_large || heeds || limit.is_some_and(|limit| limit <= 2 * REMOVAL_CHUNK_LEN) {
        return Ok(None);
    }
    let left = (stream.len() - REMOVAL_CHUNK_LEN).to_string();
    let first = [b"xtrim", args.at(1), b"maxlen", left.as_bytes()].into_iter().collect();
    // The last LIMIT counts, so only that one needs to be replaced.
    let arg_count = args.len() - if is_keyword(args.at(args.len() - 2), "limit") { 2 } else { 0 };
    let mut rest: Command = args.from(0).take(arg_count).collect();
    if let Some(limit) = limit {
        rest.push(b"limit");
        rest.push((limit - REMOVAL_CHUNK_LEN).to_string().as_bytes());
    }
    Ok(Some([first, rest]))
}

pub(super) fn xdel(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let mut stream = txn.stream_mut(args.at(1))?;
    let mut removed = 0;
    // As in Redis, the ids are not checked if the key is missing.
    if stream.exists() {
        for id in args.from(2) {
            removed += usize::from(stream.remove(parse_id(id)?)?);
        }
    }
    if removed > 0 {
        txn.announce(b't', "xdel", args.at(1));
    }
    reply.count(removed);
    Ok(())
}

pub(super) fn xsetid(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let refuse = |what: &str, than: &str| {
        Err(Failure::Other(format!("ERR The {what} specified in XSETID is smaller than {than}")))
    };
    let last = parse_id(args.at(2))?;
    let mut added = None;
    let mut deleted = StreamId::MIN;
    let mut remaining = args.from(3);
    while let Some(arg) = remaining.next() {
        match remaining.next() {
            Some(count) if is_keyword(arg, "entriesadded") => {
                let count = u64::try_from(parse_integer(count)?);
                added = Some(count.or(Err(Failure::other("ERR entries_added must be positive")))?);
            }
            Some(id) if is_keyword(arg, "maxdeletedid") => deleted = parse_id(id)?,
            _ => return Err(Failure::Syntax),
        }
        if last < deleted {
            return refuse("ID", "the provided max_deleted_entry_id");
        }
    }
    let stream = existing_stream(txn, args.at(1))?;
    if last < stream.max_deleted_id() {
        return refuse("ID", "current max_deleted_entry_id");
    }
    if stream.last().is_some_and(|entry| last < entry.id) {
        return refuse("ID", "the target stream top item");
    }
    if added.is_some_and(|added| added < stream.len() as u64) {
        return refuse("entries_added", "the target stream length");
    }
    drop(stream);
    let deleted = Some(deleted).filter(|id| *id > StreamId::MIN);
    txn.stream_mut(args.at(1))?.set_last_id(last, added, deleted)?;
    txn.announce(b't', "xsetid", args.at(1));
    reply.ok();
    Ok(())
}

pub(super) fn xlen(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.count(txn.stream(args.at(1))?.len());
    Ok(())
}

/// XRANGE and XREVRANGE.
pub(super) fn xrange(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    is_reversed: bool,
) -> CommandResult {
    let [start, end] = if is_reversed { [3, 2] } else { [2, 3] };
    let ids = parse_range(args.at(start), args.at(end))?;
    let mut count = usize::MAX;
    let mut remaining = args.from(4);
    while let Some(arg) = remaining.next() {
        let number =
            remaining.next().filter(|_| is_keyword(arg, "count")).ok_or(Failure::Syntax)?;
        count = usize::try_from(parse_integer(number)?).unwrap_or(0);
    }
    let stream = txn.stream(args.at(1))?;
    if count == 0 && stream.exists() {
        reply.null_array();
    } else if is_reversed {
        write_all(reply, stream.range_back(ids).take(count), write_entry);
    } else {
        write_all(reply, stream.range(ids).take(count), write_entry);
    }
    Ok(())
}
