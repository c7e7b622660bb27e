//! The command table, from which dispatch, arity checks, COMMAND and HELP are derived. The rows for
//! hashes, sets, sorted sets and lists are in `types/rows.rs`.
//!
//! A row has the parts of [`Spec`]: name, number of words, flags, positions of the keys, group,
//! arguments, summary, and the function that executes the command. `inside` names the function for
//! MULTI and scripts. That is usually the same generic function, instantiated for a transaction.

use super::{
    acl, across, atomic,
    category::Category,
    clients, config, diagnostics, dump, expiry, flush, functions, greeting, info, inside,
    introspection, keys, lcs, multi, pubsub, ranges, rename, scan, scripts, set,
    spec::{
        ADMIN, ALL, ANY_TYPE, AT_ONCE, BOTH, FAST, LEADER, LISTENING, NO_AUTH, NONE, ONE, PAIRS,
        READ, SCRIPTING, Spec, VALUES, WRITE, row, sub,
    },
    strings, tables, types, wait,
};

/// Every command.
pub(crate) const COMMANDS: &[Spec] =
    &join::<{ GENERAL.len() + types::COMMANDS.len() }>([GENERAL, types::COMMANDS]);

const fn join<const N: usize>(tables: [&[Spec]; 2]) -> [Spec; N] {
    let mut all = [tables[0][0]; N];
    let mut next = 0;
    let mut table = 0;
    while table < tables.len() {
        let mut row = 0;
        while row < tables[table].len() {
            all[next] = tables[table][row];
            next += 1;
            row += 1;
        }
        table += 1;
    }
    all
}

/// The commands that are not in `types/rows.rs`, by group.
#[rustfmt::skip]
const GENERAL: &[Spec] = &[
    row("get", 2, READ | FAST | VALUES, ONE, "string", "key",
        "The value of a key.", strings::get)
        .inside(strings::get),
    row("set", -3, WRITE | VALUES, ONE, "string",
        "key value [NX|XX|IFEQ value] [GET] \
         [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL]",
        "Sets a key, with optional conditions and expiry.", set::set)
        .inside(set::set)
        .atomically(set::conditional),
    row("setex", 4, WRITE | VALUES, ONE, "string", "key seconds value",
        "Sets a key that expires after some seconds.", set::setex)
        .inside(set::setex),
    row("psetex", 4, WRITE | VALUES, ONE, "string", "key milliseconds value",
        "Sets a key that expires after some milliseconds.", set::psetex)
        .inside(set::psetex),
    row("setnx", 3, WRITE | FAST | VALUES, ONE, "string", "key value",
        "Sets a key if it does not exist.", atomic::execute).atomically(atomic::setnx),
    row("mset", -3, WRITE | VALUES, PAIRS, "string", "key value [key value ...]",
        "Sets several keys together.", set::mset)
        .inside(set::mset),
    row("mget", -2, READ | FAST | VALUES, ALL, "string", "key [key ...]",
        "The values of several keys.", strings::mget)
        .inside(strings::mget),
    row("getset", 3, WRITE | FAST | VALUES, ONE, "string", "key value",
        "Sets a key and returns its old value.", atomic::execute).atomically(atomic::getset),
    row("getdel", 2, WRITE | FAST | VALUES, ONE, "string", "key",
        "Deletes a key and returns its value.", atomic::execute).atomically(atomic::getdel),
    row("delex", -2, WRITE | FAST | VALUES, ONE, "string", "key [IFEQ value]",
        "Deletes a key if it has a value.", atomic::execute).atomically(atomic::delex),
    row("getex", -2, WRITE | FAST | VALUES, ONE, "string",
        "key [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST]",
        "The value of a key. Can change the key's expiry.", strings::getex)
        .inside(strings::getex),
    row("incr", 2, WRITE | FAST | VALUES, ONE, "string", "key",
        "Adds one to a number.", atomic::execute).atomically(atomic::incr),
    row("decr", 2, WRITE | FAST | VALUES, ONE, "string", "key",
        "Subtracts one from a number.", atomic::execute).atomically(atomic::decr),
    row("incrby", 3, WRITE | FAST | VALUES, ONE, "string", "key increment",
        "Adds to a number.", atomic::execute).atomically(atomic::incrby),
    row("decrby", 3, WRITE | FAST | VALUES, ONE, "string", "key decrement",
        "Subtracts from a number.", atomic::execute).atomically(atomic::decrby),
    row("incrbyfloat", 3, WRITE | FAST | VALUES, ONE, "string", "key increment",
        "Adds a floating-point number to a number.", atomic::execute)
        .atomically(atomic::incrbyfloat),
    row("append", 3, WRITE | FAST | VALUES, ONE, "string", "key value",
        "Adds bytes to the end of a value.", atomic::execute).atomically(atomic::append),
    row("strlen", 2, READ | FAST | VALUES, ONE, "string", "key",
        "The length of a value.", strings::strlen)
        .inside(strings::strlen),
    row("getrange", 4, READ | VALUES, ONE, "string", "key start end",
        "A part of a value.", ranges::getrange)
        .inside(ranges::getrange),
    row("substr", 4, READ | VALUES, ONE, "string", "key start end",
        "A part of a value, as GETRANGE.", ranges::getrange)
        .inside(ranges::getrange),
    row("setrange", 4, WRITE | VALUES, ONE, "string", "key offset value",
        "Overwrites a part of a value.", ranges::setrange)
        .inside(ranges::setrange_inside),

    row("lcs", -3, READ | VALUES, BOTH, "string",
        "key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]",
        "The longest common subsequence of two values.", lcs::lcs)
        .inside(lcs::lcs),

    row("del", -2, WRITE, ALL, "generic", "key [key ...]",
        "Deletes keys.", keys::del)
        .inside(keys::del),
    row("unlink", -2, WRITE | FAST, ALL, "generic", "key [key ...]",
        "Deletes keys, as DEL does.", keys::del)
        .inside(keys::del),
    row("exists", -2, READ | FAST, ALL, "generic", "key [key ...]",
        "The number of the given keys that exist.", keys::exists)
        .inside(keys::exists),
    row("touch", -2, READ | FAST, ALL, "generic", "key [key ...]",
        "The number of the given keys that exist, as EXISTS.", keys::exists)
        .inside(keys::exists),
    row("type", 2, READ | FAST, ONE, "generic", "key",
        "The type of a value: string, set or none.", keys::type_of)
        .inside(keys::type_of),
    row("rename", 3, WRITE | VALUES, BOTH, "generic", "key newkey",
        "Renames a key.", rename::rename)
        .inside(rename::rename),
    row("renamenx", 3, WRITE | FAST | VALUES, BOTH, "generic", "key newkey",
        "Renames a key if the new name is free.", rename::renamenx)
        .inside(rename::renamenx),
    row("copy", -3, WRITE | VALUES | ANY_TYPE, BOTH, "generic",
        "source destination [DB destination-db] [REPLACE]",
        "Copies the value of a key to another key.", across::copy)
        .inside(rename::copy),
    row("move", 3, WRITE | FAST | VALUES | ANY_TYPE, ONE, "generic", "key db",
        "Moves a key to another database.", across::move_key),
    row("dump", 2, READ | VALUES, ONE, "generic", "key",
        "A value in the format of Redis's data files.", dump::dump)
        .inside(dump::dump_inside),
    row("restore", -4, WRITE | VALUES | LEADER, ONE, "generic",
        "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
        "Creates a key from what DUMP returned.", dump::restore)
        .inside(dump::restore_inside)
        .listed_in(&[Category::Keyspace, Category::Dangerous]),
    row("expire", -3, WRITE | FAST | VALUES, ONE, "generic", "key seconds [NX|XX|GT|LT]",
        "Lets a key expire after some seconds.", expiry::expire)
        .inside(expiry::expire),
    row("pexpire", -3, WRITE | FAST | VALUES, ONE, "generic", "key milliseconds [NX|XX|GT|LT]",
        "Lets a key expire after some milliseconds.", expiry::pexpire)
        .inside(expiry::pexpire),
    row("expireat", -3, WRITE | FAST | VALUES, ONE, "generic", "key unix-seconds [NX|XX|GT|LT]",
        "Lets a key expire at a time in seconds.", expiry::expireat)
        .inside(expiry::expireat),
    row("pexpireat", -3, WRITE | FAST | VALUES, ONE, "generic",
        "key unix-milliseconds [NX|XX|GT|LT]",
        "Lets a key expire at a time in milliseconds.", expiry::pexpireat)
        .inside(expiry::pexpireat),
    row("ttl", 2, READ | FAST | VALUES, ONE, "generic", "key",
        "The seconds that a key has left.", expiry::ttl)
        .inside(expiry::ttl),
    row("pttl", 2, READ | FAST | VALUES, ONE, "generic", "key",
        "The milliseconds that a key has left.", expiry::pttl)
        .inside(expiry::pttl),
    row("expiretime", 2, READ | FAST | VALUES, ONE, "generic", "key",
        "The expiry time of a key in Unix seconds.", expiry::expiretime)
        .inside(expiry::expiretime),
    row("pexpiretime", 2, READ | FAST | VALUES, ONE, "generic", "key",
        "The expiry time of a key in Unix milliseconds.", expiry::pexpiretime)
        .inside(expiry::pexpiretime),
    row("persist", 2, WRITE | FAST | VALUES, ONE, "generic", "key",
        "Removes the expiry of a key.", expiry::persist)
        .inside(expiry::persist),
    row("scan", -2, READ, NONE, "generic", "cursor [MATCH pattern] [COUNT count] [TYPE type]",
        "Some of the keys, and a cursor for the next call.", scan::scan)
        .inside(scan::scan_inside),
    row("keys", 2, READ, NONE, "generic", "pattern",
        "All keys that match a pattern.", scan::keys)
        .inside(scan::keys_inside)
        .listed_in(&[Category::Keyspace, Category::Dangerous]),
    row("randomkey", 1, READ | VALUES, NONE, "generic", "",
        "A random key.", keys::randomkey),
    row("object", -2, 0, NONE, "generic", "",
        "Details of how a value is stored.", config::incomplete).with(&[
        sub("object|encoding", 3, READ, "key", "The name that Redis has for the encoding.",
            keys::encoding)
        .inside(keys::encoding).on_key(),
        sub("object|refcount", 3, READ, "key", "Always 1: no value is shared.",
            keys::refcount).inside(keys::refcount).on_key(),
        sub("object|help", 2, 0, "", "This text.", introspection::help),
    ]),
    row("wait", 3, 0, NONE, "generic", "numreplicas timeout",
        "Waits until peers have acknowledged this connection's writes.", wait::wait)
        .listed_in(&[Category::Connection]),

    row("multi", 1, FAST | AT_ONCE, NONE, "transactions", "",
        "Begins a transaction.", multi::multi),
    row("exec", 1, AT_ONCE, NONE, "transactions", "",
        "Executes the commands since MULTI together.", multi::exec),
    row("discard", 1, FAST | AT_ONCE, NONE, "transactions", "",
        "Forgets the commands since MULTI.", multi::discard),
    row("watch", -2, READ | FAST | VALUES | AT_ONCE, ALL, "transactions", "key [key ...]",
        "Lets the next EXEC do nothing if one of the keys changes before.", multi::watch),
    row("unwatch", 1, FAST, NONE, "transactions", "",
        "Forgets the watched keys.", multi::unwatch),
    row("eval", -3, WRITE | VALUES, NONE, SCRIPTING, "script numkeys [key ...] [arg ...]",
        "Executes a script in Lua.", scripts::eval).by_caller(scripts::eval_inside),
    row("evalsha", -3, WRITE | VALUES, NONE, SCRIPTING, "sha1 numkeys [key ...] [arg ...]",
        "Executes a loaded script.", scripts::evalsha).by_caller(scripts::evalsha_inside),
    row("eval_ro", -3, READ | VALUES, NONE, SCRIPTING, "script numkeys [key ...] [arg ...]",
        "Executes a script that only reads.", scripts::eval_ro)
        .by_caller(scripts::eval_ro_inside),
    row("evalsha_ro", -3, READ | VALUES, NONE, SCRIPTING, "sha1 numkeys [key ...] [arg ...]",
        "Executes a loaded script that only reads.", scripts::evalsha_ro)
        .by_caller(scripts::evalsha_inside),
    row("fcall", -3, WRITE | VALUES, NONE, SCRIPTING, "function numkeys [key ...] [arg ...]",
        "Calls a function of a library.", functions::fcall).by_caller(functions::fcall_inside),
    row("fcall_ro", -3, READ | VALUES, NONE, SCRIPTING, "function numkeys [key ...] [arg ...]",
        "Calls a function that only reads.", functions::fcall)
        .by_caller(functions::fcall_inside),
    row("function", -2, 0, NONE, SCRIPTING, "",
        "Libraries of functions in Lua.", config::incomplete).with(functions::SUBCOMMANDS),
    row("script", -2, 0, NONE, SCRIPTING, "",
        "Loaded scripts.", config::incomplete).with(&[
        sub("script|load", 3, 0, "script", "Loads a script on every node.", scripts::load),
        sub("script|exists", -3, 0, "sha1 [sha1 ...]", "Tests for each script if it is loaded.",
            scripts::exists),
        sub("script|kill", 2, 0, "", "Ends the scripts that run on this node.", scripts::kill),
        sub("script|flush", -2, 0, "[ASYNC|SYNC]", "Forgets all scripts.", scripts::flush),
        sub("script|help", 2, 0, "", "This text.", introspection::help),
    ]),

    row("dbsize", 1, READ | FAST, NONE, "server", "",
        "The number of keys.", keys::dbsize)
        .inside(keys::dbsize_inside)
        .listed_in(&[Category::Keyspace]),
    row("flushdb", -1, WRITE, NONE, "server", "[ASYNC|SYNC]",
        "Deletes every key of the selected table.", flush::flushdb)
        .inside(scan::flushdb_inside)
        .listed_in(&[Category::Keyspace, Category::Dangerous]),
    row("flushall", -1, WRITE, NONE, "server", "[ASYNC|SYNC]",
        "Deletes every key of the selected table and of all numbered ones.", flush::flushall)
        .listed_in(&[Category::Keyspace, Category::Dangerous]),
    row("time", 1, FAST, NONE, "server", "",
        "The time in Unix seconds and microseconds.", greeting::time)
        .inside(greeting::time_inside),
    row("role", 1, FAST | ADMIN, NONE, "server", "",
        "Always master, because every node takes writes.", greeting::role),
    row("memory", -2, 0, NONE, "server", "",
        "Use of memory.", config::incomplete).with(&[
        sub("memory|usage", -3, READ, "key [SAMPLES count]", "The bytes that a key takes, about.",
            keys::memory_usage).inside(keys::memory_usage).on_key(),
        sub("memory|help", 2, 0, "", "This text.", introspection::help),
    ]),
    row("cluster", -2, 0, NONE, "cluster", "subcommand",
        "Always refused: this is no Redis Cluster.", config::no_cluster),
    row("readonly", 1, FAST, NONE, "connection", "",
        "Always refused: this is no Redis Cluster.", config::no_cluster),
    row("readwrite", 1, FAST, NONE, "connection", "",
        "Always refused: this is no Redis Cluster.", config::no_cluster),
    row("asking", 1, FAST, NONE, "connection", "",
        "Always refused: this is no Redis Cluster.", config::no_cluster),
    row("module", -2, 0, NONE, "server", "",
        "Modules, of which there are none.", config::incomplete).with(&[
        sub("module|list", 2, ADMIN, "", "Always empty.", config::no_modules),
        sub("module|help", 2, 0, "", "This text.", introspection::help),
    ]),
    row("info", -1, 0, NONE, "server", "[section ...]",
        "Statistics of the server.", info::info)
        .listed_in(&[Category::Dangerous]),
    row("command", -1, 0, NONE, "server", "",
        "Describes the commands.", introspection::command)
        .listed_in(&[Category::Connection]).with(&[
        sub("command|count", 2, 0, "", "The number of commands.", introspection::count),
        sub("command|docs", -2, 0, "[command-name ...]", "Summaries of commands.",
            introspection::docs),
        sub("command|info", -2, 0, "[command-name ...]", "Arity, flags and keys of commands.",
            introspection::info),
        sub("command|list", -2, 0, "[FILTERBY MODULE name|ACLCAT category|PATTERN pattern]",
            "The names of the commands.", introspection::list),
        sub("command|getkeys", -4, 0, "command [arg [arg ...]]", "The keys in a command.",
            introspection::get_keys),
        sub("command|help", 2, 0, "", "This text.", introspection::help),
    ]),
    row("config", -2, 0, NONE, "server", "",
        "Settings, under Redis's names.", config::incomplete).with(&[
        sub("config|get", -3, ADMIN, "pattern [pattern ...]", "Settings that match a pattern.",
            config::get),
        sub("config|set", -4, ADMIN, "parameter value [parameter value ...]",
            "Changes settings. Most are given when the node starts.", config::set),
        sub("config|resetstat", 2, ADMIN, "", "Sets the counters of INFO to 0.",
            config::reset_counters),
        sub("config|help", 2, 0, "", "This text.", introspection::help),
    ]),
    row("acl", -2, 0, NONE, "server", "",
        "Users and their rights, on every node.", config::incomplete).with(acl::SUBCOMMANDS),
    row("slowlog", -2, 0, NONE, "server", "",
        "The latest commands that took long.", config::incomplete).with(&[
        sub("slowlog|get", -2, ADMIN, "[count]", "The entries, the newest first.",
            diagnostics::slow_log),
        sub("slowlog|len", 2, ADMIN, "", "The number of entries.", diagnostics::slow_log_len),
        sub("slowlog|reset", 2, ADMIN, "", "Deletes the entries.", diagnostics::slow_log_reset),
        sub("slowlog|help", 2, 0, "", "This text.", introspection::help),
    ]),
    row("monitor", 1, ADMIN, NONE, "server", "",
        "Shows the commands of all clients of this node.", diagnostics::monitor),
    row("latency", -2, 0, NONE, "server", "",
        "The times that commands take.", config::incomplete).with(&[
        sub("latency|latest", 2, ADMIN, "", "The latest and the longest time of slow commands.",
            diagnostics::latest),
        sub("latency|history", 3, ADMIN, "event", "The seconds in which commands were slow.",
            diagnostics::history),
        sub("latency|reset", -2, ADMIN, "[event [event ...]]", "Forgets slow commands.",
            diagnostics::reset),
        sub("latency|doctor", 2, ADMIN, "", "Slow commands in words.", diagnostics::doctor),
        sub("latency|histogram", -2, ADMIN, "[command [command ...]]",
            "The calls of commands by their duration.", diagnostics::histogram),
        sub("latency|help", 2, 0, "", "This text.", introspection::help),
    ]),
    row("tombolo", -2, 0, NONE, "server", "",
        "Commands that Redis does not have.", config::incomplete).with(tables::SUBCOMMANDS),

    row("publish", 3, FAST, NONE, "pubsub", "channel message",
        "Sends a message to the subscribers of a channel, on all nodes.", pubsub::publish)
        .inside(pubsub::publish_inside),
    row("subscribe", -2, LISTENING, NONE, "pubsub", "channel [channel ...]",
        "Listens to channels.", pubsub::subscribe),
    row("psubscribe", -2, LISTENING, NONE, "pubsub", "pattern [pattern ...]",
        "Listens to all channels that match patterns.", pubsub::psubscribe),
    row("unsubscribe", -1, LISTENING, NONE, "pubsub", "[channel [channel ...]]",
        "Ends subscriptions to channels.", pubsub::unsubscribe),
    row("punsubscribe", -1, LISTENING, NONE, "pubsub", "[pattern [pattern ...]]",
        "Ends subscriptions to patterns.", pubsub::punsubscribe),
    row("spublish", 3, FAST, ONE, "pubsub", "shardchannel message",
        "Sends a message to the subscribers of a shard channel, on all nodes.", pubsub::publish)
        .inside(pubsub::publish_inside),
    row("ssubscribe", -2, LISTENING, ALL, "pubsub", "shardchannel [shardchannel ...]",
        "Listens to shard channels.", pubsub::ssubscribe),
    row("sunsubscribe", -1, LISTENING, ALL, "pubsub", "[shardchannel [shardchannel ...]]",
        "Ends subscriptions to shard channels.", pubsub::sunsubscribe),
    row("pubsub", -2, 0, NONE, "pubsub", "",
        "Channels with subscribers on any linked node.", config::incomplete).with(&[
        sub("pubsub|channels", -2, 0, "[pattern]", "The channels that have subscribers.",
            pubsub::channels),
        sub("pubsub|numsub", -2, 0, "[channel [channel ...]]",
            "The number of subscribers of channels.", pubsub::numsub),
        sub("pubsub|numpat", 2, 0, "", "The number of patterns that have subscribers.",
            pubsub::numpat),
        sub("pubsub|shardchannels", -2, 0, "[pattern]",
            "The shard channels that have subscribers.", pubsub::shard_channels),
        sub("pubsub|shardnumsub", -2, 0, "[shardchannel [shardchannel ...]]",
            "The number of subscribers of shard channels.", pubsub::shard_numsub),
        sub("pubsub|help", 2, 0, "", "This text.", introspection::help).listed_in(&[]),
    ]),

    row("ping", -1, FAST | LISTENING, NONE, "connection", "[message]",
        "Replies PONG, or the message.", greeting::ping)
        .inside(greeting::pong),
    row("echo", 2, FAST, NONE, "connection", "message",
        "Replies with the message.", greeting::echo)
        .inside(greeting::echo),
    row("hello", -1, FAST | NO_AUTH, NONE, "connection",
        "[protover [AUTH username password] [SETNAME clientname]]",
        "Chooses the version of the protocol.", greeting::hello),
    row("auth", -2, FAST | NO_AUTH, NONE, "connection", "[username] password",
        "Authenticates the connection.", greeting::auth),
    row("select", 2, FAST, NONE, "connection", "index|table",
        "Selects a table by its number or its name.", greeting::select).by_caller(inside::select),
    row("quit", -1, FAST | NO_AUTH | LISTENING | AT_ONCE, NONE, "connection", "",
        "Ends the connection.", greeting::quit),
    row("reset", 1, FAST | NO_AUTH | LISTENING | AT_ONCE, NONE, "connection", "",
        "Resets the connection to its initial state.", greeting::reset),
    row("client", -2, 0, NONE, "connection", "",
        "Information about connections.", config::incomplete).with(clients::SUBCOMMANDS),
];
