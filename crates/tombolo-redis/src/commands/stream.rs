//! The commands on streams.
//!
//! The leader executes every write to a stream, even in an `eventual` table. A reader continues
//! after the last id that it has seen, so ids must ascend on every node. If node A added `5-0`
//! while node B added `4-0`, a reader on A that had already seen `5-0` would miss `4-0`.
//!
//! After the command table come the commands that add, remove and inspect stream entries, then the
//! shared helpers for ids and errors, and last `XREAD` and the commands of consumer groups.
//!
//! # Consuming a stream
//!
//! A consumer group delivers each entry to one of its consumers. For example,
//! `XREADGROUP GROUP g alice STREAMS s >` gives the next entry to `alice`. The entry is then
//! *pending* until `XACK` acknowledges it. If `alice` crashes, another consumer takes the entry
//! over with `XCLAIM` or `XAUTOCLAIM`. All of these commands change the group, so the leader runs
//! them.
//!
//! `XREAD` changes nothing, and runs on the client's node. With the option `BLOCK`, both read
//! commands may wait; [`parse_read_wait`] tells the server for what.

use std::borrow::Cow;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use itoa::Buffer;
use tombolo_data::{
    ClaimResult, CollectionType, DedupLimits, Keep, Message, NewId, PendingEntry, References,
    Stream, StreamEntry, StreamId, StreamMut, Transaction, TransactionError,
};
use xxhash_rust::xxh3::Xxh3Default;

use super::arguments::{BlockingResult, blocking, millis, parse_integer};
use crate::protocol::{
    Args, Command, Failure, Protocol, ReplyBuffer, is_keyword, parse_i64, quoted,
};
use crate::spec::Run::Data;
use crate::spec::{
    Access, ClaimWait, CommandResult, Executed, FAST, Group, Keys, LEADER, NONE, ONE, READ,
    REMOVAL_CHUNK_LEN, RemovalSplit, Spec, WRITE, Wait, command,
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
        "Releases pending entries, so that any consumer may claim them.", Data(xnack)),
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
        blocking(xread, parse_read_wait, ReplyBuffer::null_array))
        .keys_found_by(read_key_positions),
    command("xreadgroup", -7, WRITE | LEADER, NONE,
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] \
         STREAMS key [key ...] id [id ...]",
        "Delivers new or pending entries to a consumer, optionally blocking until there is one.",
        blocking(xreadgroup, parse_read_wait, ReplyBuffer::null_array))
        .keys_found_by(read_key_positions)
        .takes_from(read_group_name)
        .needs(Access::READ, Access::READ),
    command("xack", -4, WRITE | FAST | LEADER, ONE, "key group id [id ...]",
        "Acknowledges pending entries.", Data(xack))
        .removes(),
    command("xpending", -3, READ, ONE,
        "key group [[IDLE min-idle-time] start end count [consumer]]",
        "Returns the entries that were delivered and not acknowledged.", Data(xpending)),
    command("xclaim", -6, WRITE | FAST | LEADER, ONE,
        "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-milliseconds] \
         [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
        "Transfers pending entries to another consumer.", Data(xclaim))
        .reveals_content(),
    command("xautoclaim", -6, WRITE | FAST | LEADER, ONE,
        "key group consumer min-idle-time start [COUNT count] [JUSTID]",
        "Finds idle pending entries, and gives them to a consumer.", Data(xautoclaim))
        .reveals_content(),
    Spec::container("xgroup", Group::Stream, "Manages consumer groups."),
    command("xgroup|create", -5, WRITE | LEADER, SECOND,
        "key group id|$ [MKSTREAM] [ENTRIESREAD entries-read]",
        "Creates a group that delivers the entries after an id.", Data(xgroup_create)),
    command("xgroup|setid", -5, WRITE | LEADER, SECOND, "key group id|$ [ENTRIESREAD entries-read]",
        "Makes a group deliver the entries after an id.", Data(xgroup_setid)),
    command("xgroup|destroy", 4, WRITE | LEADER, SECOND, "key group",
        "Removes a group with its consumers and pending entries.", Data(xgroup_destroy))
        .removes(),
    command("xgroup|createconsumer", 5, WRITE | LEADER, SECOND, "key group consumer",
        "Adds a consumer.", Data(xgroup_createconsumer)),
    command("xgroup|delconsumer", 5, WRITE | LEADER, SECOND, "key group consumer",
        "Removes a consumer with its pending entries.", Data(xgroup_delconsumer))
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

// Consuming a stream.

/// The longest timeout of `BLOCK`, in milliseconds. Redis adds it to the current time, and the sum
/// must fit into an `i64`.
const MAX_BLOCK_MILLIS: i64 = i64::MAX - (1 << 41);

/// The options of XREAD and XREADGROUP.
#[derive(Default)]
struct ReadOptions<'a> {
    count: i64,
    /// The milliseconds after BLOCK.
    block: Option<u64>,
    /// The names of the group and the consumer of an `XREADGROUP`. `None` for `XREAD`.
    reader: Option<[&'a [u8]; 2]>,
    skips_acknowledgement: bool,
    /// The milliseconds after `CLAIM`: a pending entry that has been idle for so long is delivered
    /// again.
    idle: Option<u64>,
    /// Positions of the keys. As many ids follow them.
    keys: Range<usize>,
}

impl<'a> ReadOptions<'a> {
    fn parse(args: Args<'a>) -> Result<ReadOptions<'a>, Failure> {
        let has_group = is_keyword(args.at(0), "xreadgroup");
        let for_groups = |option: &str| {
            Failure::Other(format!(
                "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
            ))
        };
        let mut options = ReadOptions::default();
        let mut index = 1;
        loop {
            let arg = args.get(index).ok_or(Failure::Syntax)?;
            match (args.get(index + 1), args.get(index + 2)) {
                (Some(_), _) if is_keyword(arg, "streams") => break,
                (Some(time), _) if is_keyword(arg, "block") => {
                    options.block = Some(parse_timeout(time)?)
                }
                (Some(count), _) if is_keyword(arg, "count") => {
                    options.count = parse_integer(count)?
                }
                (Some(group), Some(consumer)) if is_keyword(arg, "group") => {
                    if !has_group {
                        return Err(for_groups("GROUP"));
                    }
                    options.reader = Some([group, consumer]);
                }
                (Some(_), _) if is_keyword(arg, "claim") && !has_group => {
                    return Err(for_groups("CLAIM"));
                }
                (Some(time), _) if is_keyword(arg, "claim") => {
                    options.idle = Some(parse_idle(time)?)
                }
                _ if is_keyword(arg, "noack") && has_group => options.skips_acknowledgement = true,
                _ if is_keyword(arg, "noack") => return Err(for_groups("NOACK")),
                _ => return Err(Failure::Syntax),
            }
            index += option_arg_count(arg).unwrap_or(1);
        }
        options.keys = keys_from(args, index + 1);
        if options.keys.is_empty() {
            let name = args.name();
            let ids = if has_group { "ID or '>'" } else { "ID, '+', or '$'" };
            return Err(Failure::Other(format!(
                "ERR Unbalanced '{name}' list of streams: for each stream key an {ids} must \
                 be specified."
            )));
        }
        if has_group && options.reader.is_none() {
            return Err(Failure::other("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(options)
    }

    /// Calls `read` with the key and the id of each stream, and assembles the reply. `read` writes
    /// the stream's entries and returns their number, or returns `None` to leave the stream out.
    fn read_each(
        &self,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
        mut read: impl FnMut(&[u8], &[u8], &mut ReplyBuffer) -> Result<Option<usize>, Failure>,
    ) -> BlockingResult {
        let is_map = reply.protocol == Protocol::Resp3;
        let start = reply.len();
        let mut streams = 0;
        for (key, id) in keys_with_ids(args, self.keys.clone()) {
            let entries = reply.len();
            let Some(count) = read(key, id, reply)? else { continue };
            streams += 1;
            reply.put_before(entries, |reply| {
                if !is_map {
                    reply.array(2);
                }
                reply.bulk(key);
                reply.array(count);
            });
        }
        match streams {
            0 if self.block.is_some() => return Ok(Executed::WouldBlock),
            0 => reply.null_array(),
            _ if is_map => reply.put_before(start, |reply| reply.map(streams)),
            _ => reply.put_before(start, |reply| reply.array(streams)),
        }
        Ok(Executed::Replied)
    }
}

fn parse_timeout(text: &[u8]) -> Result<u64, Failure> {
    match parse_i64(text) {
        None => Err(Failure::other("ERR timeout is not an integer or out of range")),
        Some(..0) => Err(Failure::other("ERR timeout is negative")),
        Some(MAX_BLOCK_MILLIS..) => Err(Failure::other("ERR timeout is out of range")),
        Some(millis) => Ok(millis.cast_unsigned()),
    }
}

fn parse_idle(text: &[u8]) -> Result<u64, Failure> {
    match parse_i64(text) {
        None => Err(Failure::other("ERR min-idle-time is not an integer or out of range")),
        Some(..0) => Err(Failure::other("ERR min-idle-time must be a positive integer")),
        Some(millis) => Ok(millis.cast_unsigned()),
    }
}

/// Returns the consumer group of an `XREADGROUP`. Blocked clients of one group compete for the same
/// entries, so the group's name is also the name of the queue in which they wait.
fn read_group_name(args: Args<'_>) -> &[u8] {
    ReadOptions::parse(args).ok().and_then(|options| options.reader).map_or(&[], |[group, _]| group)
}

/// Returns the number of arguments that an option before `STREAMS` takes, including its name.
fn option_arg_count(option: &[u8]) -> Option<usize> {
    let options = [("group", 3), ("count", 2), ("block", 2), ("claim", 2), ("noack", 1)];
    options.into_iter().find(|(name, _)| is_keyword(option, name)).map(|(_, arg_count)| arg_count)
}

/// Returns the positions of the keys in `key … id …`, which begins at position `first`. The range
/// is empty if the numbers of keys and of ids cannot be equal.
fn keys_from(args: Args<'_>, first: usize) -> Range<usize> {
    let arg_count = args.len() - first;
    if arg_count.is_multiple_of(2) { first..first + arg_count / 2 } else { 0..0 }
}

/// Returns the positions of the keys. This skips the options one by one instead of searching for
/// `STREAMS`, because a group or a consumer may have that name.
fn read_key_positions(args: Args<'_>) -> Range<usize> {
    let mut index = 1;
    while let Some(arg_count) = args.get(index).and_then(option_arg_count) {
        index += arg_count;
    }
    if args.get(index).is_some_and(|arg| is_keyword(arg, "streams")) {
        keys_from(args, index + 1)
    } else {
        0..0
    }
}

/// Returns each key with its id.
fn keys_with_ids(args: Args<'_>, keys: Range<usize>) -> impl Iterator<Item = (&[u8], &[u8])> {
    args.from(keys.start).zip(args.from(keys.end))
}

/// Returns the id after which XREAD begins.
fn parse_read_id(stream: &Stream, id: &[u8]) -> Result<StreamId, Failure> {
    match id {
        b"$" => Ok(stream.last_id()),
        b"+" => Ok(stream.last().and_then(|it| it.id.previous()).unwrap_or(stream.last_id())),
        b">" => Err(Failure::other(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
             <consumer> option.",
        )),
        _ => parse_id(id),
    }
}

fn xread(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> BlockingResult {
    let options = ReadOptions::parse(args)?;
    options.read_each(args, reply, |key, id, reply| {
        let stream = txn.stream(key)?;
        let mut count = 0;
        for entry in stream.after(parse_read_id(&stream, id)?).take(count_limit(options.count)) {
            write_entry(reply, entry);
            count += 1;
        }
        Ok((count > 0).then_some(count))
    })
}

/// Parses the id of an `XREADGROUP`. An id requests the consumer's pending entries after that id.
/// `>` requests new entries, and is returned as `StreamId::MAX`.
fn parse_history(id: &[u8]) -> Result<StreamId, Failure> {
    match id {
        b">" => Ok(StreamId::MAX),
        [sign @ (b'$' | b'+')] => {
            let sign = char::from(*sign);
            Err(Failure::Other(format!(
                "ERR The {sign} ID is meaningless in the context of XREADGROUP: you want to read \
                 the history of this consumer by specifying a proper ID, or use the > ID to get \
                 new messages. The {sign} ID would just return an empty result set."
            )))
        }
        _ => parse_id(id),
    }
}

fn xreadgroup(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> BlockingResult {
    let options = ReadOptions::parse(args)?;
    let [name, consumer] = options.reader.ok_or(Failure::Syntax)?;
    let count = count_limit(options.count);
    let now = millis(txn.now());
    options.read_each(args, reply, |key, id, reply| {
        announce_if_new(txn, [key, name, consumer]);
        let mut stream = txn.stream_mut(key)?;
        let mut group = stream.group_mut(name).map_err(or_missing(|| {
            let missing = no_key_or_group(key, name);
            Failure::Other(format!("{missing} in XREADGROUP with GROUP option"))
        }))?;
        let after = parse_history(id)?;
        if after == StreamId::MAX {
            let is_pending = !options.skips_acknowledgement;
            let count = match options.idle {
                None => group.deliver(consumer, count, is_pending, |it| write_entry(reply, it))?,
                Some(idle) => {
                    let claimed = group.deliver_idle(consumer, idle, count, |it, before| {
                        write_with_delivery(
                            reply,
                            it,
                            [now.saturating_sub(before.delivered), before.deliveries],
                        );
                    })?;
                    let visit = |it: StreamEntry<'_>| write_with_delivery(reply, it, [0, 0]);
                    claimed + group.deliver(consumer, count - claimed, is_pending, visit)?
                }
            };
            return Ok((count > 0).then_some(count));
        }
        let again =
            group.deliver_again(consumer, after, count, |id, it| write_again(reply, id, it));
        Ok(Some(again?))
    })
}

/// Writes an entry for `XREADGROUP … CLAIM`, followed by its idle time in milliseconds and its
/// number of earlier deliveries.
fn write_with_delivery(reply: &mut ReplyBuffer, entry: StreamEntry<'_>, numbers: [u64; 2]) {
    reply.array(4);
    write_id(reply, entry.id);
    reply.array(entry.fields().count());
    entry.fields().for_each(|arg| reply.bulk(arg));
    numbers.into_iter().for_each(|number| reply.unsigned(number));
}

/// Writes a pending entry. If the stream no longer has the entry, its fields are null.
fn write_again(reply: &mut ReplyBuffer, id: StreamId, entry: Option<StreamEntry<'_>>) {
    if let Some(entry) = entry {
        return write_entry(reply, entry);
    }
    reply.array(2);
    write_id(reply, id);
    reply.null_array();
}

/// Returns what an `XREAD` or `XREADGROUP` waits for, or `None` without the option `BLOCK`.
fn parse_read_wait(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    let ReadOptions { block: Some(millis), reader, keys, idle, .. } = ReadOptions::parse(args)?
    else {
        return Ok(None);
    };
    Ok(Some(Wait {
        keys,
        // As in Redis, a timeout of 0 means waiting for ever.
        timeout: (millis > 0).then(|| Duration::from_millis(millis)),
        queue: reader.map(|[group, _]| group),
        claim: idle.map(|min_idle| ClaimWait { min_idle, next_idle }),
        may_succeed: if reader.is_some() { may_deliver } else { has_entries },
        pin: if reader.is_some() { None } else { Some(pin) },
    }))
}

/// Rewrites an `XREAD` that is about to block, with each stream's current last id in place of `$`.
/// Otherwise each attempt would skip the entries that have arrived since. As in Redis, `+` is not
/// replaced.
fn pin(txn: &mut Transaction<'_>, args: Args<'_>) -> Command {
    let keys = read_key_positions(args);
    let mut command: Command = args.from(0).take(keys.end).collect();
    for (key, id) in keys_with_ids(args, keys) {
        // Ignore an error here. The next attempt reports it.
        match txn.stream(key) {
            Ok(stream) if id == b"$" => command.push(stream.last_id().to_string().as_bytes()),
            _ => command.push(id),
        }
    }
    command
}

/// Returns the stream under `key` with all entries that this node has. `Transaction::stream` may
/// show fewer: while a large sync is still arriving, it hides entries from readers, because earlier
/// entries may still be missing.
fn unfiltered_stream(txn: &mut Transaction<'_>, key: &[u8]) -> Option<Stream> {
    txn.elements(key, CollectionType::Stream).ok().map(Stream::from)
}

/// Returns true if a blocked `XREAD` has an entry after its id. As in Redis, the command keeps
/// waiting if a key has another type.
fn has_entries(txn: &mut Transaction<'_>, args: Args<'_>, keys: Range<usize>) -> bool {
    keys_with_ids(args, keys).any(|(key, id)| {
        let Some(stream) = unfiltered_stream(txn, key) else { return false };
        parse_read_id(&stream, id).is_ok_and(|id| stream.last().is_some_and(|last| last.id > id))
    })
}

/// Returns true if a blocked `XREADGROUP` should be tried again, because there is a new entry to
/// deliver. Also returns true if its stream or group is gone, so that the command runs and replies
/// with the error.
fn may_deliver(txn: &mut Transaction<'_>, args: Args<'_>, keys: Range<usize>) -> bool {
    let Ok(ReadOptions { reader: Some([name, _]), .. }) = ReadOptions::parse(args) else {
        return true;
    };
    keys_with_ids(args, keys).any(|(key, _)| {
        let Some(stream) = unfiltered_stream(txn, key) else { return true };
        stream.group(name).is_none_or(|group| group.next_id().is_some())
    })
}

/// Returns the earliest time at which a pending entry will have been idle long enough for
/// `XREADGROUP … CLAIM` to take it; see [`ClaimWait::next_idle`].
fn next_idle(txn: &mut Transaction<'_>, args: Args<'_>) -> Option<u64> {
    let options = ReadOptions::parse(args).ok()?;
    let [name, _] = options.reader?;
    let min_idle = options.idle?;
    let mut earliest: Option<u64> = None;
    for (key, _) in keys_with_ids(args, options.keys) {
        let Some(stream) = unfiltered_stream(txn, key) else { continue };
        let Some(group) = stream.group(name) else { continue };
        for pending in group.pending(StreamId::MIN..=StreamId::MAX) {
            let is_released = pending.is_released();
            let idle_at = if is_released { 0 } else { pending.delivered.saturating_add(min_idle) };
            // A deleted entry stays pending, but CLAIM never delivers it.
            if earliest.is_none_or(|known| idle_at < known) && stream.get(pending.id).is_some() {
                earliest = Some(idle_at);
            }
        }
    }
    earliest
}

// ---- XGROUP -------------------------------------------------------------------------------------

/// Parses the options of CREATE and SETID. Returns ENTRIESREAD, and true for MKSTREAM.
fn parse_xgroup_options(args: Args<'_>) -> Result<(Option<u64>, bool), Failure> {
    let mut read = None;
    let mut creates = false;
    let mut remaining = args.from(5);
    while let Some(arg) = remaining.next() {
        if is_keyword(arg, "mkstream") && is_keyword(args.at(1), "create") {
            creates = true;
            continue;
        }
        let count = remaining.next().filter(|_| is_keyword(arg, "entriesread"));
        let count = parse_integer(count.ok_or_else(|| wrong_options(args))?)?;
        if count < -1 {
            return Err(Failure::other("ERR value for ENTRIESREAD must be positive or -1"));
        }
        read = u64::try_from(count).ok();
    }
    Ok((read, creates))
}

/// Opens the stream of an `XGROUP` subcommand for writing. The stream must exist unless `creates`
/// is set (`MKSTREAM`).
fn open_stream<'t, 'a>(
    txn: &'t mut Transaction<'a>,
    args: Args<'t>,
    creates: bool,
) -> Result<StreamMut<'t, 'a>, Failure> {
    Some(txn.stream_mut(args.at(2))?).filter(|stream| creates || stream.exists()).ok_or_else(|| {
        Failure::other(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
             want to use the MKSTREAM option to create an empty stream automatically.",
        )
    })
}

fn xgroup_create(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let (read, creates) = parse_xgroup_options(args)?;
    let mut stream = open_stream(txn, args, creates)?;
    if args.len() > 8 {
        return Err(wrong_options(args));
    }
    let after = match args.at(4) {
        b"$" => stream.stream()?.last_id(),
        id => parse_id(id)?,
    };
    let added = stream.stream()?.entries_added();
    let read = read.map(|read| read.min(added));
    if !stream.create_group(args.at(3), after, read)? {
        return Err(Failure::other("BUSYGROUP Consumer Group name already exists"));
    }
    txn.announce(b't', "xgroup-create", args.at(2));
    reply.ok();
    Ok(())
}

fn xgroup_setid(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let (read, _) = parse_xgroup_options(args)?;
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    if args.len() > 7 {
        return Err(wrong_options(args));
    }
    let after = match args.at(4) {
        b"$" => group.stream()?.last_id(),
        id => parse_bound(id, 0)?,
    };
    let added = group.stream()?.entries_added();
    group.move_to(after, read.map(|read| read.min(added)))?;
    txn.announce(b't', "xgroup-setid", args.at(2));
    reply.ok();
    Ok(())
}

fn xgroup_destroy(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let was_there = open_stream(txn, args, false)?.destroy_group(args.at(3))?;
    if was_there {
        txn.announce(b't', "xgroup-destroy", args.at(2));
    }
    reply.integer(was_there.into());
    Ok(())
}

fn xgroup_createconsumer(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let is_new = group.create_consumer(args.at(4))?;
    if is_new {
        txn.announce(b't', "xgroup-createconsumer", args.at(2));
    }
    reply.integer(is_new.into());
    Ok(())
}

fn xgroup_delconsumer(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let ended = group.remove_consumer(args.at(4))?;
    if ended.is_some() {
        txn.announce(b't', "xgroup-delconsumer", args.at(2));
    }
    reply.count(ended.unwrap_or(0));
    Ok(())
}

// ---- Pending entries: XACK, XNACK, XPENDING, XCLAIM and XAUTOCLAIM ------------------------------

/// Default and maximum of the COUNT of XAUTOCLAIM, as in Redis.
const DEFAULT_AUTOCLAIM_COUNT: i64 = 100;
const MAX_AUTOCLAIM_COUNT: i64 = i64::MAX / 16;

fn xack(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut stream = txn.stream_mut(args.at(1))?;
    let mut acknowledged = 0;
    match stream.group_mut(args.at(2)) {
        Ok(mut group) => {
            for id in args.from(3) {
                acknowledged += usize::from(group.acknowledge(parse_id(id)?)?);
            }
        }
        Err(TransactionError::NoGroup) => {}
        Err(error) => return Err(error.into()),
    }
    reply.count(acknowledged);
    Ok(())
}

/// The arguments of `XNACK` that follow its mode.
#[derive(Default)]
struct XnackOptions {
    ids: Vec<StreamId>,
    deliveries: Option<u64>,
    is_forced: bool,
}

impl XnackOptions {
    fn parse(args: Args<'_>) -> Result<XnackOptions, Failure> {
        let mut release = XnackOptions::default();
        let mut remaining = args.from(4);
        while let Some(arg) = remaining.next() {
            if is_keyword(arg, "force") {
                release.is_forced = true;
                continue;
            }
            match remaining.next() {
                Some(count) if is_keyword(arg, "ids") => {
                    let count = parse_i64(count).filter(|count| *count > 0);
                    let count = count
                        .ok_or_else(|| Failure::other("ERR numids must be a positive integer"))?;
                    if count as usize > remaining.len() {
                        return Err(Failure::other("ERR number of IDs doesn't match numids"));
                    }
                    release.ids = remaining
                        .by_ref()
                        .take(count as usize)
                        .map(parse_id)
                        .collect::<Result<_, _>>()?;
                }
                Some(count) if is_keyword(arg, "retrycount") => {
                    let refusal = |_| Failure::other("ERR Invalid RETRYCOUNT value, must be >= 0");
                    release.deliveries = Some(parse_integer(count)?.try_into().map_err(refusal)?);
                }
                _ => {
                    let arg = quoted(arg, MAX_QUOTED_NAME_LEN);
                    return Err(Failure::Other(format!("ERR Unrecognized XNACK option '{arg}'")));
                }
            }
        }
        if release.ids.is_empty() {
            return Err(Failure::other("ERR syntax error, expected IDS keyword"));
        }
        Ok(release)
    }
}

fn xnack(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let [key, name] = [1, 2].map(|index| args.at(index));
    let mut opened = txn.stream_mut(key)?;
    let mut group = opened.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let counted: fn(u64) -> u64 = match args.at(3).to_ascii_lowercase().as_slice() {
        b"silent" => |deliveries| deliveries.saturating_sub(1),
        b"fail" => |deliveries| deliveries,
        b"fatal" => |_| PendingEntry::MAX_DELIVERIES,
        _ => return Err(Failure::other("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let XnackOptions { ids, deliveries, is_forced } = XnackOptions::parse(args)?;
    let mut released = 0;
    for id in ids {
        let forced = (is_forced && group.entry(id, |_| ())?.is_some()).then_some(0);
        if let Some(before) = group.last_delivery(id, |it| it.deliveries)?.or(forced) {
            group.set_pending(PendingEntry::released(id, deliveries.unwrap_or(counted(before))))?;
            released += 1;
        }
    }
    reply.count(released);
    Ok(())
}

/// The pending entries that XPENDING lists.
struct XpendingFilter<'a> {
    idle: u64,
    count: usize,
    ids: RangeInclusive<StreamId>,
    consumer: Option<&'a [u8]>,
}

impl<'a> XpendingFilter<'a> {
    fn parse(args: Args<'a>) -> Result<XpendingFilter<'a>, Failure> {
        if !(6..=9).contains(&args.len()) {
            return Err(Failure::Syntax);
        }
        let idle = is_keyword(args.at(3), "idle").then(|| parse_integer(args.at(4))).transpose()?;
        let start = if idle.is_some() { 5 } else { 3 };
        let count = parse_integer(args.get(start + 2).ok_or(Failure::Syntax)?)?;
        Ok(XpendingFilter {
            idle: idle.map_or(0, at_least_0),
            count: usize::try_from(count).unwrap_or(0),
            ids: parse_range(args.at(start), args.at(start + 1))?,
            consumer: args.get(start + 3),
        })
    }

    fn write<'p>(
        &self,
        all: impl Iterator<Item = PendingEntry<'p>>,
        now: u64,
        reply: &mut ReplyBuffer,
    ) {
        let idle = all.filter(|pending| pending.is_idle(now, self.idle));
        write_all(reply, idle.take(self.count), |reply, pending| {
            reply.array(4);
            write_id(reply, pending.id);
            reply.bulk(pending.consumer);
            let idle = now.saturating_sub(pending.delivered).cast_signed();
            reply.integer(if pending.is_released() { -1 } else { idle });
            reply.unsigned(pending.deliveries);
        });
    }
}

fn at_least_0(number: i64) -> u64 {
    number.max(0).cast_unsigned()
}

fn xpending(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let filter = (args.len() > 3).then(|| XpendingFilter::parse(args)).transpose()?;
    let stream = txn.stream(args.at(1))?;
    let group = stream.group(args.at(2)).ok_or_else(|| no_key_or_group(args.at(1), args.at(2)))?;
    let now = millis(txn.now());
    match &filter {
        None => write_pending_summary(&group, reply),
        Some(filter @ XpendingFilter { consumer: Some(consumer), ids, .. }) => {
            filter.write(group.pending_of(consumer, ids.clone()), now, reply);
        }
        Some(filter) => filter.write(group.pending(filter.ids.clone()), now, reply),
    }
    Ok(())
}

fn write_pending_summary(group: &tombolo_data::Group<'_>, reply: &mut ReplyBuffer) {
    let first = group.pending(StreamId::MIN..=StreamId::MAX).next();
    reply.array(4);
    reply.count(group.pending_count());
    for end in [first, group.last_pending()] {
        reply.or_null(end.map(|pending| pending.id), write_id);
    }
    if first.is_none() {
        return reply.null_array();
    }
    let counts = group.consumers().map(|it| (it.name, group.pending_count_of(it.name)));
    write_all(reply, counts.filter(|(_, count)| *count > 0), |reply, (name, count)| {
        reply.array(2);
        reply.bulk(name);
        reply.text(&count.to_string());
    });
}

/// Parses a numeric argument of `XCLAIM` or `XAUTOCLAIM`. `what` names the argument in the error.
fn parse_number(args: Args<'_>, text: &[u8], what: &str) -> Result<i64, Failure> {
    parse_i64(text).ok_or_else(|| {
        let command = args.name().to_ascii_uppercase();
        Failure::Other(format!("ERR Invalid {what} argument for {command}"))
    })
}

/// The options of XCLAIM.
#[derive(Default)]
struct XclaimOptions {
    /// The time of the delivery, in milliseconds since the Unix epoch.
    delivered: u64,
    deliveries: Option<u64>,
    is_forced: bool,
    shows_only_ids: bool,
    last: StreamId,
}

impl XclaimOptions {
    fn parse(args: Args<'_>, from: usize, now: u64) -> Result<XclaimOptions, Failure> {
        let mut claim = XclaimOptions::default();
        let mut time = now.cast_signed();
        let mut remaining = args.from(from);
        while let Some(arg) = remaining.next() {
            let unknown = || {
                Failure::Other(format!(
                    "ERR Unrecognized XCLAIM option '{}'",
                    quoted(arg, MAX_QUOTED_NAME_LEN)
                ))
            };
            let mut number = |what| parse_number(args, remaining.next().ok_or_else(unknown)?, what);
            match arg.to_ascii_lowercase().as_slice() {
                b"force" => claim.is_forced = true,
                b"justid" => claim.shows_only_ids = true,
                b"idle" => time = now.cast_signed().saturating_sub(number("IDLE option")?),
                b"time" => time = number("TIME option")?,
                b"retrycount" => claim.deliveries = number("RETRYCOUNT option")?.try_into().ok(),
                b"lastid" => claim.last = parse_id(remaining.next().ok_or_else(unknown)?)?,
                _ => return Err(unknown()),
            }
        }
        // As in Redis, a time that is negative or in the future is not an error, because the
        // client's clock may be wrong. The current time is used instead.
        claim.delivered = u64::try_from(time).unwrap_or(now).min(now);
        Ok(claim)
    }
}

fn write_claimed(reply: &mut ReplyBuffer, entry: StreamEntry<'_>, shows_only_ids: bool) {
    if shows_only_ids { write_id(reply, entry.id) } else { write_entry(reply, entry) }
}

fn xclaim(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let [key, name, consumer] = [1, 2, 3].map(|index| args.at(index));
    announce_if_new(txn, [key, name, consumer]);
    let now = millis(txn.now());
    let mut opened = txn.stream_mut(key)?;
    let mut group = opened.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let idle = at_least_0(parse_number(args, args.at(4), "min-idle-time")?);
    let ids = args.from(5).map_while(|id| parse_id(id).ok());
    let claim = XclaimOptions::parse(args, 5 + ids.clone().count(), now)?;
    // Only the option LASTID can advance the group's last delivered id.
    if claim.last > StreamId::MIN {
        let progress =
            group.stream()?.group(name).map(|it| (it.last_delivered(), it.entries_read()));
        if let Some((_, read)) = progress.filter(|(last, _)| *last < claim.last) {
            group.move_to(claim.last, read)?;
        }
    }
    let start = reply.len();
    let mut claimed = 0;
    for id in ids {
        if group.entry(id, |_| ())?.is_none() {
            group.drop_missing(id)?;
            continue;
        }
        let before = match group.last_delivery(id, |it| (it.is_idle(now, idle), it.deliveries))? {
            Some((true, deliveries)) => deliveries,
            None if claim.is_forced => 1,
            _ => continue,
        };
        let counted = before.saturating_add((!claim.shows_only_ids).into());
        let deliveries = claim.deliveries.unwrap_or(counted);
        group.set_pending(PendingEntry { id, consumer, delivered: claim.delivered, deliveries })?;
        group.entry(id, |entry| write_claimed(reply, entry, claim.shows_only_ids))?;
        claimed += 1;
    }
    group.note_attempt(consumer, claimed > 0)?;
    reply.put_before(start, |reply| reply.array(claimed));
    Ok(())
}

fn xautoclaim(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let [key, name, consumer] = [1, 2, 3].map(|index| args.at(index));
    announce_if_new(txn, [key, name, consumer]);
    let idle = at_least_0(parse_number(args, args.at(4), "min-idle-time")?);
    let from = parse_start(args.at(5))?;
    let mut count = DEFAULT_AUTOCLAIM_COUNT;
    let mut shows_only_ids = false;
    let mut remaining = args.from(6);
    while let Some(arg) = remaining.next() {
        if is_keyword(arg, "justid") {
            shows_only_ids = true;
            continue;
        }
        let number =
            remaining.next().filter(|_| is_keyword(arg, "count")).ok_or(Failure::Syntax)?;
        let number = parse_i64(number).filter(|count| (1..=MAX_AUTOCLAIM_COUNT).contains(count));
        count = number.ok_or_else(|| Failure::other("ERR COUNT must be > 0"))?;
    }
    let mut stream = txn.stream_mut(key)?;
    let mut group = stream.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let start = reply.len();
    let mut claimed = 0;
    let visit = |entry: StreamEntry<'_>| {
        write_claimed(reply, entry, shows_only_ids);
        claimed += 1;
    };
    let ClaimResult { next, missing } =
        group.claim_idle(consumer, (from, idle), count as usize, !shows_only_ids, visit)?;
    reply.put_before(start, |reply| {
        reply.array(3);
        write_id(reply, next);
        reply.array(claimed);
    });
    reply.each(missing, write_id);
    Ok(())
}
