//! Commands on streams. The leader executes all that write, so that ids ascend on every node.

mod entries;
mod groups;
mod ids;
mod info;
mod pending;
mod producers;
mod reads;
mod references;

use crate::{
    commands::waits::blocking,
    protocol::Reply,
    spec::{Access, FAST, Group, Keys, LEADER, NONE, ONE, READ, Run::Data, Spec, WRITE, command},
};

/// The key follows the subcommand.
const SECOND: Keys = Keys(2, 2, 1);

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("xadd", -5, WRITE | FAST | LEADER, ONE,
        "key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [IDMPAUTO producer|IDMP producer message] \
         [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value [field value ...]",
        "Appends an entry.", Data(entries::xadd)),
    command("xtrim", -4, WRITE | LEADER, ONE,
        "key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]",
        "Trims a stream by removing its oldest entries.", Data(entries::xtrim))
        .removes_in_chunks(entries::split_xtrim),
    command("xdel", -3, WRITE | FAST | LEADER, ONE, "key id [id ...]", "Removes entries.",
        Data(entries::xdel)).removes(),
    command("xdelex", -5, WRITE | FAST | LEADER, ONE,
        "key [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
        "Removes entries, with a choice of how to treat their references in consumer \
         groups.", Data(references::xdelex)).removes(),
    command("xackdel", -6, WRITE | FAST | LEADER, ONE,
        "key group [KEEPREF|DELREF|ACKED] IDS numids id [id ...]",
        "Acknowledges pending entries, and removes them.", Data(references::xackdel)).removes(),
    command("xnack", -7, WRITE | FAST | LEADER, ONE,
        "key group SILENT|FAIL|FATAL IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
        "Releases pending entries, so that any consumer may claim them.", Data(pending::xnack)),
    command("xcfgset", -2, WRITE | FAST | LEADER, ONE,
        "key [IDMP-DURATION seconds] [IDMP-MAXSIZE messages]",
        "Sets how long the messages of idempotent producers are remembered.",
        Data(producers::xcfgset)),
    command("xidmprecord", 5, WRITE | FAST | LEADER, ONE, "key producer message id",
        "Remembers an entry as the message of an idempotent producer.",
        Data(producers::xidmprecord)),
    command("xsetid", -3, WRITE | FAST | LEADER, ONE,
        "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
        "Sets the id that new entries must exceed.", Data(entries::xsetid)),
    command("xlen", 2, READ | FAST, ONE, "key", "Returns the number of entries.", Data(entries::xlen))
        .reveals_no_content(),
    command("xrange", -4, READ, ONE, "key start end [COUNT count]",
        "Returns the entries between two ids.",
        Data(|txn, args, reply| entries::xrange(txn, args, reply, false))),
    command("xrevrange", -4, READ, ONE, "key end start [COUNT count]",
        "Returns the entries between two ids, the last one first.",
        Data(|txn, args, reply| entries::xrange(txn, args, reply, true))),
    command("xread", -4, READ, NONE,
        "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
        "Returns the entries after an id from each stream, optionally blocking until there is one.",
        blocking(reads::xread, reads::parse_read_wait, Reply::null_array))
        .keys_found_by(reads::read_key_positions),
    command("xreadgroup", -7, WRITE | LEADER, NONE,
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] \
         STREAMS key [key ...] id [id ...]",
        "Delivers new or pending entries to a consumer, optionally blocking until there is one.",
        blocking(reads::xreadgroup, reads::parse_read_wait, Reply::null_array))
        .keys_found_by(reads::read_key_positions)
        .takes_from(reads::read_group_name)
        .needs(Access::READ, Access::READ),
    command("xack", -4, WRITE | FAST | LEADER, ONE, "key group id [id ...]",
        "Acknowledges pending entries.", Data(pending::xack)).removes(),
    command("xpending", -3, READ, ONE, "key group [[IDLE min-idle-time] start end count [consumer]]",
        "Returns the entries that were delivered and not acknowledged.", Data(pending::xpending)),
    command("xclaim", -6, WRITE | FAST | LEADER, ONE,
        "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-milliseconds] \
         [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
        "Transfers pending entries to another consumer.", Data(pending::xclaim)).reveals_content(),
    command("xautoclaim", -6, WRITE | FAST | LEADER, ONE,
        "key group consumer min-idle-time start [COUNT count] [JUSTID]",
        "Finds idle pending entries, and gives them to a consumer.", Data(pending::xautoclaim))
        .reveals_content(),
    Spec::container("xgroup", Group::Stream, "Manages consumer groups."),
    command("xgroup|create", -5, WRITE | LEADER, SECOND,
        "key group id|$ [MKSTREAM] [ENTRIESREAD entries-read]",
        "Creates a group that delivers the entries after an id.", Data(groups::xgroup_create)),
    command("xgroup|setid", -5, WRITE | LEADER, SECOND, "key group id|$ [ENTRIESREAD entries-read]",
        "Makes a group deliver the entries after an id.", Data(groups::xgroup_setid)),
    command("xgroup|destroy", 4, WRITE | LEADER, SECOND, "key group",
        "Removes a group with its consumers and pending entries.", Data(groups::xgroup_destroy)).removes(),
    command("xgroup|createconsumer", 5, WRITE | LEADER, SECOND, "key group consumer",
        "Adds a consumer.", Data(groups::xgroup_createconsumer)),
    command("xgroup|delconsumer", 5, WRITE | LEADER, SECOND, "key group consumer",
        "Removes a consumer with its pending entries.", Data(groups::xgroup_delconsumer)).removes(),
    Spec::help("xgroup|help", Group::Stream),
    Spec::container("xinfo", Group::Stream, "Inspects streams and their consumer groups."),
    command("xinfo|stream", -3, READ, SECOND, "key [FULL [COUNT count]]",
        "Returns the ids and counts of a stream. FULL adds entries, groups and consumers.",
        Data(info::xinfo_stream)),
    command("xinfo|groups", 3, READ, SECOND, "key",
        "Returns the groups of a stream.", Data(info::xinfo_groups)),
    command("xinfo|consumers", 4, READ, SECOND, "key group", "Returns the consumers of a group.",
        Data(info::xinfo_consumers)),
    Spec::help("xinfo|help", Group::Stream),
];
