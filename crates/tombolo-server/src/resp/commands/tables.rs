//! TOMBOLO subcommands on the cluster and its tables.

use tombolo_node::Policy;
use tombolo_node::status::{
    LinkStatus, NodeStatus, PendingMerge, PreviewStatus, SiteStatus, StrictStatus, TableStatus,
};
use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64, quoted, whole_name};
use tombolo_redis::spec::{ADMIN, Category, Done, Group, Scope, Spec, WHILE_JOINING};
use tombolo_redis::{DATABASES, LEASE_ROWS};

use super::config::parse_memory;
use super::row::{Row, boxed, help, later, now, on_data};
use crate::declare::{DeclarationChanges, Field, TableSpec};
use crate::operate::OperationError;
use crate::resp::session::Session;
use crate::resp::{failure, policies};
use crate::time::millis;
use crate::{databases, declare, operate};

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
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
    later(boxed!(drop), Spec::server("tombolo|drop", 3, ADMIN, Group::Server, "table",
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
    on_data(LEASE_ROWS[0]),
    on_data(LEASE_ROWS[1]),
    help(Spec::help("tombolo|help", Group::Server)),
];

fn status(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let mut status = databases::status(&session.shared.node);
    session.record_rights().hide_in(&mut status.tables);
    reply.map(12);
    reply.field("name").text(&status.name);
    reply.field("cluster").text(&status.cluster);
    reply.field("version").text(&status.version);
    reply.field("address").text(&status.address);
    reply.field("summary").text(&status.summary);
    reply.field("leader").text(&status.leader);
    reply.field("rehearsing").boolean(status.rehearsing);
    reply.field("nodes").each(&status.nodes, member);
    reply.field("links").each(&status.links, link);
    reply.field("tables").each(&status.tables, table);
    reply.field("strict").or_null(status.strict.as_ref(), strict);
    reply.field("sites").each(&status.sites, site);
    Ok(())
}

fn site(reply: &mut Reply, site: &SiteStatus) {
    reply.map(3);
    reply.field("name").text(&site.name);
    reply.field("nodes").each(&site.nodes, |reply, name| reply.text(name));
    reply.field("lag_ms").unsigned(site.lag.as_millis() as u64);
}

fn strict(reply: &mut Reply, group: &StrictStatus) {
    reply.map(8);
    reply.field("leader").or_null(group.leader.as_deref(), Reply::text);
    reply.field("unavailable").or_null(group.unavailable.as_deref(), Reply::text);
    reply.field("alarms").each(&group.alarms, |reply, alarm| reply.text(alarm));
    reply.field("warnings").each(&group.warnings, |reply, warning| reply.text(warning));
    reply.field("survives").or_null(group.survives.map(u64::from), Reply::unsigned);
    reply.field("clock_offset_ms").integer(group.clock_offset_ms);
    reply.field("applied").unsigned(group.applied);
    reply.field("nodes").each(&group.nodes, |reply, member| {
        reply.map(5);
        reply.field("name").text(&member.name);
        reply.field("zone").or_null(member.zone.as_deref(), Reply::text);
        reply.field("votes").boolean(member.votes);
        reply.field("up").boolean(member.up);
        reply.field("lag").or_null(member.lag, Reply::unsigned);
    });
}

fn list(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let mut tables = databases::status(&session.shared.node).tables;
    session.record_rights().hide_in(&mut tables);
    reply.each(&tables, table);
    Ok(())
}

fn member(reply: &mut Reply, member: &NodeStatus) {
    reply.map(5);
    reply.field("name").text(&member.name);
    reply.field("address").text(&member.address);
    reply.field("state").text(&member.state.to_string());
    reply.field("since").unsigned(millis(member.since));
    reply.field("self").boolean(member.is_self);
}

fn link(reply: &mut Reply, link: &LinkStatus) {
    reply.map(4);
    reply.field("peer").text(&link.peer);
    reply.field("lag_ops").unsigned(link.lag_ops);
    reply.field("lag_bytes").unsigned(link.lag_bytes);
    reply.field("round_trip_ms").double(link.round_trip.as_secs_f64() * 1000.0);
}

fn table(reply: &mut Reply, table: &TableStatus) {
    reply.map(16);
    reply.field("name").text(&table.name);
    reply.field("database").or_null(table.database.map(u64::from), Reply::unsigned);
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
    reply.field("pending_merges").each(&table.pending_merges, held);
    reply.field("guards").unsigned(table.paused.as_ref().map_or(0, |it| it.guards as u64));
}

fn held(reply: &mut Reply, held: &PendingMerge) {
    reply.map(5);
    reply.field("peer").text(&held.peer);
    reply.field("since").unsigned(millis(held.since));
    reply.field("blocked").boolean(held.blocked);
    reply.field("preview").or_null(held.preview.as_ref(), preview);
    reply.field("missing_memory").or_null(held.missing_memory.as_ref(), |reply, shortage| {
        reply.map(2);
        reply.field("node").text(&shortage.node);
        reply.field("bytes").unsigned(shortage.bytes);
    });
}

fn preview(reply: &mut Reply, preview: &PreviewStatus) {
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

fn progress(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let tables = session.shared.node.status().tables;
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
        reply.field("remaining_ms").or_null(remaining, Reply::unsigned);
        let from = progress.map_or(&[][..], |it| &it.from);
        reply.field("from").each(from, |reply, peer| reply.text(peer));
        reply.field("missing").each(&table.missing, |reply, peer| reply.text(peer));
    }
    Ok(())
}

fn converged(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let name = args.get(2).map(whole_name);
    let tables = operate::tables(&session.shared.node, name.as_deref())?;
    reply.map(tables.len());
    for table in tables {
        let found = table.converged();
        reply.text(table.name());
        reply.map(2);
        reply.field("converged").boolean(found.converged);
        reply.field("nodes").array(found.nodes.len());
        for member in found.nodes {
            reply.map(5);
            reply.field("node").text(&member.node);
            reply.field("known").boolean(member.known);
            reply.field("lacks").unsigned(member.lacks);
            reply.field("ahead").unsigned(member.ahead);
            reply.field("differs").boolean(member.differs);
        }
    }
    Ok(())
}

fn approve(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let name = whole_name(args.at(2));
    session.shared.node.admin().approve(&name).map_err(OperationError::from)?;
    reply.ok();
    Ok(())
}

fn forget(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let name = whole_name(args.at(2));
    session.shared.node.admin().forget(&name).map_err(OperationError::from)?;
    reply.ok();
    Ok(())
}

async fn remove(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    operate::remove(&session.shared.node, &whole_name(args.at(2))).await?;
    reply.integer(1);
    Ok(())
}

fn choose(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let name = whole_name(args.at(2));
    session.shared.node.admin().choose_side(&name).map_err(OperationError::from)?;
    reply.ok();
    Ok(())
}

fn fingerprint(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let table = match args.get(2) {
        None => session.table.clone(),
        Some(name) => operate::table(&session.shared.node, &whole_name(name))?,
    };
    reply.text(&format!("{:016x}", table.fingerprint()));
    Ok(())
}

async fn create(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let spec = parse_create(args)?;
    check_may_choose(session, spec.name(), &spec.declaration().policy)?;
    let shared = &session.shared;
    shared.pending_tables.wait_for(spec.name(), spec.number()).await?;
    declare::check_room(&shared.node, spec.name()).map_err(failure::of_write)?;
    crate::resp::create::create(&shared.node, &shared.settings, &spec).await?;
    reply.ok();
    Ok(())
}

fn parse_create(args: Args<'_>) -> Result<TableSpec, Failure> {
    // Invalid UTF-8 becomes replacement characters, which no name may have.
    let name = String::from_utf8_lossy(args.at(2));
    let (changes, index) = parse_changes(args)?;
    let spec = TableSpec::new(&name, changes.declaration(), index);
    spec.map_err(|text| Failure::Other(format!("ERR {text}")))
}

async fn alter(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let (mut changes, index) = parse_changes(args)?;
    if index.is_some() {
        return Err(Failure::Other(format!("ERR {}", declare::INDEX_NOT_ALTERED)));
    }
    let name = whole_name(args.at(2));
    if let Some(policy) = &mut changes.policy {
        operate::table(&session.shared.node, &name)?;
        check_may_choose(session, &name, policy)?;
        policies::prepare(&session.shared.node, &name, policy).await?;
    }
    operate::alter(&session.shared.node, &name, changes).await?;
    reply.ok();
    Ok(())
}

fn check_may_choose(session: &mut Session, table: &str, policy: &Policy) -> Done {
    if !policies::may_choose(session.record_rights(), table, policy) {
        return Err(Failure::NoPermission(policies::NEEDED.to_owned()));
    }
    Ok(())
}

async fn drop(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    operate::drop(&session.shared.node, &whole_name(args.at(2))).await?;
    reply.ok();
    Ok(())
}

/// Options of CREATE and ALTER.
const OPTIONS: &str = "KIND, POLICY, OWNER_DOWN, MERGE, TTL, CONSISTENCY, MAX_MEMORY, \
                       EVICT, ENCODING or INDEX, each with a value";

/// Parses the options of CREATE and ALTER. The database number is returned separately, because it
/// is not part of a declaration.
fn parse_changes(args: Args<'_>) -> Result<(DeclarationChanges, Option<u8>), Failure> {
    let mut changes = DeclarationChanges::default();
    let mut index = None;
    let mut words = args.from(3);
    while let Some(word) = words.next() {
        let wrong = || Failure::option(word, OPTIONS);
        let value = words.next().ok_or_else(wrong)?;
        let mut set = |field| {
            let set = changes.set(field, &String::from_utf8_lossy(value));
            set.map_err(|error| Failure::Other(format!("ERR {error}")))
        };
        match word.to_ascii_lowercase().as_slice() {
            b"kind" => set(Field::Kind)?,
            b"policy" => set(Field::Policy)?,
            b"owner_down" => set(Field::OwnerDown)?,
            b"merge" => set(Field::Merge)?,
            b"consistency" => set(Field::Consistency)?,
            b"evict" => set(Field::Evict)?,
            b"encoding" => set(Field::Encoding)?,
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
    declare::check_ttl(millis).map_err(|text| Failure::Other(format!("ERR {text}")))
}

fn parse_size(value: &[u8]) -> Result<u64, Failure> {
    let refused = || format!("ERR MAX_MEMORY '{}' is not a memory value", quoted(value, 128));
    parse_memory(value).ok_or_else(|| Failure::Other(refused()))
}

#[cfg(test)]
mod tests {
    use super::parse_create;
    use crate::resp::commands::row::with_args;

    #[test]
    fn declarations_are_parsed() {
        let parsed = |line| with_args(line, |args| parse_create(args).unwrap());
        assert_eq!(parsed("tombolo create sessions").name(), "sessions");
        let spec = parsed(
            "tombolo create a.b index 7 policy LAST_VERSION(/V,per=/Id) kind Bag MERGE manual \
             owner_down HIDE TTL 60000",
        );
        assert_eq!((spec.name(), spec.number()), ("a.b", Some(7)));
        let text = "kind=bag policy=last_version(/V,per=/Id) owner_down=hide merge=manual \
             ttl=60000ms";
        assert_eq!(spec.declaration().to_string(), text);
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
}
