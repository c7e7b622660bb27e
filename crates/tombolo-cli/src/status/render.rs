use std::time::Duration;

use tombolo_node::Status;
use tombolo_node::status::{
    ClusterState, LinkStatus, NodeState, NodeStatus, ProgressStatus, Reach, SiteStatus, StrictNode,
    StrictStatus, SyncStatus, TableStatus,
};

use crate::terminal::{Page, Tone};
use crate::text::{Grid, age, bytes, counted, grouped, measured, shortened, span};

/// Number of refusals shown. The log has all of them.
const SHOWN_REFUSALS: usize = 3;
/// Longer lists of node names are cut.
const MAX_NAMES_WIDTH: usize = 80;
/// Lag above which a site is marked as behind. No distance on earth explains as much.
const BEHIND: Duration = Duration::from_secs(5);

/// Renders the status as text, beginning with the verdict.
pub fn render(view: &Status, colours: bool) -> Page {
    let mut page = verdict_line(view, colours);
    let running = age(view.started, view.now);
    let seen = format!(
        "node {} at {}, cluster {}, running for {running}, version {}, protocol version {}, \
         failover scope {}, {}",
        view.name,
        view.address,
        view.cluster,
        view.version,
        view.protocol_version,
        view.failover_scope,
        memory(view)
    );
    page.toned(Tone::Faint, seen);
    for line in remarks(view) {
        page.toned(Tone::Busy, line);
    }
    page.gap().add("", &members(view).render("", colours));
    if !view.sites.is_empty() {
        page.gap().add("", &sites(view).render("", colours));
    }
    if !view.links.is_empty() {
        page.gap().add("", &links(view).render("", colours));
    }
    if let Some(group) = view.strict.as_ref().filter(|group| group.bootstrapped) {
        page.gap().add("", &strict_members(group).render("", colours));
        if let Some(survives) = group.survives {
            page.line(match survives {
                0 => "the strict tables become unavailable if one more voter fails".to_owned(),
                1 => "the strict tables tolerate 1 more voter failure".to_owned(),
                _ => format!("the strict tables tolerate {survives} more voter failures"),
            });
        }
    }
    if !view.tables.is_empty() {
        page.gap().add("", &all_tables(view, colours));
    }
    if let Some(syncs) = syncs(view) {
        page.gap().add("", &syncs.render("", colours));
    }
    page
}

/// The sizes and states of the tables, and their declarations.
pub(super) fn all_tables(view: &Status, colours: bool) -> Page {
    let mut page = tables(view).render("", colours);
    if view.tables.iter().any(|table| table.hidden > 0) {
        let legend = "HIDDEN: records that readers do not see, because the node that wrote them \
                      is down";
        page.toned(Tone::Faint, legend.to_owned());
    }
    if view.tables.iter().any(|table| table.siblings > 0) {
        let legend = "SIBLINGS: keys that have several values, because they were written \
                      concurrently";
        page.toned(Tone::Faint, legend.to_owned());
    }
    page.gap().add("", &declarations(view).render("", colours));
    page
}

/// True if an operator has to act although the verdict may be good.
pub(super) fn has_fault(view: &Status) -> bool {
    view.strict.as_ref().is_some_and(StrictStatus::has_fault)
        || view.snapshots.as_ref().is_some_and(|snapshots| snapshots.error.is_some())
        || view.tables.iter().any(|table| table.missing_function.is_some())
        || too_few(view).is_some()
}

/// A warning if fewer nodes are up than the settings name.
fn too_few(view: &Status) -> Option<String> {
    let up = view.nodes.iter().filter(|member| member.state == NodeState::Up).count();
    let expected = view.discovery.expected;
    (view.cluster_state != ClusterState::Joining && up < expected).then(|| {
        let count = format!("only {up} of {expected} expected nodes are up");
        // For nodes that are down, `outage` gives the advice.
        if up + down_nodes(view).count() >= expected {
            return count;
        }
        format!(
            "{count}: check that the other nodes are running and that this node can reach them. If \
             the cluster is meant to be smaller, correct --expect or --join"
        )
    })
}

fn down_nodes(view: &Status) -> impl Iterator<Item = &NodeStatus> {
    view.nodes.iter().filter(|node| node.state == NodeState::Down)
}

/// Says what a network partition or a crashed node means for the data, and what to do next.
fn outage(view: &Status) -> Vec<String> {
    let down: Vec<&str> = down_nodes(view).map(|node| node.name.as_str()).collect();
    let names = shortened(&down.join(", "), MAX_NAMES_WIDTH);
    let (effect, step) = match view.cluster_state {
        ClusterState::Split => (
            "tables that are not strict stay writable on each side, and are merged when the nodes \
             reconnect",
            if down.is_empty() {
                "check the network between these nodes".to_owned()
            } else {
                format!("check the network to {names}, and whether Tombolo is running there")
            },
        ),
        ClusterState::Degraded => (
            "tables that are not strict stay writable, and a node that restarts gets the writes \
             that it missed",
            format!("start {names} again"),
        ),
        _ => return Vec::new(),
    };
    vec![effect.to_owned(), format!("next step: {step}")]
}

/// The memory in use, and its limit.
fn memory(view: &Status) -> String {
    let used = bytes(view.memory.used);
    match (view.memory.limit, view.memory.percent()) {
        (Some(limit), Some(percent)) => {
            format!("memory {used} of {} ({percent} %)", bytes(limit))
        }
        _ => format!("memory {used}, without a limit"),
    }
}

/// The verdict and its reason in one line.
pub fn verdict_line(view: &Status, colours: bool) -> Page {
    let tone = match view.cluster_state {
        _ if has_fault(view) => Tone::Bad,
        ClusterState::Healthy | ClusterState::Alone => Tone::Good,
        ClusterState::Joining | ClusterState::Converging | ClusterState::MergeBlocked => Tone::Busy,
        _ => Tone::Bad,
    };
    let verdict = view.cluster_state.to_string();
    let line = &view.summary;
    // The reason often begins with the verdict itself, which would be printed twice.
    let line = match line.strip_prefix(verdict.as_str()) {
        Some(rest) => rest.trim_start_matches([':', ',', ' ']),
        None => line,
    };
    let mut page = Page::new(colours);
    page.part(tone, &verdict).line(if line.is_empty() {
        String::new()
    } else {
        format!(": {line}")
    });
    page
}

/// Returns warnings for the operator about everything that needs attention.
pub(super) fn remarks(view: &Status) -> Vec<String> {
    let mut lines = outage(view);
    if !view.missing.is_empty() {
        lines.push(format!("not ready: {}", view.missing.join("; ")));
    }
    lines.extend(
        view.not_serving
            .iter()
            .filter(|_| view.ready)
            .map(|it| format!("not eligible as master: {it}")),
    );
    lines.extend(too_few(view));
    if let Some(group) = &view.strict {
        let faults = group.unavailable.iter().chain(&group.alarms).chain(&group.warnings);
        lines.extend(faults.map(|fault| format!("strict tables: {fault}")));
    }
    if !view.cuts.is_empty() {
        lines.push(format!(
            "fault injection has cut the links of this node to {}",
            view.cuts.join(", ")
        ));
    }
    if view.rehearsing {
        let line = "fault injection blocks all merges with nodes that reconnect; `tombolo preview` \
                    shows the blocked merges";
        lines.push(line.to_owned());
    }
    if let Some(error) = &view.discovery.error {
        let since =
            view.discovery.backends.iter().filter_map(|backend| backend.failing_since).min();
        let time = since.map(|since| format!(" (for {})", age(since, view.now)));
        lines.push(format!("discovery: {error}{}", time.unwrap_or_default()));
    }
    lines
        .extend(view.certificates.iter().filter_map(|shown| tombolo_tls::warning(shown, view.now)));
    lines.extend(changes(view));
    lines.extend(life(view));
    for table in &view.tables {
        if let Some(conflict) = &table.config_mismatch {
            lines.push(format!("table {}: {conflict}", table.name));
        }
        lines.extend(attention(table));
    }
    if let Some(snapshots) = &view.snapshots {
        let failed = |error| {
            format!(
                "cannot write snapshots in {}, so a restart would load older data: {error}",
                snapshots.dir.display()
            )
        };
        lines.extend(snapshots.error.as_ref().map(failed));
    }
    lines.extend(upgrade(view));
    let mut refusals: Vec<_> = view.refusals.iter().collect();
    refusals.sort_by_key(|refusal| std::cmp::Reverse(refusal.at));
    for refusal in refusals.into_iter().take(SHOWN_REFUSALS) {
        let ago = age(refusal.at, view.now);
        lines.push(format!(
            "a link with {} was refused {ago} ago: {}",
            refusal.peer, refusal.reason
        ));
    }
    // The lines can contain names from other machines; escape sequences must not reach the
    // terminal.
    lines
}

/// Progress of an upgrade that is not finished.
fn upgrade(view: &Status) -> Option<String> {
    let highest = view.nodes.iter().filter_map(|member| member.protocol_max).max();
    let goal = highest.filter(|goal| *goal > view.protocol_version)?;
    let old = view.nodes.iter().filter(|member| member.protocol_max != highest);
    let old: Vec<&str> = old.map(|member| member.name.as_str()).collect();
    let next = if old.is_empty() {
        "all nodes support it. Run `tombolo upgrade finish`; after that, no node can be \
         downgraded"
            .to_owned()
    } else {
        format!("upgrade {} next", old.join(", "))
    };
    Some(format!("an upgrade to protocol version {goal} is in progress: {next}"))
}

/// Progress of a change of the secret or the cluster name.
fn changes(view: &Status) -> Vec<String> {
    let line = |what: &str, accepted: usize, is_old: fn(&LinkStatus) -> bool| {
        let old = view.links.iter().filter(|link| is_old(link));
        let old: Vec<&str> = old.map(|link| link.peer.as_str()).collect();
        let next = if old.is_empty() {
            "every linked node has the new one, so you can remove the old one".to_owned()
        } else {
            format!("add the new one to {}", old.join(", "))
        };
        (accepted > 1).then(|| format!("{accepted} {what} are accepted: {next}"))
    };
    let secrets = line("secrets", view.secrets, |link| link.old_secret);
    let names = line("cluster names", view.cluster_names.len(), |link| link.old_cluster_name);
    secrets.into_iter().chain(names).collect()
}

/// Warnings on unreachable nodes, differing tables, pauses, and user functions that run long or
/// failed.
fn life(view: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    for found in &view.discovery.nodes {
        let resolved = found.resolved.as_ref().map(|address| format!(" ({address})"));
        let address = format!("{}{}", found.address, resolved.unwrap_or_default());
        match &found.reach {
            // The summary already reports a node that is down.
            Reach::Nobody(_) if down_nodes(view).any(|node| node.address == found.address) => {}
            Reach::Nobody(why) => lines.push(format!("cannot reach {address}: {why}")),
            Reach::NotTombolo(what) => lines.push(format!("{address} is not Tombolo: {what}")),
            // All other states already appear in the list of members or in the refusals.
            _ => {}
        }
    }
    for peer in &view.peer_tables {
        let lists = [
            ("does not have these tables", &peer.missing),
            ("has tables that this node's version cannot create", &peer.unknown),
        ];
        for (word, tables) in lists.into_iter().filter(|(_, tables)| !tables.is_empty()) {
            lines.push(format!("{} {word}: {}", peer.node, tables.join(", ")));
        }
    }
    if !view.unavailable.is_empty() {
        lines.push(view.freshness.to_string());
    }
    lines.extend(view.paths.iter().map(|path| format!("{}: {}", path.peer, path.problem)));
    for table in &view.tables {
        if table.catching_up && table.writable {
            let name = &table.name;
            lines
                .push(format!("table {name} is catching up: reads may show parts of transactions"));
        }
        if let Some(pause) = &table.paused {
            let since = age(pause.since, view.now);
            let name = &table.name;
            let guards = pause.guards;
            lines.push(format!(
                "table {name} has been paused on this node for {since}: writes wait until every \
                 pause ends (active pauses: {guards})"
            ));
        }
    }
    let of = |table: &Option<String>| {
        table.as_ref().map_or_else(String::new, |table| format!(" of table {table}"))
    };
    for task in &view.long_tasks {
        let age = span(task.age);
        lines.push(format!("the {}{} has been running for {age}", task.what, of(&task.table)));
    }
    for fault in &view.faults {
        let what = &fault.what;
        let table = of(&fault.table);
        let count = grouped(fault.count);
        let cause = &fault.cause;
        lines.push(format!("the {what}{table} failed (failures so far: {count}): {cause}"));
    }
    lines
}

/// Warnings on a table that waits for an operator.
fn attention(table: &TableStatus) -> Vec<String> {
    let mut lines = Vec::new();
    let keys = |count: u64| match count {
        1 => "1 key has an unresolved conflict".to_owned(),
        _ => format!("{} keys have unresolved conflicts", grouped(count)),
    };
    if let Some(alarm) = &table.missing_function {
        lines.push(format!("table {}: {alarm}", table.name));
    }
    if table.conflict_log.unresolved > 0 {
        let waiting = keys(table.conflict_log.unresolved as u64);
        let line = format!(
            "table {}: {waiting}; readers see the newest value. Run `tombolo conflicts` to \
             resolve",
            table.name
        );
        lines.push(line);
    }
    let apart: Vec<&str> = table
        .pending_merges
        .iter()
        .filter(|held| held.blocked && held.missing_memory.is_none())
        .map(|held| held.peer.as_str())
        .collect();
    if !apart.is_empty() {
        lines.push(format!(
            "table {}: the merge with {} is blocked, and each side serves its own data. Run \
             `tombolo preview` to decide",
            table.name,
            apart.join(", ")
        ));
    }
    for (budget, items) in &table.budget_exceeded {
        lines.push(format!(
            "table {}: the budget for {budget} was exceeded while a node was down (entries \
             discarded: {})",
            table.name,
            grouped(*items)
        ));
    }
    if table.conflict_log.dropped > 0 {
        lines.push(format!(
            "table {}: the conflict log is full, and its {} oldest entries can no longer be \
             undone. Raise --conflict-log-bytes to keep more",
            table.name,
            grouped(table.conflict_log.dropped)
        ));
    }
    lines
}

fn members(view: &Status) -> Grid<&NodeStatus> {
    let mut members: Vec<&NodeStatus> = view.nodes.iter().collect();
    // Earlier processes of a name come before later ones.
    members.sort_by_key(|member| (&member.name, member.started));
    let hears = |member: &NodeStatus| {
        let mut hears = member.linked_to.clone();
        hears.sort();
        match member.state {
            NodeState::Up if hears.is_empty() => "none".to_owned(),
            NodeState::Up => hears.join(" "),
            _ => "-".to_owned(),
        }
    };
    Grid::of(members)
        .column("NODE", |member| member.name.clone() + if member.is_self { " *" } else { "" })
        .column("ADDRESS", |member| &member.address)
        .toned("STATE", |member| match member.state {
            NodeState::Up => (member.state, Tone::Good),
            NodeState::Left => (member.state, Tone::Faint),
            NodeState::Down => (member.state, Tone::Bad),
        })
        .column(">SINCE", |member| age(member.since, view.now))
        .column(">STARTED", |member| age(member.started, view.now) + " ago")
        .column("RELEASE", |member| member.release.as_deref().unwrap_or("-"))
        .column("PROTOCOL", |member| match (member.protocol_min, member.protocol_max) {
            (Some(lowest), Some(highest)) => format!("{lowest} to {highest}"),
            _ => "-".to_owned(),
        })
        .column("REACHES", hears)
}

fn sites(view: &Status) -> Grid<&SiteStatus> {
    let name = |site: &SiteStatus| {
        let name = if site.name.is_empty() { "-" } else { site.name.as_str() };
        let mark = if site.nodes.contains(&view.name) { " *" } else { "" };
        format!("{name}{mark}")
    };
    Grid::of(&view.sites)
        .column("SITE", name)
        .column("NODES", |site| site.nodes.join(" "))
        .column(">LAG", |site| format!("{:.1} s", site.lag.as_secs_f64()))
        .toned("STATE", |site| {
            if site.lag > BEHIND { ("behind", Tone::Bad) } else { ("current", Tone::Good) }
        })
}

fn links(view: &Status) -> Grid<&LinkStatus> {
    let mut links: Vec<&LinkStatus> = view.links.iter().collect();
    links.sort_by_key(|link| &link.peer);
    Grid::of(links)
        .column("LINK", |link| &link.peer)
        // Some lag is normal during writes, so the colour marks the link as busy, not as faulty.
        .toned(">LAG OPS", |link| counted(link.lag_ops, Tone::Busy))
        .toned(">LAG BYTES", |link| (bytes(link.lag_bytes), Tone::Busy.unless_zero(link.lag_ops)))
        .column(">ROUND TRIP", |link| measured(link.round_trip))
        .column(">LAST SEEN", |link| age(link.last_seen, view.now) + " ago")
        .column(">OPS SENT", |link| grouped(link.ops_out))
        .column(">OPS RECEIVED", |link| grouped(link.ops_in))
        .column(">OVERFLOWS", |link| grouped(link.overflows))
}

/// Members of the Raft group that keeps the strict tables.
fn strict_members(group: &StrictStatus) -> Grid<&StrictNode> {
    let role = |member: &StrictNode| match member.votes {
        true if member.up && group.leader.as_ref() == Some(&member.name) => "leader",
        true => "voter",
        false => "learner",
    };
    Grid::of(&group.nodes)
        .column("STRICT", |member| &member.name)
        .column("ROLE", role)
        .column("ZONE", |member| member.zone.as_deref().unwrap_or("-"))
        .toned("STATE", |member| if member.up { ("up", Tone::Good) } else { ("down", Tone::Bad) })
        .column(">LAG ENTRIES", |member| member.lag.map_or("-".to_owned(), grouped))
}

fn tables(view: &Status) -> Grid<&TableStatus> {
    Grid::of(in_order(view))
        .column("TABLE", |table| &table.name)
        .column(">DB", |table| table.database.map_or("-".to_owned(), |number| number.to_string()))
        .column(">RECORDS", |table| grouped(table.records as u64))
        .column(">SIZE", |table| bytes(table.bytes as u64))
        .column(">TOMBSTONES", |table| grouped(table.tombstones as u64))
        .column(">HIDDEN", |table| grouped(table.hidden))
        .column(">SIBLINGS", |table| grouped(table.siblings as u64))
        .toned(">UNRESOLVED", |table| counted(table.conflict_log.unresolved as u64, Tone::Bad))
        .column("FINGERPRINT", |table| format!("{:016x}", table.fingerprint))
        .toned("STATE", state)
}

/// Declarations of the tables.
fn declarations(view: &Status) -> Grid<&TableStatus> {
    Grid::of(in_order(view))
        .column("TABLE", |table| &table.name)
        .column("KIND", |table| table.config.kind)
        .column("CONSISTENCY", |table| table.config.consistency)
        .column("POLICY", |table| &table.config.policy)
        .column("OWNER DOWN", |table| table.config.owner_down)
        .column("MERGE", |table| table.config.merge)
        .column("EVICT", |table| table.config.evict)
        .column(">TTL", |table| match table.config.ttl_millis() {
            None => "-".to_owned(),
            // `span` rounds to seconds, so shorter times are shown in milliseconds.
            Some(millis @ ..1_000) => format!("{millis} ms"),
            Some(millis) => span(Duration::from_millis(millis)),
        })
        .column(">CONFIG VERSION", |table| table.config_version)
}

/// Changes made by the last syncs. Syncs without changes are left out.
fn syncs(view: &Status) -> Option<Grid<(&TableStatus, &SyncStatus)>> {
    let mut syncs = in_order(view)
        .into_iter()
        .flat_map(|table| table.syncs.iter().map(move |sync| (table, sync)))
        .filter(|(_, sync)| sync.brought + sync.removed + sync.conflicts > 0)
        .peekable();
    syncs.peek()?;
    let grid = Grid::of(syncs)
        .column("TABLE", |(table, _)| &table.name)
        .column("LAST SYNC WITH", |(_, sync)| &sync.peer)
        .column(">WHEN", |(_, sync)| age(sync.at, view.now) + " ago")
        .column(">RECEIVED", |(_, sync)| grouped(sync.brought))
        .column(">REMOVED", |(_, sync)| grouped(sync.removed))
        .column(">IN CONFLICT", |(_, sync)| grouped(sync.conflicts));
    Some(grid)
}

/// The tables by their names.
pub(super) fn in_order(view: &Status) -> Vec<&TableStatus> {
    let mut tables: Vec<&TableStatus> = view.tables.iter().collect();
    tables.sort_by(|a, b| a.name.cmp(&b.name));
    tables
}

/// Returns true if the table is synced with every connected node and accepts writes.
pub(super) fn is_synced(table: &TableStatus) -> bool {
    table.complete && table.writable
}

/// Returns the percentage of the table's records that a sync has delivered.
pub(super) fn sync_percent(table: &TableStatus) -> u64 {
    if is_synced(table) {
        return 100;
    }
    let Some(progress) = &table.progress else { return 0 };
    // The expected number can grow during a sync, so 100 % is reserved for a synced table.
    let received = progress.received.min(progress.expected);
    (u128::from(received) * 100 / u128::from(progress.expected.max(1))).min(99) as u64
}

/// Describes the table's state, for the column STATE and for the progress of `--wait`.
pub(super) fn state(table: &TableStatus) -> (String, Tone) {
    // Check the states in order of cause: the first that applies explains the later ones.
    if table.config_mismatch.is_some() {
        return ("config mismatch".to_owned(), Tone::Bad);
    }
    if let Some(progress) = &table.progress
        && !is_synced(table)
    {
        return (format!("syncing: {} %, {}", sync_percent(table), how_far(progress)), Tone::Busy);
    }
    if table.paused.is_some() {
        return ("paused".to_owned(), Tone::Busy);
    }
    if !table.writable {
        let peers = table.missing.join(", ");
        let cause = if peers.is_empty() { peers } else { format!(", waiting for {peers}") };
        return (format!("syncing: not writable yet{cause}"), Tone::Busy);
    }
    if !table.complete {
        return (format!("syncing with {}", table.missing.join(", ")), Tone::Busy);
    }
    if table.catching_up {
        return ("catching up".to_owned(), Tone::Busy);
    }
    if !table.pending_merges.is_empty() {
        return (format!("merge blocked with {}", held(table)), Tone::Busy);
    }
    ("complete".to_owned(), Tone::Good)
}

/// The records that a first sync has brought, and the time that it still needs.
fn how_far(progress: &ProgressStatus) -> String {
    let received = grouped(progress.received);
    let expected = grouped(progress.expected);
    let rest = match progress.remaining {
        // `span` would show less than a second as 0 s, as if nothing were left.
        Some(rest) => format!("about {} left, ", span(rest.max(Duration::from_secs(1)))),
        None => String::new(),
    };
    format!("{rest}{received} of {expected} records from {}", progress.from.join(", "))
}

/// The peers that a table is kept apart from.
pub fn held(table: &TableStatus) -> String {
    table.pending_merges.iter().map(|held| held.peer.as_str()).collect::<Vec<_>>().join(", ")
}
