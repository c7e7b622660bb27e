//! The commands on streams.
//!
//! The leader executes every write to a stream, even in an `eventual` table. A reader continues
//! after the last id that it has seen, so ids must ascend on every node. If node A added `5-0`
//! while node B added `4-0`, a reader on A that had already seen `5-0` would miss `4-0`.
//!
//! This file has the entries of all stream commands for the command table, the commands that add,
//! remove and inspect stream entries, and the shared helpers for ids and errors. [`consumers`] has
//! `XREAD` and the commands of consumer groups.

mod consumers;

use std::borrow::Cow;
use std::ops::RangeInclusive;

use itoa::Buffer;
use tombolo_data::{
    DedupLimits, Keep, Message, NewId, References, Stream, StreamEntry, StreamId, StreamMut,
    Transaction, TransactionError,
};
use xxhash_rust::xxh3::Xxh3Default;

use super::arguments::parse_integer;
use super::blocking::blocking;
use super::expiry::millis;
use crate::protocol::{Args, Command, Failure, ReplyBuffer, is_keyword, parse_i64, quoted};
use crate::spec::Run::Data;
use crate::spec::{
    Access, CommandResult, FAST, Group, Keys, LEADER, NONE, ONE, READ, REMOVAL_CHUNK_LEN,
    RemovalSplit, Spec, WRITE, command,
};

/// The key is at position 2, after the subcommand.
const SECOND: Keys = Keys(2, 2, 1);

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("xadd", -5, WRITE | FAST | LEADER, ONE,
        "key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [IDMPAUTO producer|IDMP producer message] \
         [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value [field value ...]",
        "Appends an entry.", Data(xadd)),
    command("xtrim", -4, WRITE | LEADER, ONE,
        "key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]",
        "Trims a stream by removing its oldest entries.", Data(xtrim))
        .removes_in_chunks(split_xtrim),
    command("xdel", -3, WRITE | FAST | LEADER, ONE, "key id [id ...]",
        "Removes entries.", Data(xdel))
        .removes(),
    command("xdelex", -5, WRITE | FAST | LEADER, ONE,
        "key [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
        "Removes entries, with a choice of how to treat their references in consumer groups.",
        Data(xdelex))
        .removes(),
    command("xackdel", -6, WRITE | FAST | LEADER, ONE,
        "key group [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
        "Acknowledges pending entries, and removes them.", Data(xackdel))
        .removes(),
    command("xnack", -7, WRITE | FAST | LEADER, ONE,
        "key group SILENT|FAIL|FATAL IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
        "Releases pending entries, so that any consumer may claim them.", Data(consumers::xnack)),
    command("xcfgset", -2, WRITE | FAST | LEADER, ONE,
        "key [IDMP-DURATION seconds] [IDMP-MAXSIZE messages]",
        "Sets how long the messages of idempotent producers are remembered.", Data(xcfgset)),
    command("xidmprecord", 5, WRITE | FAST | LEADER, ONE, "key producer message id",
        "Remembers an entry as the message of an idempotent producer.", Data(xidmprecord)),
    command("xsetid", -3, WRITE | FAST | LEADER, ONE,
        "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
        "Sets the id that new entries must exceed.", Data(xsetid)),
    command("xlen", 2, READ | FAST, ONE, "key",
        "Returns the number of entries.", Data(xlen))
        .reveals_no_content(),
    command("xrange", -4, READ, ONE, "key start end [COUNT count]",
        "Returns the entries between two ids.",
        Data(|txn, args, reply| xrange(txn, args, reply, false))),
    command("xrevrange", -4, READ, ONE, "key end start [COUNT count]",
        "Returns the entries between two ids, the last one first.",
        Data(|txn, args, reply| xrange(txn, args, reply, true))),
    command("xread", -4, READ, NONE,
        "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
        "Returns the entries after an id from each stream, optionally blocking until there is one.",
        blocking(consumers::xread, consumers::parse_read_wait, ReplyBuffer::null_array))
        .keys_found_by(consumers::read_key_positions),
    command("xreadgroup", -7, WRITE | LEADER, NONE,
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] \
         STREAMS key [key ...] id [id ...]",
        "Delivers new or pending entries to a consumer, optionally blocking until there is one.",
        blocking(consumers::xreadgroup, consumers::parse_read_wait, ReplyBuffer::null_array))
        .keys_found_by(consumers::read_key_positions)
        .takes_from(consumers::read_group_name)
        .needs(Access::READ, Access::READ),
    command("xack", -4, WRITE | FAST | LEADER, ONE, "key group id [id ...]",
        "Acknowledges pending entries.", Data(consumers::xack))
        .removes(),
    command("xpending", -3, READ, ONE,
        "key group [[IDLE min-idle-time] start end count [consumer]]",
        "Returns the entries that were delivered and not acknowledged.", Data(consumers::xpending)),
    command("xclaim", -6, WRITE | FAST | LEADER, ONE,
        "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-milliseconds] \
         [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
        "Transfers pending entries to another consumer.", Data(consumers::xclaim))
        .reveals_content(),
    command("xautoclaim", -6, WRITE | FAST | LEADER, ONE,
        "key group consumer min-idle-time start [COUNT count] [JUSTID]",
        "Finds idle pending entries, and gives them to a consumer.", Data(consumers::xautoclaim))
        .reveals_content(),
    Spec::container("xgroup", Group::Stream, "Manages consumer groups."),
    command("xgroup|create", -5, WRITE | LEADER, SECOND,
        "key group id|$ [MKSTREAM] [ENTRIESREAD entries-read]",
        "Creates a group that delivers the entries after an id.", Data(consumers::xgroup_create)),
    command("xgroup|setid", -5, WRITE | LEADER, SECOND, "key group id|$ [ENTRIESREAD entries-read]",
        "Makes a group deliver the entries after an id.", Data(consumers::xgroup_setid)),
    command("xgroup|destroy", 4, WRITE | LEADER, SECOND, "key group",
        "Removes a group with its consumers and pending entries.", Data(consumers::xgroup_destroy))
        .removes(),
    command("xgroup|createconsumer", 5, WRITE | LEADER, SECOND, "key group consumer",
        "Adds a consumer.", Data(consumers::xgroup_createconsumer)),
    command("xgroup|delconsumer", 5, WRITE | LEADER, SECOND, "key group consumer",
        "Removes a consumer with its pending entries.", Data(consumers::xgroup_delconsumer))
        .removes(),
    Spec::help("xgroup|help", Group::Stream),
    Spec::container("xinfo", Group::Stream, "Inspects streams and their consumer groups."),
    command("xinfo|stream", -3, READ, SECOND, "key [FULL [COUNT count]]",
        "Returns the ids and counts of a stream. FULL adds entries, groups and consumers.",
        Data(xinfo_stream)),
    command("xinfo|groups", 3, READ, SECOND, "key",
        "Returns the groups of a stream.", Data(xinfo_groups)),
    command("xinfo|consumers", 4, READ, SECOND, "key group",
        "Returns the consumers of a group.", Data(xinfo_consumers)),
    Spec::help("xinfo|help", Group::Stream),
];

// ---- XADD, XTRIM, XDEL, XSETID, XLEN and XRANGE -------------------------------------------------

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
    /// Position of the first argument after the options.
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
        Ok(stream.trim_with_references(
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

fn xadd(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

fn xtrim(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

/// Splits a large `XTRIM` into two commands: the first removes one chunk, and the second removes
/// the rest.
///
/// The first command is an exact trim, even if the client's is approximate (`~`). The trim is split
/// only if at least one more chunk is left for the second command. So an approximate trim still
/// stops where it would have stopped without the split. A trim with `DELREF` or `ACKED` is never
/// split.
fn split_xtrim(txn: &mut Transaction<'_>, args: Args<'_>) -> Result<RemovalSplit, Failure> {
    let options = AddOrTrimOptions::parse(args)?;
    let stream = txn.stream_mut(args.at(1))?.stream()?;
    let is_large = options.keep.is_some_and(|keep| match keep {
        Keep::Last(count) => stream.len().saturating_sub(count) > 2 * REMOVAL_CHUNK_LEN,
        Keep::From(id) => stream.range(StreamId::MIN..=id).nth(2 * REMOVAL_CHUNK_LEN).is_some(),
    });
    let limit = options.approximate_limit().map(|limit| limit.min(stream.len()));
    let depends_on_groups = options.references.is_some_and(|it| it != References::Keep);
    if !is_large || depends_on_groups || limit.is_some_and(|limit| limit <= 2 * REMOVAL_CHUNK_LEN) {
        return Ok(None);
    }
    let left = (stream.len() - REMOVAL_CHUNK_LEN).to_string();
    let first = [b"xtrim", args.at(1), b"maxlen", left.as_bytes()].into_iter().collect();
    // If `LIMIT` is repeated, the last one counts. So it is enough to append the new limit, after
    // dropping a `LIMIT` at the end.
    let arg_count = args.len() - if is_keyword(args.at(args.len() - 2), "limit") { 2 } else { 0 };
    let mut rest: Command = args.from(0).take(arg_count).collect();
    if let Some(limit) = limit {
        rest.push(b"limit");
        rest.push((limit - REMOVAL_CHUNK_LEN).to_string().as_bytes());
    }
    Ok(Some([first, rest]))
}

fn xdel(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

fn xsetid(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

fn xlen(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.stream(args.at(1))?.len());
    Ok(())
}

/// XRANGE and XREVRANGE.
fn xrange(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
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

// ---- XDELEX and XACKDEL, and their options KEEPREF, DELREF and ACKED ----------------------------

/// The replies of `XDELEX` and `XACKDEL` for one id: the entry is unknown, it was removed, or it
/// stays because a consumer group still needs it.
const ID_UNKNOWN: i64 = -1;
const ID_REMOVED: i64 = 1;
const ID_STILL_REFERENCED: i64 = 2;

fn parse_references(arg: &[u8]) -> Option<References> {
    let all = [
        ("keepref", References::Keep),
        ("delref", References::Delete),
        ("acked", References::Respect),
    ];
    all.into_iter().find(|(name, _)| is_keyword(arg, name)).map(|(_, references)| references)
}

/// Parses the options from position `first` on. Also returns the ids, which are not parsed yet.
fn parse_delete_options(args: Args<'_>, first: usize) -> Result<(References, Vec<&[u8]>), Failure> {
    let mut references = None;
    let mut ids = None;
    let mut remaining = args.from(first);
    while let Some(arg) = remaining.next() {
        if references.is_none() && parse_references(arg).is_some() {
            references = parse_references(arg);
            continue;
        }
        let count = remaining.next().filter(|_| is_keyword(arg, "ids")).ok_or(Failure::Syntax)?;
        let count = parse_i64(count).filter(|count| *count > 0);
        let count =
            count.ok_or_else(|| Failure::other("ERR Number of IDs must be a positive integer"))?;
        if count as usize > remaining.len() {
            return Err(Failure::other(
                "ERR The `numids` parameter must match the number of arguments",
            ));
        }
        ids = Some(remaining.by_ref().take(count as usize).collect());
    }
    let ids = ids.ok_or_else(|| Failure::other("ERR IDS option is required"))?;
    Ok((references.unwrap_or_default(), ids))
}

fn parse_ids(id_args: &[&[u8]]) -> Result<Vec<StreamId>, Failure> {
    id_args.iter().map(|arg| parse_id(arg)).collect()
}

fn xdelex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut stream = txn.stream_mut(args.at(1))?;
    let (references, id_args) = parse_delete_options(args, 2)?;
    // As in Redis, the ids are not checked if the key is missing.
    let results = match stream.exists() {
        true => stream.remove_each(&parse_ids(&id_args)?, references)?,
        false => vec![Some(false); id_args.len()],
    };
    if results.contains(&Some(true)) {
        txn.announce(b't', "xdel", args.at(1));
    }
    let code = |was_there| if was_there { ID_REMOVED } else { ID_UNKNOWN };
    reply.each(
        results.into_iter().map(|it| it.map_or(ID_STILL_REFERENCED, code)),
        ReplyBuffer::integer,
    );
    Ok(())
}

fn xackdel(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut stream = txn.stream_mut(args.at(1))?;
    let (references, id_args) = parse_delete_options(args, 3)?;
    let mut were_pending = vec![false; id_args.len()];
    let mut acknowledged = Vec::new();
    match stream.group_mut(args.at(2)) {
        Ok(mut group) => {
            for (id, was_pending) in parse_ids(&id_args)?.into_iter().zip(&mut were_pending) {
                *was_pending = group.acknowledge(id)?;
                acknowledged.extend(was_pending.then_some(id));
            }
        }
        Err(TransactionError::NoGroup) => {}
        Err(error) => return Err(error.into()),
    }
    let results = stream.remove_each(&acknowledged, references)?;
    if results.contains(&Some(true)) {
        txn.announce(b't', "xdel", args.at(1));
    }
    let mut codes = results.into_iter().map(|it| it.map_or(ID_STILL_REFERENCED, |_| ID_REMOVED));
    let code =
        |was_pending: bool| was_pending.then(|| codes.next()).flatten().unwrap_or(ID_UNKNOWN);
    reply.each(were_pending.into_iter().map(code), ReplyBuffer::integer);
    Ok(())
}

// ---- Idempotent producers: IDMP and IDMPAUTO, XCFGSET and XIDMPRECORD ---------------------------
//
// A producer that retries `XADD s IDMP p1 m7 * f v` after a timeout must not add a second entry.
// The stream remembers the recent message names of each producer, and replies to a repeated message
// with the id of its first entry.

/// The option `IDMP producer name` or `IDMPAUTO producer` of `XADD`. With `IDMPAUTO`, the message's
/// name is a hash of its fields.
#[derive(Clone, Copy)]
struct IdempotencyOption<'a> {
    producer: &'a [u8],
    name: Option<&'a [u8]>,
}

impl<'a> IdempotencyOption<'a> {
    /// Parses `IDMP` or `IDMPAUTO` at position `index`. Returns the option and its number of
    /// arguments, or `None` if something else is there.
    fn parse(
        args: Args<'a>,
        index: usize,
    ) -> Result<Option<(IdempotencyOption<'a>, usize)>, Failure> {
        let (option, idempotency) = match (args.get(index + 1), args.get(index + 2)) {
            (Some(producer), _) if is_keyword(args.at(index), "idmpauto") => {
                ("IDMPAUTO", IdempotencyOption { producer, name: None })
            }
            (Some(producer), name @ Some(_)) if is_keyword(args.at(index), "idmp") => {
                ("IDMP", IdempotencyOption { producer, name })
            }
            _ => return Ok(None),
        };
        let empty = match idempotency {
            IdempotencyOption { producer: [], .. } => "producer",
            IdempotencyOption { name: Some([]), .. } => "idempotent",
            _ => return Ok(Some((idempotency, 2 + usize::from(idempotency.name.is_some())))),
        };
        Err(Failure::Other(format!("ERR syntax error, {option} requires a non-empty {empty} ID")))
    }

    /// Returns the name by which a repeated message is recognised: the name that the client has
    /// given with `IDMP`, or else a hash of `fields`. The order of the fields does not affect the
    /// hash.
    ///
    /// Dumps contain these names, so the hash must be the one that Redis computes on x86-64.
    fn name<'f>(self, mut fields: impl Iterator<Item = &'f [u8]>) -> Cow<'a, [u8]> {
        self.name.map(Cow::Borrowed).unwrap_or_else(|| {
            let mut sums = [0_u64; 2];
            let mut xors = [0_u64; 2];
            while let Some((name, value)) = fields.next().zip(fields.next()) {
                let mut hasher = Xxh3Default::new();
                let length = (name.len() as u64).to_le_bytes();
                [name, &length, value].into_iter().for_each(|part| hasher.update(part));
                let hash = hasher.digest128();
                for (half, bits) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
                    sums[half] = sums[half].wrapping_add(bits);
                    xors[half] ^= bits;
                }
            }
            let halves = [0, 1].map(|half| sums[half] ^ xors[1 - half].rotate_left(1));
            halves.map(u64::to_le_bytes).concat().into()
        })
    }
}

fn xcfgset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let before = existing_stream(txn, args.at(1))?.dedup_limits();
    let limits = [("IDMP-DURATION", 86_400, "seconds"), ("IDMP-MAXSIZE", 10_000, "entries")];
    let mut given = [None; 2];
    let mut remaining = args.from(2);
    while let Some(arg) = remaining.next() {
        let index = limits.iter().position(|(name, ..)| is_keyword(arg, name));
        let (index, value) = index.zip(remaining.next()).ok_or(Failure::Syntax)?;
        let (name, max, unit) = limits[index];
        if given[index].is_some() {
            return Err(Failure::Other(format!("ERR {name} specified multiple times")));
        }
        let value = parse_integer(value)?;
        if !(1..=max).contains(&value) {
            return Err(Failure::Other(format!("ERR {name} must be between 1 and {max} {unit}")));
        }
        given[index] = Some(value.cast_unsigned());
    }
    if given == [None; 2] {
        return Err(Failure::other("ERR At least one parameter must be specified"));
    }
    let seconds = given[0].unwrap_or(before.seconds);
    let messages = given[1].unwrap_or(before.messages);
    txn.stream_mut(args.at(1))?.set_dedup_limits(DedupLimits { seconds, messages })?;
    reply.ok();
    Ok(())
}

fn xidmprecord(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let [key, producer, name] = [1, 2, 3].map(|index| args.at(index));
    let stream = existing_stream(txn, key)?;
    let id = parse_id(args.at(4))?;
    for (arg, what) in [(producer, "producer"), (name, "idempotent")] {
        if arg.is_empty() {
            return Err(Failure::Other(format!("ERR {what} ID must be non-empty")));
        }
    }
    stream.get(id).ok_or_else(|| Failure::other("ERR No such message in stream"))?;
    drop(stream);
    txn.stream_mut(key)?.remember(Message { producer, name }, id)?;
    reply.ok();
    Ok(())
}

// ---- XINFO --------------------------------------------------------------------------------------

/// Default number of the entries that FULL lists, as in Redis.
const DEFAULT_XINFO_COUNT: usize = 10;

/// Number of entries in a node of Redis's radix tree. Tombolo has no such tree, but clients expect
/// its size in `XINFO STREAM`, so the reply has an estimate.
const RADIX_NODE_ENTRIES: usize = 100;

fn xinfo_stream(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let stream = existing_stream(txn, args.at(2))?;
    let listed = match args.len() {
        3 => None,
        4 if is_keyword(args.at(3), "full") => Some(DEFAULT_XINFO_COUNT),
        6 if is_keyword(args.at(3), "full") && is_keyword(args.at(4), "count") => {
            let count = parse_integer(args.at(5))?;
            Some(if count < 0 { DEFAULT_XINFO_COUNT } else { count_limit(count) })
        }
        _ => return Err(wrong_options(args)),
    };
    let first = stream.first();
    let nodes = stream.len().div_ceil(RADIX_NODE_ENTRIES);
    let dedup_limits = stream.dedup_limits();
    let [added, repeated] = stream.message_counts();
    // Clients from before Redis 8.6 reject a reply with fields that they do not know. So add the
    // fields about `IDMP` only if the stream has used that feature.
    let has_producers = added > 0 || dedup_limits != DedupLimits::default();
    reply.map(if listed.is_some() { 9 } else { 10 } + if has_producers { 6 } else { 0 });
    reply.field("length").count(stream.len());
    reply.field("radix-tree-keys").count(nodes);
    reply.field("radix-tree-nodes").count(nodes + 1);
    write_id(reply.field("last-generated-id"), stream.last_id());
    write_id(reply.field("max-deleted-entry-id"), stream.max_deleted_id());
    reply.field("entries-added").unsigned(stream.entries_added());
    write_id(reply.field("recorded-first-entry-id"), first.map_or(StreamId::MIN, |it| it.id));
    if has_producers {
        let [producers, messages] = stream.remembered(millis(txn.now()));
        reply.field("idmp-duration").unsigned(dedup_limits.seconds);
        reply.field("idmp-maxsize").unsigned(dedup_limits.messages);
        reply.field("pids-tracked").count(producers);
        reply.field("iids-tracked").count(messages);
        reply.field("iids-added").unsigned(added);
        reply.field("iids-duplicates").unsigned(repeated);
    }
    let Some(listed) = listed else {
        reply.field("groups").count(stream.groups().count());
        reply.field("first-entry").or_null(first, write_entry);
        reply.field("last-entry").or_null(stream.last(), write_entry);
        return Ok(());
    };
    let entries = stream.range(StreamId::MIN..=StreamId::MAX).take(listed);
    write_all(reply.field("entries"), entries, write_entry);
    write_all(reply.field("groups"), stream.groups(), |reply, it| write_full(reply, &it, listed));
    Ok(())
}

fn write_progress(reply: &mut ReplyBuffer, group: &tombolo_data::Group<'_>) {
    write_id(reply.field("last-delivered-id"), group.last_delivered());
    reply.field("entries-read").or_null(group.entries_read(), ReplyBuffer::unsigned);
    reply.field("lag").or_null(group.lag(), ReplyBuffer::integer);
}

/// Writes a group with its consumers, and the first `listed` pending entries of each.
fn write_full(reply: &mut ReplyBuffer, group: &tombolo_data::Group<'_>, listed: usize) {
    let all = || StreamId::MIN..=StreamId::MAX;
    let owned: usize = group.consumers().map(|it| group.pending_count_of(it.name)).sum();
    let released = group.pending_count().saturating_sub(owned);
    reply.map(7 + usize::from(released > 0));
    reply.field("name").bulk(group.name());
    write_progress(reply, group);
    reply.field("pel-count").count(group.pending_count());
    if released > 0 {
        reply.field("nacked-count").count(released);
    }
    write_all(reply.field("pending"), group.pending(all()).take(listed), |reply, pending| {
        reply.array(4);
        write_id(reply, pending.id);
        reply.bulk(pending.consumer);
        reply.unsigned(pending.delivered);
        reply.unsigned(pending.deliveries);
    });
    write_all(reply.field("consumers"), group.consumers(), |reply, consumer| {
        reply.map(5);
        reply.field("name").bulk(consumer.name);
        reply.field("seen-time").unsigned(consumer.seen);
        reply.field("active-time").integer(consumer.active.map_or(-1, u64::cast_signed));
        reply.field("pel-count").count(group.pending_count_of(consumer.name));
        let own = group.pending_of(consumer.name, all()).take(listed);
        write_all(reply.field("pending"), own, |reply, pending| {
            reply.array(3);
            write_id(reply, pending.id);
            reply.unsigned(pending.delivered);
            reply.unsigned(pending.deliveries);
        });
    });
}

fn xinfo_groups(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let stream = existing_stream(txn, args.at(2))?;
    write_all(reply, stream.groups(), |reply, group| {
        reply.map(6);
        reply.field("name").bulk(group.name());
        reply.field("consumers").count(group.consumers().count());
        reply.field("pending").count(group.pending_count());
        write_progress(reply, &group);
    });
    Ok(())
}

fn xinfo_consumers(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let stream = existing_stream(txn, args.at(2))?;
    let group = stream.group(args.at(3)).ok_or_else(|| no_group(args))?;
    let now = millis(txn.now());
    let since = |time: u64| now.saturating_sub(time).cast_signed();
    write_all(reply, group.consumers(), |reply, consumer| {
        reply.map(4);
        reply.field("name").bulk(consumer.name);
        reply.field("pending").count(group.pending_count_of(consumer.name));
        reply.field("idle").integer(since(consumer.seen));
        reply.field("inactive").integer(consumer.active.map_or(-1, since));
    });
    Ok(())
}

// ---- Ids, replies and errors that the stream commands share -------------------------------------

/// Maximum length of an id, as in Redis.
const MAX_ID_LEN: usize = 127;

/// Number of bytes of a name that an error shows.
const MAX_QUOTED_NAME_LEN: usize = 1024;

fn parse_half(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok()
}

/// Parses an id of the form `ms-seq`. If only `ms` is given, the sequence number is `missing`.
fn parse_halves(text: &[u8], missing: u64) -> Result<StreamId, Failure> {
    let mut halves = text.splitn(2, |byte| *byte == b'-').map(parse_half);
    let both = halves.next().flatten().zip(halves.next().unwrap_or(Some(missing)));
    let id = both.filter(|_| text.len() <= MAX_ID_LEN).map(|(ms, seq)| StreamId { ms, seq });
    id.ok_or_else(|| Failure::other("ERR Invalid stream ID specified as stream command argument"))
}

/// Parses the id of an entry.
fn parse_id(text: &[u8]) -> Result<StreamId, Failure> {
    parse_halves(text, 0)
}

/// Parses an id, or `-` and `+` for the lowest and the highest.
fn parse_bound(text: &[u8], missing: u64) -> Result<StreamId, Failure> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => parse_halves(text, missing),
    }
}

/// Parses the start of a range. A `(` excludes the id.
fn parse_start(text: &[u8]) -> Result<StreamId, Failure> {
    let Some(excluded) = text.strip_prefix(b"(") else { return parse_bound(text, 0) };
    let start = parse_id(excluded)?.next();
    start.ok_or_else(|| Failure::other("ERR invalid start ID for the interval"))
}

/// Parses both ends of a range.
fn parse_range(start: &[u8], end: &[u8]) -> Result<RangeInclusive<StreamId>, Failure> {
    let start = parse_start(start)?;
    let Some(excluded) = end.strip_prefix(b"(") else {
        return Ok(start..=parse_bound(end, u64::MAX)?);
    };
    let end = parse_halves(excluded, u64::MAX)?.previous();
    Ok(start..=end.ok_or_else(|| Failure::other("ERR invalid end ID for the interval"))?)
}

/// Converts the option `COUNT` to a limit. As in Redis, 0 or less means no limit.
fn count_limit(count: i64) -> usize {
    usize::try_from(count).ok().filter(|count| *count > 0).unwrap_or(usize::MAX)
}

/// Returns the stream under `key`, which must exist.
fn existing_stream(txn: &mut Transaction<'_>, key: &[u8]) -> Result<Stream, Failure> {
    Some(txn.stream(key)?).filter(Stream::exists).ok_or_else(|| Failure::other("ERR no such key"))
}

fn write_id(reply: &mut ReplyBuffer, id: StreamId) {
    let mut text = [0; 41];
    let mut length = 0;
    for part in [Buffer::new().format(id.ms), "-", Buffer::new().format(id.seq)] {
        text[length..][..part.len()].copy_from_slice(part.as_bytes());
        length += part.len();
    }
    reply.bulk(&text[..length]);
}

fn write_entry(reply: &mut ReplyBuffer, entry: StreamEntry<'_>) {
    reply.array(2);
    write_id(reply, entry.id);
    reply.array(entry.fields().count());
    entry.fields().for_each(|arg| reply.bulk(arg));
}

/// Writes an array of `items`, whose number is known only at the end.
fn write_all<T>(
    reply: &mut ReplyBuffer,
    items: impl Iterator<Item = T>,
    mut write: impl FnMut(&mut ReplyBuffer, T),
) {
    let start = reply.len();
    let count = items.map(|item| write(reply, item)).fold(0, |count, ()| count + 1);
    reply.put_before(start, |reply| reply.array(count));
}

/// Returns the error for a missing stream or group.
fn no_key_or_group(key: &[u8], group: &[u8]) -> Failure {
    let [key, group] = [key, group].map(|name| quoted(name, MAX_QUOTED_NAME_LEN));
    Failure::Other(format!("NOGROUP No such key '{key}' or consumer group '{group}'"))
}

/// Returns the error of a subcommand for a missing group.
fn no_group(args: Args<'_>) -> Failure {
    let [key, group] = [2, 3].map(|index| quoted(args.at(index), MAX_QUOTED_NAME_LEN));
    Failure::Other(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// Returns a function for `map_err` that replaces the error `NoGroup` by the result of `missing`.
/// Redis words that error differently for each command.
fn or_missing(missing: impl FnOnce() -> Failure) -> impl FnOnce(TransactionError) -> Failure {
    |error| match error {
        TransactionError::NoGroup => missing(),
        other => other.into(),
    }
}

/// Returns the error for wrong options of a subcommand.
fn wrong_options(args: Args<'_>) -> Failure {
    let subcommand = quoted(args.at(1), 128);
    let command = args.name().to_ascii_uppercase();
    Failure::Other(format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} \
         HELP."
    ))
}

/// Creates the keyspace notification `xgroup-createconsumer` if the group lacks the consumer. Call
/// this before a command that creates consumers implicitly.
fn announce_if_new(txn: &mut Transaction<'_>, [key, group, consumer]: [&[u8]; 3]) {
    let lacks =
        |stream: Stream| stream.group(group).is_some_and(|it| it.consumer(consumer).is_none());
    if txn.is_announcing() && txn.stream(key).is_ok_and(lacks) {
        txn.announce(b't', "xgroup-createconsumer", key);
    }
}
