//! The `TOMBOLO` subcommands that manage the cluster, its tables, and their pauses, leases and
//! conflicts.
//!
//! Redis has no commands for these tasks, so Tombolo adds one container command, which any Redis
//! client can send. For example, `TOMBOLO CREATE rooms KIND bag INDEX 4` creates a table that
//! clients select as database 4, and `TOMBOLO STATUS` describes the cluster.
//!
//! The handlers here only parse arguments and encode replies. The operations that HTTP offers too
//! are in [`crate::admin`] and `table_creation`. The other `TOMBOLO` subcommands are in the sibling
//! modules `range` and `wait`, except for `LEASE` and `WITH`, which are data commands of
//! `tombolo-redis`.
//!
//! # Conflicts
//!
//! Suppose that the two sides of a partition have set `color` to `red` and to `blue`, and that the
//! table's policy leaves the conflict unresolved. `CONFLICTS` lists the key, and `SIBLINGS color`
//! returns both values with their dots. `RESOLVE` then replaces the siblings by the client's
//! choice. With its option `IF`, it fails if the siblings have changed since the client read them.
//! `UNDO` reverts a resolution that is in the conflict log.

use std::time::Duration;

use tombolo_node::status::{
    Conflict, KeyVersion, LinkStatus, NodeStatus, PendingMerge, PreviewStatus, SiteStatus,
    StrictStatus, TableStatus, Unresolved,
};
use tombolo_node::{Choice, Policy};
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, name_from_arg, parse_i64, quoted};
use tombolo_redis::spec::{
    ADMIN, Access, Category, CommandResult, Group, Keys, READ, Scope, Spec, WHILE_JOINING,
};
use tombolo_redis::{DATABASES, LEASE_COMMANDS};

use super::config::parse_memory;
use super::entry::{CommandEntry, boxed, data_command, help, later, now};
use crate::admin::{
    self, AdminFailure, DEFAULT_LIST_LIMIT, LeaseListOptions, LeaseView, MAX_LIST_LIMIT,
};
use crate::databases;
use crate::resp::clients::{REFILL_FACTOR, TimedPause};
use crate::resp::session::Session;
use crate::resp::settings::RespSettings;
use crate::resp::{conflict_functions, failure};
use crate::table_spec::{self, ConfigChanges, ConfigField, TableSpec};
use crate::time::millis;
use crate::timeouts::MAX_PAUSE_MILLIS;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    help(Spec::container("tombolo", Group::Server, "Manages tables, nodes, conflicts and leases.")
        .listed_in(&[Category::Operate])),
    now(status, Spec::server("tombolo|status", 2, WHILE_JOINING, Group::Server, "",
        "Returns the status of the cluster as this node sees it.").listed_in(&[Category::Read])),
    now(list, Spec::server("tombolo|tables", 2, 0, Group::Server, "",
        "Lists the tables with their database numbers, configurations and states.")
        .listed_in(&[Category::Read])),
    later(boxed!(create), Spec::server("tombolo|create", -3, ADMIN, Group::Server,
        "name [KIND set|ordered_set|bag] [POLICY policy] [OWNER_DOWN keep|hide] \
         [MERGE auto|manual] [TTL milliseconds] \
         [CONSISTENCY eventual|ordered|zonal|strict] [MAX_MEMORY bytes] [EVICT policy] \
         [ENCODING bytes|typed] [INDEX number]",
        "Creates a table on every node.").scope(|_| Scope::Named(2))),
    later(boxed!(alter), Spec::server("tombolo|alter", -3, ADMIN, Group::Server,
        "name [POLICY policy] [OWNER_DOWN keep|hide] [MERGE auto|manual] [TTL milliseconds|0] \
         [CONSISTENCY eventual|ordered|zonal] [MAX_MEMORY bytes|0] [EVICT policy]",
        "Changes the configuration of a table on every node.").scope(|_| Scope::Named(2))),
    later(boxed!(drop_table), Spec::server("tombolo|drop", 3, ADMIN, Group::Server, "table",
        "Drops a table with all its records, on every node.").scope(|_| Scope::Named(2))),
    now(progress, Spec::server("tombolo|progress", 2, WHILE_JOINING, Group::Server, "",
        "Returns the progress of the tables that are syncing.").listed_in(&[Category::Read])),
    now(converged, Spec::server("tombolo|converged", -2, 0, Group::Server, "[table]",
        "Reports whether tables have the same content on all nodes.").listed_in(&[Category::Read])
        .scope(|_| Scope::Named(2))),
    now(forget, Spec::server("tombolo|forget", 3, ADMIN | WHILE_JOINING, Group::Server, "node",
        "Stops waiting for a node that is down and will not return. Do not use this in a network \
         partition.")),
    later(boxed!(remove), Spec::server("tombolo|remove", 3, ADMIN, Group::Server, "node",
        "Permanently removes another node from the cluster.")),
    now(approve, Spec::server("tombolo|approve", 3, ADMIN, Group::Server, "table",
        "Approves the blocked merge of a table.").scope(|_| Scope::Named(2))),
    now(choose, Spec::server("tombolo|choose", 3, ADMIN, Group::Server, "table",
        "Ends a blocked merge by keeping this side's data, and discarding the other sides' \
         changes.")
        .scope(|_| Scope::Named(2))),
    now(fingerprint, Spec::server("tombolo|fingerprint", -2, 0, Group::Server, "[table]",
        "Returns a checksum of a table, which is equal on nodes with equal content.")
        .listed_in(&[Category::Read])
        .scope(|args| if args.len() > 2 { Scope::Named(2) } else { Scope::Selected })),
    data_command(LEASE_COMMANDS[0]),
    data_command(LEASE_COMMANDS[1]),
    help(Spec::help("tombolo|help", Group::Server)),
];

fn status(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut status = databases::status(session.server().node());
    session.record_permissions().redact_previews(&mut status.tables);
    reply.map(12);
    reply.field("name").text(&status.name);
    reply.field("cluster").text(&status.cluster);
    reply.field("version").text(&status.version);
    reply.field("address").text(&status.address);
    reply.field("summary").text(&status.summary);
    reply.field("leader").text(&status.leader);
    reply.field("rehearsing").boolean(status.rehearsing);
    reply.field("nodes").each(&status.nodes, node);
    reply.field("links").each(&status.links, link);
    reply.field("tables").each(&status.tables, table);
    reply.field("strict").or_null(status.strict.as_ref(), strict);
    reply.field("sites").each(&status.sites, site);
    Ok(())
}

fn site(reply: &mut ReplyBuffer, site: &SiteStatus) {
    reply.map(3);
    reply.field("name").text(&site.name);
    reply.field("nodes").each(&site.nodes, |reply, name| reply.text(name));
    reply.field("lag_ms").unsigned(site.lag.as_millis() as u64);
}

fn strict(reply: &mut ReplyBuffer, group: &StrictStatus) {
    reply.map(8);
    reply.field("leader").or_null(group.leader.as_deref(), ReplyBuffer::text);
    reply.field("unavailable").or_null(group.unavailable.as_deref(), ReplyBuffer::text);
    reply.field("alarms").each(&group.alarms, |reply, alarm| reply.text(alarm));
    reply.field("warnings").each(&group.warnings, |reply, warning| reply.text(warning));
    reply.field("survives").or_null(group.survives.map(u64::from), ReplyBuffer::unsigned);
    reply.field("clock_offset_ms").integer(group.clock_offset_ms);
    reply.field("applied").unsigned(group.applied);
    reply.field("nodes").each(&group.nodes, |reply, node| {
        reply.map(5);
        reply.field("name").text(&node.name);
        reply.field("zone").or_null(node.zone.as_deref(), ReplyBuffer::text);
        reply.field("votes").boolean(node.votes);
        reply.field("up").boolean(node.up);
        reply.field("lag").or_null(node.lag, ReplyBuffer::unsigned);
    });
}

fn list(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut tables = databases::status(session.server().node()).tables;
    session.record_permissions().redact_previews(&mut tables);
    reply.each(&tables, table);
    Ok(())
}

fn node(reply: &mut ReplyBuffer, node: &NodeStatus) {
    reply.map(5);
    reply.field("name").text(&node.name);
    reply.field("address").text(&node.address);
    reply.field("state").text(&node.state.to_string());
    reply.field("since").unsigned(millis(node.since));
    reply.field("self").boolean(node.is_self);
}

fn link(reply: &mut ReplyBuffer, link: &LinkStatus) {
    reply.map(4);
    reply.field("peer").text(&link.peer);
    reply.field("lag_ops").unsigned(link.lag_ops);
    reply.field("lag_bytes").unsigned(link.lag_bytes);
    reply.field("round_trip_ms").double(link.round_trip.as_secs_f64() * 1000.0);
}

fn table(reply: &mut ReplyBuffer, table: &TableStatus) {
    reply.map(16);
    reply.field("name").text(&table.name);
    reply.field("database").or_null(table.database.map(u64::from), ReplyBuffer::unsigned);
    reply.field("config").text(&table.config.to_string());
    reply.field("config_version").unsigned(table.config_version.into());
    reply.field("records").unsigned(table.records as u64);
    reply.field("tombstones").unsigned(table.tombstones as u64);
    reply.field("hidden").unsigned(table.hidden);
    reply.field("siblings").unsigned(table.siblings as u64);
    reply.field("unresolved").unsigned(table.conflict_log.unresolved as u64);
    reply.field("function_missing").boolean(table.missing_function.is_some());
    reply.field("conflicts").unsigned(table.conflict_log.kept as u64);
    reply.field("fingerprint").text(&format!("{:016x}", table.fingerprint));
    reply.field("writable").boolean(table.writable);
    reply.field("complete").boolean(table.complete);
    reply.field("pending_merges").each(&table.pending_merges, pending_merge);
    reply.field("guards").unsigned(table.paused.as_ref().map_or(0, |it| it.guards as u64));
}

fn pending_merge(reply: &mut ReplyBuffer, pending_merge: &PendingMerge) {
    reply.map(5);
    reply.field("peer").text(&pending_merge.peer);
    reply.field("since").unsigned(millis(pending_merge.since));
    reply.field("blocked").boolean(pending_merge.blocked);
    reply.field("preview").or_null(pending_merge.preview.as_ref(), preview);
    reply.field("missing_memory").or_null(
        pending_merge.missing_memory.as_ref(),
        |reply, missing| {
            reply.map(2);
            reply.field("node").text(&missing.node);
            reply.field("bytes").unsigned(missing.bytes);
        },
    );
}

fn preview(reply: &mut ReplyBuffer, preview: &PreviewStatus) {
    reply.map(8);
    reply.field("looked").unsigned(millis(preview.looked));
    reply.field("adds").unsigned(preview.adds);
    reply.field("updates").unsigned(preview.updates);
    reply.field("deletes").unsigned(preview.deletes);
    reply.field("conflicts").unsigned(preview.conflicts);
    // `PreviewStatus` has its lists of keys in this order.
    for (name, keys) in ["added", "deleted", "conflicting"].into_iter().zip(&preview.keys) {
        reply.field(name).each(keys, |reply, key| reply.bulk(key));
    }
}

fn progress(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let tables = session.server().node().status().tables;
    let open: Vec<_> =
        // A table can be incomplete without progress: it then waits for a peer to sync with.
        tables.iter().filter(|table| table.progress.is_some() || !table.complete).collect();
    reply.array(open.len());
    for table in open {
        let progress = table.progress.as_ref();
        reply.map(6);
        reply.field("table").text(&table.name);
        reply.field("expected").unsigned(progress.map_or(0, |it| it.expected));
        reply.field("received").unsigned(progress.map_or(0, |it| it.received));
        let remaining = progress.and_then(|it| it.remaining).map(|rest| rest.as_millis() as u64);
        reply.field("remaining_ms").or_null(remaining, ReplyBuffer::unsigned);
        let from = progress.map_or(&[][..], |it| &it.from);
        reply.field("from").each(from, |reply, peer| reply.text(peer));
        reply.field("missing").each(&table.missing, |reply, peer| reply.text(peer));
    }
    Ok(())
}

fn converged(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = args.get(2).map(name_from_arg);
    let tables = admin::tables(session.server().node(), name.as_deref())?;
    reply.map(tables.len());
    for table in tables {
        let found = table.converged();
        reply.text(table.name());
        reply.map(2);
        reply.field("converged").boolean(found.converged);
        reply.field("nodes").array(found.nodes.len());
        for node in found.nodes {
            reply.map(5);
            reply.field("node").text(&node.node);
            reply.field("known").boolean(node.known);
            reply.field("lacks").unsigned(node.lacks);
            reply.field("ahead").unsigned(node.ahead);
            reply.field("differs").boolean(node.differs);
        }
    }
    Ok(())
}

fn approve(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = name_from_arg(args.at(2));
    session.server().node().admin().approve(&name).map_err(AdminFailure::from)?;
    reply.ok();
    Ok(())
}

fn forget(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = name_from_arg(args.at(2));
    session.server().node().admin().forget(&name).map_err(AdminFailure::from)?;
    reply.ok();
    Ok(())
}

async fn remove(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    admin::remove(session.server().node(), &name_from_arg(args.at(2))).await?;
    reply.integer(1);
    Ok(())
}

fn choose(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = name_from_arg(args.at(2));
    session.server().node().admin().choose_side(&name).map_err(AdminFailure::from)?;
    reply.ok();
    Ok(())
}

fn fingerprint(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = match args.get(2) {
        None => session.table().clone(),
        Some(name) => admin::table(session.server().node(), &name_from_arg(name))?,
    };
    reply.text(&format!("{:016x}", table.fingerprint()));
    Ok(())
}

async fn create(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let spec = parse_create(args)?;
    check_may_set_policy(session, spec.name(), &spec.config().policy)?;
    let server = session.server();
    server.pending_tables().wait_for(spec.name(), spec.number()).await?;
    table_spec::check_free_memory(server.node(), spec.name()).map_err(failure::of_write)?;
    crate::resp::table_creation::create(server.node(), server.settings(), &spec).await?;
    reply.ok();
    Ok(())
}

fn parse_create(args: Args<'_>) -> Result<TableSpec, Failure> {
    // Invalid UTF-8 becomes replacement characters, which no name may have.
    let name = String::from_utf8_lossy(args.at(2));
    let (changes, index) = parse_changes(args)?;
    let spec = TableSpec::new(&name, changes.into_config(), index);
    spec.map_err(|text| Failure::Other(format!("ERR {text}")))
}

async fn alter(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (mut changes, index) = parse_changes(args)?;
    if index.is_some() {
        return Err(Failure::Other(format!("ERR {}", table_spec::INDEX_NOT_ALTERED)));
    }
    let name = name_from_arg(args.at(2));
    if let Some(policy) = &mut changes.policy {
        admin::table(session.server().node(), &name)?;
        check_may_set_policy(session, &name, policy)?;
        conflict_functions::prepare(session.server().node(), &name, policy).await?;
    }
    admin::alter(session.server().node(), &name, changes).await?;
    reply.ok();
    Ok(())
}

fn check_may_set_policy(session: &mut Session, table: &str, policy: &Policy) -> CommandResult {
    if !conflict_functions::may_set_policy(session.record_permissions(), table, policy) {
        return Err(Failure::NoPermission(conflict_functions::LUA_PERMISSIONS_NEEDED.to_owned()));
    }
    Ok(())
}

async fn drop_table(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    admin::drop(session.server().node(), &name_from_arg(args.at(2))).await?;
    reply.ok();
    Ok(())
}

/// Options of CREATE and ALTER.
const OPTIONS: &str = "KIND, POLICY, OWNER_DOWN, MERGE, TTL, CONSISTENCY, MAX_MEMORY, \
                       EVICT, ENCODING or INDEX, each with a value";

/// Parses the options of `CREATE` and `ALTER`. The database number is returned separately, because
/// it is not part of a table's configuration.
fn parse_changes(args: Args<'_>) -> Result<(ConfigChanges, Option<u8>), Failure> {
    let mut changes = ConfigChanges::default();
    let mut index = None;
    let mut rest = args.from(3);
    while let Some(arg) = rest.next() {
        let wrong = || Failure::option(arg, OPTIONS);
        let value = rest.next().ok_or_else(wrong)?;
        let mut set = |field| {
            let set = changes.set(field, &String::from_utf8_lossy(value));
            set.map_err(|error| Failure::Other(format!("ERR {error}")))
        };
        match arg.to_ascii_lowercase().as_slice() {
            b"kind" => set(ConfigField::Kind)?,
            b"policy" => set(ConfigField::Policy)?,
            b"owner_down" => set(ConfigField::OwnerDown)?,
            b"merge" => set(ConfigField::Merge)?,
            b"consistency" => set(ConfigField::Consistency)?,
            b"evict" => set(ConfigField::Evict)?,
            b"encoding" => set(ConfigField::Encoding)?,
            b"ttl" => changes.ttl = Some(parse_ttl(value)?),
            b"fragments" => {
                return Err(Failure::Other(format!("ERR {}", crate::FRAGMENTS_REMOVED)));
            }
            b"max_memory" => changes.max_memory = Some(parse_size(value)?),
            b"index" => index = Some(parse_index(value)?),
            _ => return Err(wrong()),
        }
    }
    Ok((changes, index))
}

fn parse_index(value: &[u8]) -> Result<u8, Failure> {
    let index = parse_i64(value).and_then(|index| u8::try_from(index).ok());
    let index = index.filter(|index| (1..DATABASES).contains(index));
    index.ok_or_else(|| {
        Failure::Other(format!("ERR INDEX must be a number from 1 to {}", DATABASES - 1))
    })
}

fn parse_ttl(value: &[u8]) -> Result<u64, Failure> {
    let millis = parse_i64(value).and_then(|millis| u64::try_from(millis).ok());
    let value = quoted(value, 128);
    let refused = || format!("ERR TTL '{value}' is not a number of milliseconds");
    let millis = millis.ok_or_else(|| Failure::Other(refused()))?;
    table_spec::check_ttl(millis).map_err(|text| Failure::Other(format!("ERR {text}")))
}

fn parse_size(value: &[u8]) -> Result<u64, Failure> {
    let refused = || format!("ERR MAX_MEMORY '{}' is not a memory value", quoted(value, 128));
    parse_memory(value).ok_or_else(|| Failure::Other(refused()))
}

// `TOMBOLO PAUSE` and `UNPAUSE`.

#[rustfmt::skip]
pub(super) const PAUSE_COMMANDS: &[CommandEntry] = &[
    now(pause, Spec::server("tombolo|pause", 4, ADMIN, Group::Server, "table milliseconds",
        "Pauses a table on this node for a time, or until UNPAUSE.").scope(|_| Scope::Named(2))),
    now(unpause, Spec::server("tombolo|unpause", 3, ADMIN, Group::Server, "table",
        "Ends a PAUSE of this connection.").scope(|_| Scope::Named(2))),
];

/// Maximum number of pauses that one connection may have at a time.
const MAX_PAUSES: usize = 1024;

fn pause(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let table = admin::table(session.server().node(), &name_from_arg(args.at(2)))?;
    if !table.backend().can_pause() {
        let text = "ERR a strict table cannot be paused on one node; use CLIENT PAUSE to suspend \
                    the clients of this node";
        return Err(Failure::other(text));
    }
    let time = parse_i64(args.at(3)).filter(|time| (1..=MAX_PAUSE_MILLIS).contains(time));
    let time = time.ok_or_else(|| {
        let text =
            format!("ERR the duration of a pause must be 1 to {MAX_PAUSE_MILLIS} milliseconds");
        Failure::Other(text)
    })?;
    // Remove the pauses that have timed out, so that they do not count against the limit.
    session.pauses_mut().retain(|pause| !pause.has_ended());
    if session.pauses_mut().len() >= MAX_PAUSES {
        return Err(Failure::other(
            "ERR this connection has too many active pauses; UNPAUSE first",
        ));
    }
    let time = Duration::from_millis(time as u64);
    let charge = session.server().clients().pause_budget().charge(time).map_err(|left| {
        Failure::Other(format!(
            "ERR tables of this node were paused for too long: only {} milliseconds of pause are \
             left; use a shorter pause, or wait (the allowance grows by 1 millisecond for every \
             {REFILL_FACTOR} milliseconds without a pause)",
            left.as_millis()
        ))
    })?;
    session.pauses_mut().push(TimedPause::new(&table, time, charge));
    reply.ok();
    Ok(())
}

fn unpause(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let name = name_from_arg(args.at(2));
    let Some(index) = session.pauses_mut().iter().rposition(|pause| pause.blocks(&name)) else {
        return Err(Failure::Other(format!(
            "ERR this connection has not paused table {name:?}; a pause ends when it times out, or \
             when the connection that sent PAUSE sends UNPAUSE or closes"
        )));
    };
    drop(session.pauses_mut().remove(index));
    reply.ok();
    Ok(())
}

// `TOMBOLO LEASES` and `REVOKE`, with which an operator lists and ends the client leases of all
// users. They take the table as an argument, so they also work on the typed tables of Rust
// applications, in which Redis clients cannot run data commands.

#[rustfmt::skip]
pub(super) const LEASE_ADMIN_COMMANDS: &[CommandEntry] = &[
    later(boxed!(list_leases), Spec::server("tombolo|leases", -3, ADMIN, Group::Server,
        "table [USER name] [AFTER id] [LIMIT count]", "Lists the leases of a table, in pages.")
        .scope(|_| Scope::Named(2))),
    later(boxed!(revoke_leases), Spec::server("tombolo|revoke", -4, ADMIN, Group::Server,
        "table id [id ...]",
        "Revokes leases of any user, and deletes the records that were written with them.")
        .scope(|_| Scope::Named(2))).takes_mib(2),
];

async fn list_leases(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let options = parse_options(args)?;
    let table = admin::lease_table(session.server().node(), &name_from_arg(args.at(2)))?;
    let user_names = session.server().users().names_by_number();
    let page = admin::list_leases(&table, options, &user_names).await?;
    reply.map(2);
    reply.field("leases").each(&page.leases, lease);
    reply.field("next").or_null(page.next.as_deref(), ReplyBuffer::text);
    Ok(())
}

fn parse_options(args: Args<'_>) -> Result<LeaseListOptions<'_>, Failure> {
    let mut options = LeaseListOptions::default();
    let mut rest = args.from(3);
    while let Some(arg) = rest.next() {
        let wrong = || Failure::option(arg, "USER name, AFTER id or LIMIT count");
        let value = rest.next().ok_or_else(wrong)?;
        match arg.to_ascii_lowercase().as_slice() {
            b"user" => options.user = Some(value),
            b"after" => options.after = Some(value),
            b"limit" => {
                let limit = parse_i64(value).ok_or(Failure::NotInteger)?;
                // Turn a negative limit into 0, which the listing refuses with an error that names
                // the valid range.
                options.limit = Some(usize::try_from(limit).unwrap_or(0));
            }
            _ => return Err(wrong()),
        }
    }
    Ok(options)
}

fn lease(reply: &mut ReplyBuffer, lease: &LeaseView) {
    reply.map(5);
    reply.field("id").text(&lease.id);
    reply.field("user").or_null(lease.user.as_deref(), ReplyBuffer::text);
    reply.field("term_ms").unsigned(lease.term_ms);
    reply.field("ttl_ms").unsigned(lease.ttl_ms);
    reply.field("records").count(lease.records);
}

async fn revoke_leases(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let ids = args.from(3).map(admin::parse_lease_id).collect::<Result<Vec<_>, _>>()?;
    let table = admin::lease_table(session.server().node(), &name_from_arg(args.at(2)))?;
    let RespSettings { ack, ack_timeout, .. } = *session.server().settings();
    let (revoked, receipt) = admin::revoke_leases(&table, &ids, ack, ack_timeout).await?;
    session.writes_mut().record_settled_write(&table, receipt);
    reply.count(revoked);
    Ok(())
}

// Conflicts.

#[rustfmt::skip]
pub(super) const CONFLICT_COMMANDS: &[CommandEntry] = &[
    later(boxed!(list_conflicts), Spec::server("tombolo|conflicts", -2, 0, Group::Server,
        "[TABLE table] [LIMIT count]",
        "Lists the conflict log, with the values that merges discarded, and the unresolved \
         conflicts.")
        .listed_in(&[Category::Read]).scope(listed_table)),
    now(siblings, Spec::server("tombolo|siblings", 3, READ, Group::Server, "key",
        "Returns all concurrently written values (siblings) of a \
         key.").keys(Keys(2, 2, 1))).takes_mib(1),
    later(boxed!(resolve), Spec::server("tombolo|resolve", -5, 0, Group::Server,
        "table key TAKE dot|VALUE value|DELETE [IF dot [dot ...]]",
        "Resolves a conflict by choosing the value of the key.").keys(Keys(3, 3, 1))
        .needs(Access::WRITE, Access::WRITE).listed_in(&[Category::Write])
        .scope(|_| Scope::Named(2))).takes_mib(128),
    later(boxed!(undo), Spec::server("tombolo|undo", 3, 0, Group::Server, "id",
        "Reverts the resolution of a conflict in the conflict \
         log.").listed_in(&[Category::Write]).scope(|_| Scope::All)
        .needs_on_all(|_| Some(Access::BOTH))),
];

/// Returns the tables that TOMBOLO CONFLICTS reads, for the ACL check. As in
/// [`ConflictListOptions::parse`], the last TABLE option counts.
fn listed_table(args: Args<'_>) -> Scope {
    // For an HTTP request, `RecordPermissions::permit` builds this command as
    // `TOMBOLO CONFLICTS table`, without the keyword `TABLE`.
    if args.len() == 3 {
        return Scope::Named(2);
    }
    let is_keyword = |at: &usize| args.at(*at).eq_ignore_ascii_case(b"table");
    let keyword = (2..args.len()).step_by(2).rfind(is_keyword);
    keyword.map_or(Scope::All, |at| Scope::Named(at + 1))
}

async fn list_conflicts(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let options = ConflictListOptions::parse(args)?;
    // Only an unrestricted user sees the conflicts of Tombolo's internal tables.
    let is_unrestricted = session.login().is_unrestricted();
    let name = options.table.as_deref();
    let tables = admin::tables_in_conflict(session.server().node(), name, is_unrestricted)?;
    let listing = admin::conflicts(&tables, options.limit, session.record_permissions()).await;
    reply.map(4);
    reply.field("conflicts").each(&listing.conflicts, conflict);
    reply.field("unresolved").each(&listing.unresolved, unresolved);
    reply.field("conflicts_left_out").unsigned(listing.conflicts_left_out as u64);
    reply.field("unresolved_left_out").unsigned(listing.unresolved_left_out as u64);
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
struct ConflictListOptions {
    table: Option<String>,
    limit: usize,
}

impl ConflictListOptions {
    fn parse(args: Args<'_>) -> Result<ConflictListOptions, Failure> {
        let mut options = ConflictListOptions { table: None, limit: DEFAULT_LIST_LIMIT };
        let mut rest = args.from(2);
        while let Some(arg) = rest.next() {
            let wrong = || Failure::option(arg, "TABLE table or LIMIT count");
            let value = rest.next().ok_or_else(wrong)?;
            match arg.to_ascii_lowercase().as_slice() {
                b"table" => options.table = Some(name_from_arg(value)),
                b"limit" => {
                    let limit = parse_i64(value).and_then(|limit| usize::try_from(limit).ok());
                    let limit = limit.filter(|limit| (1..=MAX_LIST_LIMIT).contains(limit));
                    options.limit = limit.ok_or_else(|| {
                        Failure::Other(format!(
                            "ERR LIMIT must be a number from 1 to {MAX_LIST_LIMIT}"
                        ))
                    })?;
                }
                _ => return Err(wrong()),
            }
        }
        Ok(options)
    }
}

fn conflict(reply: &mut ReplyBuffer, conflict: &Conflict) {
    reply.map(10);
    reply.field("id").text(&conflict.id);
    reply.field("at").unsigned(millis(conflict.at));
    reply.field("table").text(&conflict.table);
    // RESOLVE needs the exact key, and `key_text` may have lost bytes that are not UTF-8.
    reply.field("key").bulk(&conflict.key);
    reply.field("key_text").text(&conflict.key_text);
    reply.field("policy").text(&conflict.policy);
    reply.field("outcome").text(&conflict.outcome.to_string());
    reply.field("kept").or_null(conflict.kept.as_ref(), version);
    reply.field("lost").each(&conflict.lost, version);
    reply.field("settled").or_null(conflict.settled.map(millis), ReplyBuffer::unsigned);
}

fn unresolved(reply: &mut ReplyBuffer, unresolved: &Unresolved) {
    reply.map(6);
    reply.field("table").text(&unresolved.table);
    reply.field("key").bulk(&unresolved.key);
    reply.field("key_text").text(&unresolved.key_text);
    reply.field("since").unsigned(millis(unresolved.since));
    reply.field("cause").text(&unresolved.cause);
    reply.field("siblings").each(&unresolved.siblings, version);
}

fn version(reply: &mut ReplyBuffer, version: &KeyVersion) {
    reply.map(5);
    reply.field("dot").text(&version.dot);
    reply.field("written").unsigned(millis(version.written));
    reply.field("value").bulk_or_null(version.value.as_deref());
    reply.field("expires").or_null(version.expires.map(millis), ReplyBuffer::unsigned);
    reply.field("outcome").boolean(version.outcome);
}

fn siblings(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.authorize_record(session.table(), args.at(2))?;
    reply.each(&session.table().siblings(args.at(2)), version);
    Ok(())
}

/// Parses the arguments of `RESOLVE`: the new content of the key, and the dots of the expected
/// siblings after `IF`.
fn parse_choice(args: Args<'_>) -> Result<(Choice<'_>, Option<Vec<&str>>), Failure> {
    let is = |name: &[u8]| args.at(4).eq_ignore_ascii_case(name);
    let dot = |at| str::from_utf8(args.get(at)?).ok().filter(|dot| dot.len() <= 512);
    let parse = || {
        let (choice, end) = match () {
            () if is(b"take") => (Choice::Take(dot(5)?), 6),
            () if is(b"value") => (Choice::Value(args.get(5)?), 6),
            () => (is(b"delete").then_some(Choice::Delete)?, 5),
        };
        let Some(arg) = args.get(end) else { return Some((choice, None)) };
        let expected = (end + 1..args.len()).map(dot).collect::<Option<Vec<_>>>()?;
        (arg.eq_ignore_ascii_case(b"if") && !expected.is_empty())
            .then_some((choice, Some(expected)))
    };
    let text = "ERR choose the new content of the key with TAKE dot, VALUE value or DELETE, \
                optionally followed by IF and the dots (write ids) of the siblings that you expect";
    parse().ok_or_else(|| Failure::other(text))
}

async fn resolve(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (choice, expected) = parse_choice(args)?;
    let table = admin::table(session.server().node(), &name_from_arg(args.at(2)))?;
    session.authorize_record(&table, args.at(3))?;
    if table.is_typed() && matches!(choice, Choice::Value(_)) {
        return Err(failure::typed());
    }
    let RespSettings { ack, ack_timeout, .. } = *session.server().settings();
    match admin::resolve(&table, args.at(3), choice, expected.as_deref(), ack, ack_timeout).await {
        Err(AdminFailure::Outdated(_)) => reply.null(),
        resolved => {
            session.writes_mut().record_settled_write(&table, resolved?);
            reply.ok();
        }
    }
    Ok(())
}

async fn undo(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_unrestricted = session.login().is_unrestricted();
    let tables = admin::tables_in_conflict(session.server().node(), None, is_unrestricted)?;
    let RespSettings { ack, ack_timeout, .. } = *session.server().settings();
    let id = quoted(args.at(2), 64);
    let (table, receipt) = admin::undo(&tables, &id, ack, ack_timeout).await?;
    session.writes_mut().record_settled_write(&table, receipt);
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ConflictListOptions, DEFAULT_LIST_LIMIT, parse_choice, parse_create};
    use crate::resp::commands::entry::with_args;

    #[test]
    fn table_configs_are_parsed() {
        let parsed = |line| with_args(line, |args| parse_create(args).unwrap());
        assert_eq!(parsed("tombolo create sessions").name(), "sessions");
        let spec = parsed(
            "tombolo create a.b index 7 policy LAST_VERSION(/V,per=/Id) kind Bag MERGE manual \
             owner_down HIDE TTL 60000",
        );
        assert_eq!((spec.name(), spec.number()), ("a.b", Some(7)));
        let text = "kind=bag policy=last_version(/V,per=/Id) owner_down=hide merge=manual \
             ttl=60000ms";
        assert_eq!(spec.config().to_string(), text);
    }

    #[test]
    fn wrong_arguments_are_refused() {
        let cases = [
            ("tombolo create 12", "must not be a number"),
            ("tombolo create \"a b\"", "1 to 100 letters"),
            ("tombolo create \"\"", "1 to 100 letters"),
            ("tombolo create a kind list", "\"list\" is not a kind: set, ordered_set or bag"),
            ("tombolo create a policy lww", "\"lww\" is not a policy: last_writer_wins, newest"),
            ("tombolo create a owner_down gone", "keep or hide"),
            ("tombolo create a merge never", "auto or manual"),
            ("tombolo create a policy last_writer_wins owner_down hide", "use policy=newest"),
            ("tombolo create a policy last_modified(per=/id)", "only kind=bag has"),
            ("tombolo create a kind", "syntax error at 'kind'"),
            ("tombolo create a foo bar", "KIND, POLICY, OWNER_DOWN, MERGE, TTL, CONSISTENCY"),
            ("tombolo create a index 16", "INDEX must be a number from 1 to 15"),
            ("tombolo create a index 0", "INDEX must be a number from 1 to 15"),
            ("tombolo create a fragments 4", "fragments were removed in 0.4.0"),
            ("tombolo create a consistency quorum", "eventual, ordered, zonal or strict"),
            ("tombolo create a kind bag consistency ordered", "use consistency=eventual"),
            ("tombolo create a max_memory 0", "a max_memory of 0 would not allow any record"),
            ("tombolo create a max_memory all", "MAX_MEMORY 'all' is not a memory value"),
            ("tombolo create a ttl 0", "a ttl of 0 would expire every key immediately"),
            ("tombolo create a ttl soon", "TTL 'soon' is not a number of milliseconds"),
            ("tombolo create a ttl 9223372036854775807", "too long"),
        ];
        for (line, part) in cases {
            let refusal = with_args(line, |args| parse_create(args).unwrap_err().to_string());
            assert!(refusal.contains(part), "{line}: {refusal}");
        }
    }

    #[test]
    fn options_select_conflicts() {
        let parsed = |line| with_args(line, |args| ConflictListOptions::parse(args).unwrap());
        assert_eq!(
            parsed("tombolo conflicts"),
            ConflictListOptions { table: None, limit: DEFAULT_LIST_LIMIT }
        );
        let options = ConflictListOptions { table: Some("t".to_owned()), limit: 5 };
        assert_eq!(parsed("tombolo conflicts limit 5 TABLE t"), options);
    }

    #[test]
    fn wrong_options_are_refused() {
        let cases = [
            ("tombolo conflicts table", "syntax error"),
            ("tombolo conflicts t x", "TABLE table or LIMIT count"),
            ("tombolo conflicts limit 0", "LIMIT must be a number from 1"),
            ("tombolo conflicts limit 1000000", "LIMIT must be a number from 1"),
        ];
        for (line, part) in cases {
            let refusal =
                with_args(line, |args| ConflictListOptions::parse(args).unwrap_err().to_string());
            assert!(refusal.contains(part), "{line}: {refusal}");
        }
        for rest in ["take", "value", "delete now", "keep", "take a b", "delete if"] {
            let line = format!("tombolo resolve t k {rest}");
            let refusal = with_args(&line, |args| parse_choice(args).err().unwrap().to_string());
            assert!(refusal.contains("TAKE dot, VALUE value or DELETE"), "{rest}: {refusal}");
        }
    }
}
