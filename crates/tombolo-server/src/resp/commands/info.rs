//! The commands with which the server describes itself: its statistics, its slow commands, and its
//! command table.
//!
//! # `INFO`
//!
//! The sections and field names are those of Redis. Client libraries and exporters parse these
//! fields, so those that have no meaning here, such as the counts of forks, are reported as 0. The
//! section `Tombolo` adds the state of the cluster.
//!
//! # `SLOWLOG`, `LATENCY` and `MONITOR`
//!
//! With these commands, an operator finds slow or unexpected commands. The handlers only format
//! what `resp::statistics` and `resp::clients` have collected. They cover the commands that this
//! node has received from its own clients. For example, an `INCR` that node B forwards to the
//! leader A appears in `MONITOR` on B, and not on A.
//!
//! # `COMMAND`
//!
//! `COMMAND` describes the command table to clients. Client libraries and proxies use it to find
//! the keys of a command. For example, `COMMAND GETKEYS MSET a 1 b 2` replies `a` and `b`, and
//! `redis-cli` takes its hints from `COMMAND DOCS`. All replies are generated from the entries of
//! the command table, so a new command needs no change here.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::process;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use tombolo_io::disk;
use tombolo_node::status::StrictStatus;
use tombolo_node::{Kind, RawTable};
use tombolo_redis::protocol::{Args, Command, Failure, ReplyBuffer, parse_i64};
use tombolo_redis::spec::{
    ADMIN, Category, CommandResult, FAST, Group, Keys, NO_AUTH, READ, Scope, Spec, WHILE_JOINING,
    WRITE,
};
use tombolo_redis::{CommandTable, REDIS_VERSION};

use super::entry::{CommandEntry, help, keep_matching, now};
use super::sentinel;
use crate::resp::scripts::ScriptStore;
use crate::resp::server::ServerState;
use crate::resp::session::Session;
use crate::resp::session::subscriptions::SubscriptionKind;
use crate::resp::statistics::SlowLogEntry;
use crate::time::{millis, unix_millis};

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    now(info, Spec::server("info", -1, WHILE_JOINING, Group::Server, "[section ...]",
        "Returns information and statistics about the server.").listed_in(&[Category::Dangerous])),
];

type Section = fn(&Session, &mut String) -> fmt::Result;

/// The smallest group that includes a section: `INFO`, `INFO all` or `INFO everything`.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum SectionGroup {
    Default,
    All,
    Everything,
}

const SECTIONS: [(&str, SectionGroup, Section); 13] = [
    ("Server", SectionGroup::Default, server),
    ("Clients", SectionGroup::Default, clients),
    ("Memory", SectionGroup::Default, memory),
    ("Persistence", SectionGroup::Default, persistence),
    ("Stats", SectionGroup::Default, stats),
    ("Replication", SectionGroup::Default, replication),
    ("CPU", SectionGroup::Default, cpu),
    ("Commandstats", SectionGroup::All, command_stats),
    ("Errorstats", SectionGroup::Default, error_stats),
    ("Latencystats", SectionGroup::All, latency_stats),
    ("Cluster", SectionGroup::Default, cluster),
    // This section inspects every table, which is too costly for the INFO that clients send on
    // connect.
    ("Tombolo", SectionGroup::Everything, tombolo),
    ("Keyspace", SectionGroup::Default, keyspace),
];

fn info(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_wanted = |name: &str, group: SectionGroup| {
        let means = |arg: &[u8]| match arg.to_ascii_lowercase().as_slice() {
            b"default" => group == SectionGroup::Default,
            b"all" => group <= SectionGroup::All,
            b"everything" => true,
            arg => name.as_bytes().eq_ignore_ascii_case(arg),
        };
        if args.len() == 1 { means(b"default") } else { args.from(1).any(means) }
    };
    let mut sections = Vec::new();
    if let Some(sentinel) = session.sentinel() {
        let all = sentinel::info(session, sentinel).into_iter();
        sections.extend(all.filter(|(name, _)| is_wanted(name, SectionGroup::Default)));
    } else {
        for (name, _, write) in SECTIONS.iter().filter(|(name, group, _)| is_wanted(name, *group)) {
            let mut lines = String::new();
            // Writing to a string cannot fail.
            let _ = write(session, &mut lines);
            sections.push((*name, lines));
        }
    }
    let sections = sections.iter().map(|(name, lines)| format!("# {name}\r\n{lines}"));
    let text = sections.collect::<Vec<_>>().join("\r\n");
    reply.verbatim(&text);
    Ok(())
}

fn server(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    let uptime = server.run_info().uptime().as_secs();
    write!(text, "redis_version:{REDIS_VERSION}\r\n")?;
    write!(text, "tombolo_version:{}\r\n", env!("CARGO_PKG_VERSION"))?;
    write!(text, "node:{}\r\n", server.node().name())?;
    write!(text, "redis_mode:standalone\r\n")?;
    write!(text, "os:{} {}\r\n", std::env::consts::OS, std::env::consts::ARCH)?;
    write!(text, "arch_bits:{}\r\n", usize::BITS)?;
    write!(text, "process_id:{}\r\n", process::id())?;
    write!(text, "run_id:{}\r\n", server.run_info().run_id())?;
    write!(text, "tcp_port:{}\r\n", server.run_info().port())?;
    write!(text, "server_time_usec:{}\r\n", unix_millis() * 1000)?;
    write!(text, "uptime_in_seconds:{uptime}\r\n")?;
    write!(text, "uptime_in_days:{}\r\n", uptime / 86_400)?;
    let executable = std::env::current_exe().unwrap_or_default();
    write!(text, "executable:{}\r\n", executable.display())
}

fn clients(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    write!(text, "connected_clients:{}\r\n", server.clients().registry().len())?;
    write!(text, "maxclients:{}\r\n", server.settings().max_connections)?;
    write!(text, "blocked_clients:{}\r\n", server.clients().blocked().count())?;
    let [subscribed, watching] = server.clients().registry().subscribed_and_watching();
    write!(text, "pubsub_clients:{subscribed}\r\nwatching_clients:{watching}\r\n")?;
    write!(text, "tracking_clients:{}\r\n", server.notifier().caches.count())?;
    write!(text, "cluster_connections:0\r\n")
}

fn memory(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    let memory = server.node().memory();
    let used = memory.used;
    let resident = read_proc_size("/proc/self/status", "VmRSS:").unwrap_or(used);
    let peak = server.peak_memory().max(used);
    let sizes = [
        ("used_memory", Some(used)),
        ("used_memory_rss", Some(resident)),
        ("used_memory_peak", Some(peak)),
        ("total_system_memory", read_proc_size("/proc/meminfo", "MemTotal:")),
        ("maxmemory", Some(memory.limit.unwrap_or(0))),
    ];
    for (name, bytes) in sizes.into_iter().filter_map(|(name, bytes)| Some((name, bytes?))) {
        write!(text, "{name}:{bytes}\r\n{name}_human:{}\r\n", human_size(bytes))?;
    }
    write!(text, "used_memory_peak_perc:{:.2}%\r\n", 100.0 * used as f64 / peak.max(1) as f64)?;
    write!(text, "mem_fragmentation_bytes:{}\r\n", resident.cast_signed() - used.cast_signed())?;
    zeros(text, "mem_clients_slaves mem_replication_backlog mem_aof_buffer active_defrag_running")?;
    write!(text, "mem_clients_normal:{}\r\n", memory.clients)?;
    write!(text, "mem_fragmentation_ratio:{:.2}\r\n", resident as f64 / used.max(1) as f64)?;
    let policy = server.default_table().config().evict;
    write!(text, "maxmemory_policy:{policy}\r\n")?;
    let (libraries, functions) = server.libraries().counts();
    write!(text, "number_of_cached_scripts:{}\r\n", ScriptStore(server.node()).count())?;
    write!(text, "number_of_functions:{functions}\r\nnumber_of_libraries:{libraries}\r\n")
}

/// Writes a size as Redis does: `512B`, `1.50M`.
fn human_size(bytes: u64) -> String {
    let units = [('T', 1u64 << 40), ('G', 1 << 30), ('M', 1 << 20), ('K', 1 << 10)];
    match units.into_iter().find(|(_, size)| bytes >= *size) {
        Some((unit, size)) => format!("{:.2}{unit}", bytes as f64 / size as f64),
        None => format!("{bytes}B"),
    }
}

/// Returns a size in bytes from a file of the kernel. Known on Linux only.
fn read_proc_size(file: &str, name: &str) -> Option<u64> {
    let status = disk::read_to_string(file).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes * 1024)
}

/// Writes fields that are always 0, such as the counts of forks and replicas.
fn zeros(text: &mut String, names: &str) -> fmt::Result {
    names.split(' ').try_for_each(|name| write!(text, "{name}:0\r\n"))
}

/// The numbered tables that exist, with their numbers.
fn databases(server: &ServerState) -> impl Iterator<Item = (usize, RawTable)> {
    let names = server.databases().into_iter().enumerate();
    names.filter_map(|(number, name)| Some((number, server.node().raw_table(&name)?)))
}

/// Writes the section `Persistence`, which says whether the node is loading. Clients delay their
/// first command until loading ends. So a table that can never load, because of a configuration
/// mismatch, does not count as loading.
fn persistence(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    let is_open = databases(server).all(|(_, table)| table.is_writable());
    let tables = if is_open { Vec::new() } else { server.node().status().tables };
    let loading = tables.iter().any(|table| !table.writable && table.config_mismatch.is_none());
    write!(text, "loading:{}\r\n", u8::from(loading))?;
    if loading {
        let progress = tables.iter().filter_map(|table| table.progress.as_ref());
        let longest = progress.filter_map(|it| it.remaining).max().unwrap_or_default();
        // Clients retry after this time, so it must not be 0.
        write!(text, "loading_eta_seconds:{}\r\n", longest.as_millis().div_ceil(1000).max(1))?;
    }
    write!(text, "rdb_changes_since_last_save:{}\r\n", server.node().unsaved_writes())?;
    let snapshots = server.node().snapshots().unwrap_or_default();
    // As in Redis, the start counts as a save.
    let saved = snapshots.saved_until.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    write!(
        text,
        "rdb_last_save_time:{}\r\n",
        saved.map_or(server.run_info().start_time(), |since| since.as_secs())
    )?;
    let status = if snapshots.error.is_some() { "err" } else { "ok" };
    write!(text, "rdb_last_bgsave_status:{status}\r\n")?;
    zeros(text, "rdb_bgsave_in_progress async_loading aof_enabled")?;
    zeros(text, "aof_rewrite_in_progress aof_rewrite_scheduled")?;
    write!(text, "aof_last_bgrewrite_status:ok\r\naof_last_write_status:ok\r\n")
}

fn stats(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    let counters = server.counters();
    let counters = [
        ("total_connections_received", &counters.connections),
        ("total_commands_processed", &counters.commands),
        ("instantaneous_ops_per_sec", &counters.commands_per_second),
        ("rejected_connections", &counters.rejected_connections),
        ("keyspace_hits", &counters.hits),
        ("keyspace_misses", &counters.misses),
        ("total_net_input_bytes", &counters.received_bytes),
        ("total_net_output_bytes", &counters.sent_bytes),
    ];
    for (name, counter) in counters {
        write!(text, "{name}:{}\r\n", counter.load(Ordering::Relaxed))?;
    }
    for (name, rate) in ["input", "output"].into_iter().zip(&server.counters().bytes_per_second) {
        let rate = rate.load(Ordering::Relaxed) as f64 / 1024.0;
        write!(text, "instantaneous_{name}_kbps:{rate:.2}\r\n")?;
    }
    zeros(text, "sync_full sync_partial_ok sync_partial_err")?;
    zeros(text, "total_forks latest_fork_usec migrate_cached_sockets")?;
    let expired: u64 = databases(server).map(|(_, table)| table.expired()).sum();
    let memory = server.node().memory();
    write!(text, "expired_keys:{expired}\r\nevicted_keys:{}\r\n", memory.evicted)?;
    write!(text, "evicted_clients:{}\r\n", memory.evicted_clients)?;
    let topics = server.node().topics();
    let count =
        |kind: SubscriptionKind| topics.keys().filter_map(|topic| kind.channel(topic)).count();
    write!(text, "pubsub_channels:{}\r\n", count(SubscriptionKind::Channel))?;
    write!(text, "pubsub_patterns:{}\r\n", server.node().topic_patterns().len())?;
    write!(text, "pubsubshard_channels:{}\r\n", count(SubscriptionKind::Shard))?;
    let [keys, copies] = server.notifier().cached_counts();
    write!(text, "tracking_total_keys:{keys}\r\ntracking_total_items:{copies}\r\n")?;
    write!(text, "tracking_total_prefixes:{}\r\n", server.notifier().caches.prefixes())?;
    for (name, total) in server.settings().refusals.totals() {
        write!(text, "acl_access_denied_{name}:{total}\r\n")?;
    }
    let errors: u64 = server.statistics().errors().values().sum();
    write!(text, "total_error_replies:{errors}\r\n")
}

fn command_stats(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    for (name, stats) in server.statistics().used() {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let calls = load(&stats.calls);
        // Measured in nanoseconds, because most commands take less than a microsecond.
        let micros = load(&stats.nanos) as f64 / 1e3;
        let each = if calls == 0 { 0.0 } else { micros / calls as f64 };
        let rejected = load(&stats.rejected);
        let failed = load(&stats.failed);
        write!(
            text,
            "cmdstat_{name}:calls={calls},usec={micros:.0},usec_per_call={each:.2},\
             rejected_calls={rejected},failed_calls={failed}\r\n"
        )?;
    }
    Ok(())
}

fn error_stats(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    let errors = server.statistics().errors();
    errors.iter().try_for_each(|(code, count)| write!(text, "errorstat_{code}:count={count}\r\n"))
}

fn latency_stats(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    for (name, stats) in server.statistics().used() {
        let Some(durations) = stats.durations.get() else { continue };
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|share| durations.percentile(share));
        write!(
            text,
            "latency_percentiles_usec_{name}:p50={p50:.3},p99={p99:.3},p99.9={p999:.3}\r\n"
        )?;
    }
    Ok(())
}

/// Reports the processor time of the entire process. Known on Linux only.
fn cpu(_: &Session, text: &mut String) -> fmt::Result {
    let Some((user, system)) = processor_ticks() else { return Ok(()) };
    // Linux counts these times in hundredths of a second on all current architectures.
    for (name, ticks) in [("used_cpu_sys", system), ("used_cpu_user", user)] {
        write!(text, "{name}:{}.{:02}0000\r\n", ticks / 100, ticks % 100)?;
        write!(text, "{name}_children:0.000000\r\n")?;
    }
    Ok(())
}

fn processor_ticks() -> Option<(u64, u64)> {
    let stat = disk::read_to_string("/proc/self/stat").ok()?;
    // The second field is the process name in parentheses, and may contain spaces.
    let (_, fields) = stat.rsplit_once(')')?;
    // The remaining text starts at field 3, the state. Fields 14 and 15 are user and system time.
    let mut times = fields.split_whitespace().skip(11).map(str::parse);
    Some((times.next()?.ok()?, times.next()?.ok()?))
}

fn cluster(_: &Session, text: &mut String) -> fmt::Result {
    write!(text, "cluster_enabled:0\r\n")
}

fn replication(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    match session.role() {
        "master" => write!(text, "role:master\r\n")?,
        role => write!(text, "role:{role}\r\nmaster_link_status:up\r\nslave_read_only:0\r\n")?,
    }
    zeros(text, "connected_slaves master_repl_offset repl_backlog_active repl_backlog_histlen")?;
    write!(
        text,
        "master_failover_state:no-failover\r\nmaster_replid:{}\r\n",
        server.run_info().run_id()
    )?;
    write!(text, "catching_up:{}\r\n", u8::from(!server.node().catching_up().is_empty()))?;
    write!(text, "tombolo_links:{}\r\n", server.node().other_nodes().len())
}

fn tombolo(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    let status = server.node().status();
    write!(text, "cluster:{}\r\n", status.cluster)?;
    write!(text, "cluster_address:{}\r\n", status.address)?;
    write!(text, "cluster_state:{}\r\n", status.cluster_state)?;
    write!(text, "summary:{}\r\n", status.summary)?;
    write!(text, "nodes:{}\r\n", status.nodes.len())?;
    for (at, site) in status.sites.iter().enumerate() {
        let name = &site.name;
        let nodes = site.nodes.len();
        let lag = site.lag.as_millis();
        write!(text, "site{at}:name={name},nodes={nodes},lag_ms={lag}\r\n")?;
    }
    status.strict.iter().try_for_each(|group| strict(group, text))?;
    // Write one line per table, so that tools which parse Redis's INFO can show the tables.
    for table in &status.tables {
        write!(
            text,
            "table_{}:records={},fingerprint={:016x},complete={}\r\n",
            table.name, table.records, table.fingerprint, table.complete
        )?;
    }
    Ok(())
}

fn strict(group: &StrictStatus, text: &mut String) -> fmt::Result {
    write!(text, "strict_available:{}\r\n", u8::from(group.unavailable.is_none()))?;
    write!(text, "strict_alarms:{}\r\n", group.alarms.len())?;
    write!(text, "strict_leader:{}\r\n", group.leader.as_deref().unwrap_or_default())?;
    for (at, node) in group.nodes.iter().enumerate() {
        let name = &node.name;
        let lag = node.lag.map_or("-1".to_owned(), |lag| lag.to_string());
        let [votes, up] = [node.votes, node.up].map(u8::from);
        write!(text, "strict_node{at}:name={name},votes={votes},up={up},lag={lag}\r\n")?;
    }
    Ok(())
}

/// Lists the numbered tables that are not empty, as Redis does.
fn keyspace(session: &Session, text: &mut String) -> fmt::Result {
    let server = session.server();
    for (database, table) in databases(server) {
        let KeyspaceStats { keys, expires, average_ttl } = KeyspaceStats::of(&table);
        if keys > 0 {
            write!(text, "db{database}:keys={keys},expires={expires},avg_ttl={average_ttl}\r\n")?;
        }
    }
    Ok(())
}

/// Number of keys in one step of the scan from which [`KeyspaceStats`] takes its sample.
const KEYS_PER_SAMPLE_STEP: usize = 1024;
/// Maximum number of steps of that scan. If they reach the end of the table, the figures are exact.
const MAX_SAMPLE_STEPS: usize = 4;

/// The number and the expiry of a table's keys, for the section `Keyspace`. In a bag every value
/// counts.
///
/// For a large table the figures are estimates: expired keys count until they are freed, and
/// expiries come from a sample.
#[derive(Debug, Default, PartialEq, Eq)]
struct KeyspaceStats {
    keys: usize,
    /// Number of keys that will expire.
    expires: usize,
    /// Average remaining time to live of the expiring keys, in milliseconds.
    average_ttl: u64,
}

impl KeyspaceStats {
    fn of(table: &RawTable) -> KeyspaceStats {
        let now = unix_millis();
        let mut sample = KeyspaceStats::default();
        let mut left = 0u64;
        let mut add_sample = |expires: Option<SystemTime>| {
            sample.keys += 1;
            sample.expires += usize::from(expires.is_some());
            left = left.saturating_add(expires.map_or(0, millis).saturating_sub(now));
        };
        let has_all_strings = scan_sample(|cursor| {
            table.scan(cursor, KEYS_PER_SAMPLE_STEP, |_, it| add_sample(it.expires))
        });
        let mut expiries = Vec::new();
        let has_all_collections = table.read_transaction(|at| {
            expiries.clear();
            scan_sample(|cursor| {
                at.scan_stored_collections(cursor, KEYS_PER_SAMPLE_STEP, |_, collection| {
                    expiries.push(collection.expires())
                })
            })
        });
        expiries.into_iter().for_each(add_sample);
        sample.average_ttl = left / sample.expires.max(1) as u64;
        if has_all_strings && has_all_collections {
            return sample;
        }
        // Keys are scanned in the order of their hashes, so that the first ones are a fair sample.
        let keys = if !table.is_typed() && table.kind() != Kind::Bag {
            table.read_transaction(|at| at.keys())
        } else {
            table.len()
        };
        let share = sample.expires as f64 / sample.keys.max(1) as f64;
        KeyspaceStats { keys, expires: (share * keys as f64) as usize, ..sample }
    }
}

/// Runs up to [`MAX_SAMPLE_STEPS`] steps of a scan. Returns true if the scan has reached its end.
fn scan_sample(mut step: impl FnMut(u64) -> u64) -> bool {
    let mut cursor = 0;
    (0..MAX_SAMPLE_STEPS).any(|_| {
        cursor = step(cursor);
        cursor == 0
    })
}

// `SLOWLOG`, `LATENCY` and `MONITOR`.

#[rustfmt::skip]
pub(super) const DIAGNOSTIC_COMMANDS: &[CommandEntry] = &[
    help(Spec::container("slowlog", Group::Server, "Inspects the log of slow commands.")),
    now(slow_log, Spec::server("slowlog|get", -2, ADMIN, Group::Server, "[count]",
        "Returns the entries, the newest first.")),
    now(slow_log_len, Spec::server("slowlog|len", 2, ADMIN, Group::Server, "",
        "Returns the number of entries.")),
    now(slow_log_reset, Spec::server("slowlog|reset", 2, ADMIN, Group::Server, "",
        "Deletes the entries.")),
    help(Spec::help("slowlog|help", Group::Server)),
    now(monitor, Spec::server("monitor", 1, ADMIN, Group::Server, "",
        "Streams the commands of all clients of this node.").scope(|_| Scope::All)),
    help(Spec::container("latency", Group::Server, "Inspects the latency of commands.")),
    now(latest, Spec::server("latency|latest", 2, ADMIN, Group::Server, "",
        "Returns the latest and the highest latency of each event.")),
    now(history, Spec::server("latency|history", 3, ADMIN, Group::Server, "event",
        "Returns the latency samples of an event.")),
    now(reset, Spec::server("latency|reset", -2, ADMIN, Group::Server, "[event [event ...]]",
        "Deletes the latency samples.")),
    now(doctor, Spec::server("latency|doctor", 2, ADMIN, Group::Server, "",
        "Returns a human-readable latency report.")),
    now(histogram, Spec::server("latency|histogram", -2, ADMIN, Group::Server,
        "[command [command ...]]", "Returns a latency histogram for each command.")),
    help(Spec::help("latency|help", Group::Server)),
];

/// Number of entries that SLOWLOG GET returns by default.
const DEFAULT_SLOW_LOG_COUNT: i64 = 10;

fn slow_log(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let count = match args.get(2) {
        None => Some(DEFAULT_SLOW_LOG_COUNT),
        Some(count) => parse_i64(count).filter(|count| *count >= -1),
    };
    let refusal = || Failure::other("ERR count should be greater than or equal to -1");
    // A count of -1 means all entries.
    let limit = usize::try_from(count.ok_or_else(refusal)?).unwrap_or(usize::MAX);
    let entries = session.server().statistics().slow_log.latest(limit);
    reply.array(entries.len());
    for SlowLogEntry { number, at, micros, args, address, client } in entries {
        reply.array(6);
        [number, at, micros].into_iter().for_each(|value| reply.unsigned(value));
        reply.each(args.0.iter(), |reply, arg| reply.bulk(arg));
        reply.text(&address);
        reply.text(&client);
    }
    Ok(())
}

fn slow_log_len(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(session.server().statistics().slow_log.len());
    Ok(())
}

fn slow_log_reset(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.server().statistics().slow_log.clear();
    reply.ok();
    Ok(())
}

fn latest(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let events = session.server().statistics().monitor.events();
    reply.array(events.len());
    for (name, samples) in events {
        let (second, millis) = samples.seconds.back().copied().unwrap_or_default();
        reply.array(4);
        reply.text(name);
        [second, millis, samples.max_millis].into_iter().for_each(|value| reply.unsigned(value));
    }
    Ok(())
}

fn history(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let events = session.server().statistics().monitor.events();
    // An unknown event gives an empty history, not an error.
    let is_requested = |name: &&str| name.as_bytes().eq_ignore_ascii_case(args.at(2));
    let found = events.into_iter().find(|(name, _)| is_requested(name));
    let seconds: VecDeque<_> = found.map(|(_, samples)| samples.seconds).unwrap_or_default();
    reply.array(seconds.len());
    for (second, millis) in seconds {
        reply.array(2);
        reply.unsigned(second);
        reply.unsigned(millis);
    }
    Ok(())
}

fn reset(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let names: Vec<&[u8]> = args.from(2).collect();
    reply.count(session.server().statistics().monitor.reset(&names));
    Ok(())
}

fn doctor(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let monitor = &session.server().statistics().monitor;
    let mut text = String::new();
    for (name, samples) in monitor.events() {
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "{name}: slow in {} seconds, {} ms at worst. SLOWLOG GET shows the commands.",
            samples.seconds.len(),
            samples.max_millis
        );
    }
    if text.is_empty() {
        text = match monitor.threshold.load(Ordering::Relaxed) {
            0 => {
                "The latency monitor is off. Turn it on with CONFIG SET latency-monitor-threshold \
                 MILLISECONDS.\n"
            }
            _ => "No command was slower than latency-monitor-threshold.\n",
        }
        .to_owned();
    }
    reply.verbatim(&text);
    Ok(())
}

fn histogram(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_wanted = |name: &str| {
        // The name of a command also selects its subcommands.
        let command = name.split('|').next().unwrap_or_default();
        args.len() == 2
            || args.from(2).any(|arg| {
                [name, command].iter().any(|known| known.as_bytes().eq_ignore_ascii_case(arg))
            })
    };
    let used = session.server().statistics().used();
    let found: Vec<_> = used
        .filter(|(name, _)| is_wanted(name))
        .filter_map(|(name, stats)| Some((name, stats, stats.durations.get()?)))
        .collect();
    reply.map(found.len());
    for (name, stats, durations) in found {
        reply.text(name);
        reply.map(2);
        reply.field("calls").unsigned(stats.calls.load(Ordering::Relaxed));
        reply.text("histogram_usec");
        let powers = durations.by_powers();
        reply.map(powers.len());
        for (limit, calls) in powers {
            reply.unsigned(limit);
            reply.unsigned(calls);
        }
    }
    Ok(())
}

fn monitor(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.start_monitoring();
    reply.ok();
    Ok(())
}

// `COMMAND`.

#[rustfmt::skip]
pub(super) const INTROSPECTION_COMMANDS: &[CommandEntry] = &[
    now(command, Spec::server("command", -1, WHILE_JOINING, Group::Server, "",
        "Describes the commands.").listed_in(&[Category::Connection])),
    now(command_count, Spec::server("command|count", 2, WHILE_JOINING, Group::Server, "",
        "Returns the number of commands.")),
    now(command_docs, Spec::server("command|docs", -2, WHILE_JOINING, Group::Server,
        "[command-name ...]",
        "Returns the documentation of commands.")),
    now(command_info, Spec::server("command|info", -2, WHILE_JOINING, Group::Server,
        "[command-name ...]",
        "Returns the arity, flags and key positions of commands.")),
    now(command_list, Spec::server("command|list", -2, WHILE_JOINING, Group::Server,
        "[FILTERBY MODULE name|ACLCAT category|PATTERN pattern]",
        "Returns the names of the commands.")),
    now(command_get_keys, Spec::server("command|getkeys", -3, WHILE_JOINING, Group::Server,
        "command [arg [arg ...]]", "Returns the keys in a command.")).takes_mib(1),
    help(Spec::help("command|help", Group::Server)),
];

/// The version of Tombolo that `COMMAND DOCS` reports in the field `since` of every command.
const SINCE: &str = "0.1.0";

fn command(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    reply.array(table.commands().count());
    table.commands().for_each(|spec| describe(table, spec, reply));
    Ok(())
}

fn command_count(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    reply.count(table.commands().count());
    Ok(())
}

fn command_info(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    if args.len() == 2 {
        return command(session, args, reply);
    }
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match table.named(name) {
            // Stop early, because a short request can name the same long description many times.
            Some(_) if reply.has_overflowed() => break,
            Some(spec) => describe(table, spec, reply),
            None => reply.null(),
        }
    }
    Ok(())
}

fn command_docs(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    let found: Vec<_> = match args.len() {
        2 => table.commands().collect(),
        _ => args.from(2).filter_map(|name| table.named(name)).collect(),
    };
    reply.map(found.len());
    for spec in found {
        if !reply.has_overflowed() {
            document(table, spec, reply);
        }
    }
    Ok(())
}

fn command_list(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = session.server().commands();
    let mut names: Vec<&Spec> = table.all().iter().collect();
    match (args.get(2), args.get(3), args.len()) {
        (None, ..) => {}
        (Some(by), Some(what), 5) if by.eq_ignore_ascii_case(b"filterby") => {
            let value = args.at(4).to_ascii_lowercase();
            match what.to_ascii_lowercase().as_slice() {
                // The server has no modules, so no command belongs to one.
                b"module" => names.clear(),
                b"aclcat" => {
                    let wanted = Category::find(&value);
                    names.retain(|spec| wanted.is_some_and(|wanted| spec.is_in(wanted)));
                }
                b"pattern" => keep_matching(&mut names, Some(&value), |spec| spec.name)?,
                _ => return Err(Failure::Syntax),
            }
        }
        _ => return Err(Failure::Syntax),
    }
    reply.each(names.iter(), |reply, spec| reply.text(spec.name));
    Ok(())
}

/// Executes COMMAND GETKEYS.
fn command_get_keys(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let table = session.server().commands();
    let command: Command = args.from(2).collect();
    let args = command.args();
    // The three errors use Redis's exact wording, because client libraries match on it.
    let Ok(Some(spec)) = table.resolve(args) else {
        return Err(Failure::other("ERR Invalid command specified"));
    };
    if !spec.has_keys() {
        return Err(Failure::other("ERR The command has no key arguments"));
    }
    if !spec.accepts_arity(args.len()) {
        return Err(Failure::other("ERR Invalid number of arguments specified for command"));
    }
    let keys: Vec<usize> = spec.key_positions(args).collect();
    reply.each(keys.iter(), |reply, at| reply.bulk(args.at(*at)));
    Ok(())
}

/// Writes the ten elements that COMMAND INFO has for a command.
fn describe(table: &CommandTable, spec: &Spec, reply: &mut ReplyBuffer) {
    let Keys(first, last, step) = spec.keys;
    let flags = flags(spec);
    let categories: Vec<Category> = spec.categories().collect();
    reply.array(10);
    reply.text(spec.name);
    reply.integer(spec.arity);
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.simple(flag));
    [first, last, step].iter().for_each(|position| reply.integer(*position));
    reply.set(categories.len());
    categories.iter().for_each(|category| reply.simple(&format!("@{}", category.name())));
    // The next two elements are the command tips and the key specifications. Both stay empty,
    // because clients can find the keys from the positions above.
    reply.set(0);
    reply.set(0);
    reply.set(table.subcommands(spec).len());
    table.subcommands(spec).iter().for_each(|sub| describe(table, sub, reply));
}

fn document(table: &CommandTable, spec: &Spec, reply: &mut ReplyBuffer) {
    reply.text(spec.name);
    reply.map(if table.subcommands(spec).is_empty() { 3 } else { 4 });
    reply.field("summary").text(spec.summary);
    reply.field("since").text(SINCE);
    reply.field("group").text(spec.group.name());
    if !table.subcommands(spec).is_empty() {
        reply.field("subcommands").map(table.subcommands(spec).len());
        table.subcommands(spec).iter().for_each(|sub| document(table, sub, reply));
    }
}

fn flags(spec: &Spec) -> Vec<&'static str> {
    let names = [
        (READ, "readonly"),
        (WRITE, "write"),
        (FAST, "fast"),
        (NO_AUTH, "no_auth"),
        (ADMIN, "admin"),
    ];
    let mut flags: Vec<_> =
        names.into_iter().filter(|(flag, _)| spec.has(*flag)).map(|(_, name)| name).collect();
    if spec.is_in(Category::Blocking) {
        flags.push("blocking");
    }
    if spec.has_movable_keys() {
        flags.push("movablekeys");
    }
    if !spec.is_for_scripts() {
        flags.push("noscript");
    }
    if spec.group == Group::Pubsub {
        flags.push("pubsub");
    }
    if !spec.has(READ | WRITE) {
        // Commands that touch no records also work during a table's initial sync.
        flags.extend(["loading", "stale"]);
    }
    flags
}
