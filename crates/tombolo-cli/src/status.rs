//! `tombolo status` and `tombolo tables`: fetch the status of one node and print it.
//!
//! People read the output of `tombolo status`, and scripts read its exit status. Scripts ask
//! different questions, so `--check` selects the [`StatusCheck`] that the exit status reports. For
//! example, suppose that n3 is down. A rolling upgrade must stop, so the default check, `healthy`,
//! fails on n1. A container runtime must not restart n1, so `synced` and `alive` still pass there.
//!
//! The output is the same for every check. `--wait` delays the output until the check passes.
//!
//! # Progress during `--wait`
//!
//! The progress consists of notes that say why the wait goes on, and of one line for each table:
//!
//! ```text
//! joining: n3 has not joined a cluster yet
//! [######..........] carts    syncing: 41 %, about 3 s left, 41,200 of 100,000 records from n2
//! [################] default  complete
//! ```
//!
//! On a terminal, the lines are redrawn in place and erased when the wait ends. A pipe or a log
//! file gets no bars, and gets a line only when the line has changed. With `--json`, no progress is
//! shown, so that the output is a single JSON document.
//!
//! # The text of a status
//!
//! The most important information comes first: the cluster state, and then the warnings that need
//! an operator. Tables of the nodes, sites, links, voters, data tables and last syncs follow. All
//! times are relative to the node's own clock, `Status::now`.

use std::process::ExitCode;
use std::time::Duration;

use tombolo_node::Status;
use tombolo_node::status::{
    ClusterState, LinkStatus, NodeState, NodeStatus, ProgressStatus, Reachability, SiteStatus,
    StrictNode, StrictStatus, SyncStatus, TableStatus,
};

use crate::args::{StatusArgs, StatusCheck};
use crate::client::{Api, ApiError, STATUS_TIMEOUT};
use crate::exit::{Exit, status_of};
use crate::terminal::{self, LiveLine, Page, Tone, print_json, print_line, wants_colours};
use crate::text::{Grid, age, bytes, counted, grouped, measured, shortened, span};
use crate::timeouts::{MAX_SITE_LAG, REDRAW_INTERVAL, WAIT_LOG_INTERVAL};

/// Longer table names are cut, so that the progress of a table fits on one line.
const MAX_NAME_WIDTH: usize = 32;

/// Runs `tombolo status`. The exit status is 0 if the check passes, 1 if the check fails, and 2 if
/// the node does not reply.
pub fn run(api: &Api, args: &StatusArgs) -> Exit {
    let (json, status) = if args.wait { fetch_until_passed(api, args)? } else { fetch(api)? };
    if args.json {
        // Print the response unchanged, so that fields of a newer node are kept.
        print_json(&json);
    } else {
        render(&status, wants_colours()).print();
    }
    Ok(status_of(passes(args.check, &status)))
}

/// Runs `tombolo tables`.
pub fn tables(api: &Api) -> Exit {
    all_tables(&api.status(STATUS_TIMEOUT)?, wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Returns the node's status twice: as the JSON that the node sent, and parsed.
fn fetch(api: &Api) -> Result<(String, Status), ApiError> {
    let json = api.status_text(STATUS_TIMEOUT)?;
    let status = api.parsed(&json)?;
    Ok((json, status))
}

/// Polls the node, and returns the first status that passes the check.
///
/// A node that does not reply ends the wait with an error. Otherwise a script would hang forever
/// on a node that crashed during its sync. The exception is the check `alive`, where a reply is
/// the very thing that the caller waits for.
fn fetch_until_passed(api: &Api, args: &StatusArgs) -> Result<(String, Status), ApiError> {
    let mut display = WaitDisplay::new(args.json);
    loop {
        match fetch(api) {
            Ok((json, status)) if passes(args.check, &status) => return Ok((json, status)),
            Ok((_, status)) => display.show_status(&status),
            Err(error) if args.check == StatusCheck::Alive => display.show_error(&error),
            Err(error) => return Err(error),
        }
        std::thread::sleep(display.poll_interval());
    }
}

/// Returns true if a node that replied with `status` passes `check`.
fn passes(check: StatusCheck, status: &Status) -> bool {
    match check {
        StatusCheck::Alive => true,
        // A node that has not joined its cluster yet may know no table at all.
        StatusCheck::Synced => !status.tables.is_empty() && status.tables.iter().all(is_synced),
        StatusCheck::Healthy => {
            matches!(status.cluster_state, ClusterState::Healthy | ClusterState::Alone)
                && !has_fault(status)
        }
    }
}

/// The destination of the progress, and the lines that are currently shown there.
enum WaitDisplay {
    Terminal { notes: Vec<LiveLine>, bars: Vec<LiveLine> },
    Log { previous: Vec<String> },
    Hidden,
}

impl WaitDisplay {
    fn new(is_json: bool) -> WaitDisplay {
        if is_json {
            WaitDisplay::Hidden
        } else if terminal::is_shown() {
            WaitDisplay::Terminal { notes: Vec::new(), bars: Vec::new() }
        } else {
            WaitDisplay::Log { previous: Vec::new() }
        }
    }

    /// Returns the time to sleep before the next request for the status.
    fn poll_interval(&self) -> Duration {
        if matches!(self, WaitDisplay::Terminal { .. }) {
            REDRAW_INTERVAL
        } else {
            WAIT_LOG_INTERVAL
        }
    }

    /// Shows a status that does not pass the check yet.
    fn show_status(&mut self, status: &Status) {
        self.show(wait_notes(status), table_rows(status));
    }

    /// Shows why the last request for the status failed.
    fn show_error(&mut self, error: &ApiError) {
        self.show(vec![format!("waiting: {error}")], Vec::new());
    }

    fn show(&mut self, texts: Vec<String>, rows: Vec<(u64, String)>) {
        match self {
            WaitDisplay::Terminal { notes, bars } => {
                // A new line is drawn at the bottom, but a new note belongs above the bars.
                if notes.len() < texts.len() {
                    bars.clear();
                }
                notes.resize_with(texts.len(), LiveLine::plain);
                bars.resize_with(rows.len(), LiveLine::with_bar);
                notes.iter().zip(texts).for_each(|(note, text)| note.show(text));
                for (bar, (percent, text)) in bars.iter().zip(rows) {
                    bar.set_percent(percent);
                    bar.show(text);
                }
            }
            WaitDisplay::Log { previous } => {
                let mut lines = texts;
                lines.extend(rows.into_iter().map(|(_, text)| text));
                lines.iter().filter(|line| !previous.contains(line)).for_each(print_line);
                *previous = lines;
            }
            WaitDisplay::Hidden => {}
        }
    }
}

/// Returns the cluster state. If there is a fault, the warnings follow, because the cluster state
/// alone can be `healthy` while, for example, an expected node is missing.
fn wait_notes(status: &Status) -> Vec<String> {
    let mut notes = vec![cluster_state_line(status, false).trim_end().to_owned()];
    if has_fault(status) {
        notes.extend(warnings(status));
    }
    notes
}

/// Returns, for each table, the percentage of its records that have arrived and its line of text.
fn table_rows(status: &Status) -> Vec<(u64, String)> {
    let tables = sorted_tables(status);
    let longest = tables.iter().map(|table| table.name.chars().count()).max().unwrap_or(0);
    let width = longest.min(MAX_NAME_WIDTH);
    let row = |table: &TableStatus| {
        let name = shortened(&table.name, MAX_NAME_WIDTH);
        let (state, _) = state(table);
        (sync_percent(table), format!("{name:width$}  {state}"))
    };
    tables.into_iter().map(row).collect()
}

// The text of a status.

/// Number of refusals shown. The log has all of them.
const SHOWN_REFUSALS: usize = 3;
/// Longer lists of node names are cut.
const MAX_NAMES_WIDTH: usize = 80;

/// Renders the status as text, beginning with the cluster state.
pub fn render(status: &Status, colours: bool) -> Page {
    let mut page = cluster_state_line(status, colours);
    let running = age(status.started, status.now);
    let seen = format!(
        "node {} at {}, cluster {}, running for {running}, version {}, protocol version {}, \
         failover scope {}, {}",
        status.name,
        status.address,
        status.cluster,
        status.version,
        status.protocol_version,
        status.failover_scope,
        memory(status)
    );
    page.toned(Tone::Faint, seen);
    for line in warnings(status) {
        page.toned(Tone::Busy, line);
    }
    page.gap().add("", &nodes(status).render("", colours));
    if !status.sites.is_empty() {
        page.gap().add("", &sites(status).render("", colours));
    }
    if !status.links.is_empty() {
        page.gap().add("", &links(status).render("", colours));
    }
    if let Some(group) = status.strict.as_ref().filter(|group| group.bootstrapped) {
        page.gap().add("", &strict_nodes(group).render("", colours));
        if let Some(survives) = group.survives {
            page.line(match survives {
                0 => "the strict tables become unavailable if one more voter fails".to_owned(),
                1 => "the strict tables tolerate 1 more voter failure".to_owned(),
                _ => format!("the strict tables tolerate {survives} more voter failures"),
            });
        }
    }
    if !status.tables.is_empty() {
        page.gap().add("", &all_tables(status, colours));
    }
    if let Some(syncs) = syncs(status) {
        page.gap().add("", &syncs.render("", colours));
    }
    page
}

/// Renders the sizes and states of the tables, and their configurations.
fn all_tables(status: &Status, colours: bool) -> Page {
    let mut page = table_grid(status).render("", colours);
    if status.tables.iter().any(|table| table.hidden > 0) {
        let legend = "HIDDEN: records that readers do not see, because the node that wrote them \
                      is down";
        page.toned(Tone::Faint, legend.to_owned());
    }
    if status.tables.iter().any(|table| table.siblings > 0) {
        let legend = "SIBLINGS: keys that have several values, because they were written \
                      concurrently";
        page.toned(Tone::Faint, legend.to_owned());
    }
    page.gap().add("", &table_configs(status).render("", colours));
    page
}

/// Returns true if an operator has to act, which can be so even in the cluster state `healthy`.
fn has_fault(status: &Status) -> bool {
    status.strict.as_ref().is_some_and(StrictStatus::has_fault)
        || status.snapshots.as_ref().is_some_and(|snapshots| snapshots.error.is_some())
        || status.tables.iter().any(|table| table.missing_function.is_some())
        || missing_nodes_warning(status).is_some()
}

/// Returns a warning if fewer nodes are up than `--expect` or `--join` imply.
fn missing_nodes_warning(status: &Status) -> Option<String> {
    let up = status.nodes.iter().filter(|node| node.state == NodeState::Up).count();
    let expected = status.discovery.expected;
    (status.cluster_state != ClusterState::Joining && up < expected).then(|| {
        let count = format!("only {up} of {expected} expected nodes are up");
        // For nodes that are down, `outage_advice` gives the advice.
        if up + down_nodes(status).count() >= expected {
            return count;
        }
        format!(
            "{count}: check that the other nodes are running and that this node can reach them. If \
             the cluster is meant to be smaller, correct --expect or --join"
        )
    })
}

fn down_nodes(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.state == NodeState::Down)
}

/// Says what a network partition or a crashed node means for the data, and what to do next.
fn outage_advice(status: &Status) -> Vec<String> {
    let down: Vec<&str> = down_nodes(status).map(|node| node.name.as_str()).collect();
    let names = shortened(&down.join(", "), MAX_NAMES_WIDTH);
    let (effect, step) = match status.cluster_state {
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
fn memory(status: &Status) -> String {
    let used = bytes(status.memory.used);
    match (status.memory.limit, status.memory.percent()) {
        (Some(limit), Some(percent)) => {
            format!("memory {used} of {} ({percent} %)", bytes(limit))
        }
        _ => format!("memory {used}, without a limit"),
    }
}

/// Renders the cluster state and its reason in one line, such as `split: n1 cannot reach n3`.
pub fn cluster_state_line(status: &Status, colours: bool) -> Page {
    let tone = match status.cluster_state {
        _ if has_fault(status) => Tone::Bad,
        ClusterState::Healthy | ClusterState::Alone => Tone::Good,
        ClusterState::Joining | ClusterState::Converging | ClusterState::MergeBlocked => Tone::Busy,
        _ => Tone::Bad,
    };
    let state = status.cluster_state.to_string();
    let line = &status.summary;
    // The summary often begins with the cluster state, which must not be printed twice.
    let line = match line.strip_prefix(state.as_str()) {
        Some(rest) => rest.trim_start_matches([':', ',', ' ']),
        None => line,
    };
    let mut page = Page::new(colours);
    page.part(tone, &state).line(if line.is_empty() { String::new() } else { format!(": {line}") });
    page
}

/// Returns warnings for the operator about everything that needs attention.
fn warnings(status: &Status) -> Vec<String> {
    let mut lines = outage_advice(status);
    if !status.missing.is_empty() {
        lines.push(format!("not ready: {}", status.missing.join("; ")));
    }
    lines.extend(
        status
            .not_serving
            .iter()
            .filter(|_| status.ready)
            .map(|it| format!("not eligible as master: {it}")),
    );
    lines.extend(missing_nodes_warning(status));
    if let Some(group) = &status.strict {
        let faults = group.unavailable.iter().chain(&group.alarms).chain(&group.warnings);
        lines.extend(faults.map(|fault| format!("strict tables: {fault}")));
    }
    if !status.cuts.is_empty() {
        lines.push(format!(
            "fault injection has cut the links of this node to {}",
            status.cuts.join(", ")
        ));
    }
    if status.rehearsing {
        let line = "fault injection blocks all merges with nodes that reconnect; `tombolo preview` \
                    shows the blocked merges";
        lines.push(line.to_owned());
    }
    if let Some(error) = &status.discovery.error {
        let since =
            status.discovery.backends.iter().filter_map(|backend| backend.failing_since).min();
        let time = since.map(|since| format!(" (for {})", age(since, status.now)));
        lines.push(format!("discovery: {error}{}", time.unwrap_or_default()));
    }
    lines.extend(
        status
            .certificates
            .iter()
            .filter_map(|shown| tombolo_io::tls::expiry_warning(shown, status.now)),
    );
    lines.extend(credential_changes(status));
    lines.extend(node_warnings(status));
    for table in &status.tables {
        if let Some(conflict) = &table.config_mismatch {
            lines.push(format!("table {}: {conflict}", table.name));
        }
        lines.extend(table_warnings(table));
    }
    if let Some(snapshots) = &status.snapshots {
        let failed = |error| {
            format!(
                "cannot write snapshots in {}, so a restart would load older data: {error}",
                snapshots.dir.display()
            )
        };
        lines.extend(snapshots.error.as_ref().map(failed));
    }
    lines.extend(upgrade(status));
    let mut refusals: Vec<_> = status.refusals.iter().collect();
    refusals.sort_by_key(|refusal| std::cmp::Reverse(refusal.at));
    for refusal in refusals.into_iter().take(SHOWN_REFUSALS) {
        let ago = age(refusal.at, status.now);
        lines.push(format!(
            "a link with {} was refused {ago} ago: {}",
            refusal.peer, refusal.reason
        ));
    }
    lines
}

/// Returns a warning with the next step, if a rolling upgrade is not finished.
fn upgrade(status: &Status) -> Option<String> {
    let highest = status.nodes.iter().filter_map(|node| node.protocol_max).max();
    let goal = highest.filter(|goal| *goal > status.protocol_version)?;
    let old = status.nodes.iter().filter(|node| node.protocol_max != highest);
    let old: Vec<&str> = old.map(|node| node.name.as_str()).collect();
    let next = if old.is_empty() {
        "all nodes support it. Run `tombolo upgrade finish`; after that, no node can be \
         downgraded"
            .to_owned()
    } else {
        format!("upgrade {} next", old.join(", "))
    };
    Some(format!("an upgrade to protocol version {goal} is in progress: {next}"))
}

/// Returns warnings with the next step, while the secret or the cluster name is being changed.
fn credential_changes(status: &Status) -> Vec<String> {
    let line = |what: &str, accepted: usize, is_old: fn(&LinkStatus) -> bool| {
        let old = status.links.iter().filter(|link| is_old(link));
        let old: Vec<&str> = old.map(|link| link.peer.as_str()).collect();
        let next = if old.is_empty() {
            "every linked node has the new one, so you can remove the old one".to_owned()
        } else {
            format!("add the new one to {}", old.join(", "))
        };
        (accepted > 1).then(|| format!("{accepted} {what} are accepted: {next}"))
    };
    let secrets = line("secrets", status.secrets, |link| link.old_secret);
    let names = line("cluster names", status.cluster_names.len(), |link| link.old_cluster_name);
    secrets.into_iter().chain(names).collect()
}

/// Warnings on unreachable nodes, differing tables, pauses, and user functions that run long or
/// failed.
fn node_warnings(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    for found in &status.discovery.nodes {
        let resolved = found.resolved.as_ref().map(|address| format!(" ({address})"));
        let address = format!("{}{}", found.address, resolved.unwrap_or_default());
        match &found.reach {
            // The summary already reports a node that is down.
            Reachability::Nobody(_)
                if down_nodes(status).any(|node| node.address == found.address) => {}
            Reachability::Nobody(why) => lines.push(format!("cannot reach {address}: {why}")),
            Reachability::NotTombolo(what) => {
                lines.push(format!("{address} is not Tombolo: {what}"))
            }
            // All other states already appear in the list of nodes or in the refusals.
            _ => {}
        }
    }
    for peer in &status.peer_tables {
        let lists = [
            ("does not have these tables", &peer.missing),
            ("has tables that this node's version cannot create", &peer.unknown),
        ];
        for (word, tables) in lists.into_iter().filter(|(_, tables)| !tables.is_empty()) {
            lines.push(format!("{} {word}: {}", peer.node, tables.join(", ")));
        }
    }
    if !status.unavailable.is_empty() {
        lines.push(status.freshness.to_string());
    }
    lines.extend(status.paths.iter().map(|path| format!("{}: {}", path.peer, path.problem)));
    for table in &status.tables {
        if table.catching_up && table.writable {
            let name = &table.name;
            lines
                .push(format!("table {name} is catching up: reads may show parts of transactions"));
        }
        if let Some(pause) = &table.paused {
            let since = age(pause.since, status.now);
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
    for task in &status.long_tasks {
        let age = span(task.age);
        lines.push(format!("the {}{} has been running for {age}", task.what, of(&task.table)));
    }
    for fault in &status.faults {
        let what = &fault.what;
        let table = of(&fault.table);
        let count = grouped(fault.count);
        let cause = &fault.cause;
        lines.push(format!("the {what}{table} failed (failures so far: {count}): {cause}"));
    }
    lines
}

/// Warnings on a table that waits for an operator.
fn table_warnings(table: &TableStatus) -> Vec<String> {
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
    let blocked: Vec<&str> = table
        .pending_merges
        .iter()
        .filter(|merge| merge.blocked && merge.missing_memory.is_none())
        .map(|merge| merge.peer.as_str())
        .collect();
    if !blocked.is_empty() {
        lines.push(format!(
            "table {}: the merge with {} is blocked, and each side serves its own data. Run \
             `tombolo preview` to decide",
            table.name,
            blocked.join(", ")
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

fn nodes(status: &Status) -> Grid<&NodeStatus> {
    let mut nodes: Vec<&NodeStatus> = status.nodes.iter().collect();
    // Earlier processes of a name come before later ones.
    nodes.sort_by_key(|node| (&node.name, node.started));
    let reaches = |node: &NodeStatus| {
        let mut reaches = node.linked_to.clone();
        reaches.sort();
        match node.state {
            NodeState::Up if reaches.is_empty() => "none".to_owned(),
            NodeState::Up => reaches.join(" "),
            _ => "-".to_owned(),
        }
    };
    Grid::of(nodes)
        .column("NODE", |node| node.name.clone() + if node.is_self { " *" } else { "" })
        .column("ADDRESS", |node| &node.address)
        .toned("STATE", |node| match node.state {
            NodeState::Up => (node.state, Tone::Good),
            NodeState::Left => (node.state, Tone::Faint),
            NodeState::Down => (node.state, Tone::Bad),
        })
        .column(">SINCE", |node| age(node.since, status.now))
        .column(">STARTED", |node| age(node.started, status.now) + " ago")
        .column("RELEASE", |node| node.release.as_deref().unwrap_or("-"))
        .column("PROTOCOL", |node| match (node.protocol_min, node.protocol_max) {
            (Some(lowest), Some(highest)) => format!("{lowest} to {highest}"),
            _ => "-".to_owned(),
        })
        .column("REACHES", reaches)
}

fn sites(status: &Status) -> Grid<&SiteStatus> {
    let name = |site: &SiteStatus| {
        let name = if site.name.is_empty() { "-" } else { site.name.as_str() };
        let mark = if site.nodes.contains(&status.name) { " *" } else { "" };
        format!("{name}{mark}")
    };
    Grid::of(&status.sites)
        .column("SITE", name)
        .column("NODES", |site| site.nodes.join(" "))
        .column(">LAG", |site| format!("{:.1} s", site.lag.as_secs_f64()))
        .toned("STATE", |site| {
            if site.lag > MAX_SITE_LAG { ("behind", Tone::Bad) } else { ("current", Tone::Good) }
        })
}

fn links(status: &Status) -> Grid<&LinkStatus> {
    let mut links: Vec<&LinkStatus> = status.links.iter().collect();
    links.sort_by_key(|link| &link.peer);
    Grid::of(links)
        .column("LINK", |link| &link.peer)
        // Some lag is normal during writes, so the colour marks the link as busy, not as faulty.
        .toned(">LAG OPS", |link| counted(link.lag_ops, Tone::Busy))
        .toned(">LAG BYTES", |link| (bytes(link.lag_bytes), Tone::Busy.unless_zero(link.lag_ops)))
        .column(">ROUND TRIP", |link| measured(link.round_trip))
        .column(">LAST SEEN", |link| age(link.last_seen, status.now) + " ago")
        .column(">OPS SENT", |link| grouped(link.ops_out))
        .column(">OPS RECEIVED", |link| grouped(link.ops_in))
        .column(">OVERFLOWS", |link| grouped(link.overflows))
}

/// Lists the voters and learners of the Raft group that replicates the strict tables.
fn strict_nodes(group: &StrictStatus) -> Grid<&StrictNode> {
    let role = |node: &StrictNode| match node.votes {
        true if node.up && group.leader.as_ref() == Some(&node.name) => "leader",
        true => "voter",
        false => "learner",
    };
    Grid::of(&group.nodes)
        .column("STRICT", |node| &node.name)
        .column("ROLE", role)
        .column("ZONE", |node| node.zone.as_deref().unwrap_or("-"))
        .toned("STATE", |node| if node.up { ("up", Tone::Good) } else { ("down", Tone::Bad) })
        .column(">LAG ENTRIES", |node| node.lag.map_or("-".to_owned(), grouped))
}

fn table_grid(status: &Status) -> Grid<&TableStatus> {
    Grid::of(sorted_tables(status))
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

/// Lists the configuration of each table.
fn table_configs(status: &Status) -> Grid<&TableStatus> {
    Grid::of(sorted_tables(status))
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
fn syncs(status: &Status) -> Option<Grid<(&TableStatus, &SyncStatus)>> {
    let mut syncs = sorted_tables(status)
        .into_iter()
        .flat_map(|table| table.syncs.iter().map(move |sync| (table, sync)))
        .filter(|(_, sync)| sync.brought + sync.removed + sync.conflicts > 0)
        .peekable();
    syncs.peek()?;
    let grid = Grid::of(syncs)
        .column("TABLE", |(table, _)| &table.name)
        .column("LAST SYNC WITH", |(_, sync)| &sync.peer)
        .column(">WHEN", |(_, sync)| age(sync.at, status.now) + " ago")
        .column(">RECEIVED", |(_, sync)| grouped(sync.brought))
        .column(">REMOVED", |(_, sync)| grouped(sync.removed))
        .column(">IN CONFLICT", |(_, sync)| grouped(sync.conflicts));
    Some(grid)
}

/// Returns the tables, sorted by name.
fn sorted_tables(status: &Status) -> Vec<&TableStatus> {
    let mut tables: Vec<&TableStatus> = status.tables.iter().collect();
    tables.sort_by(|a, b| a.name.cmp(&b.name));
    tables
}

/// Returns true if the table is synced with every connected node and accepts writes.
fn is_synced(table: &TableStatus) -> bool {
    table.complete && table.writable
}

/// Returns the percentage of the table's records that a sync has delivered.
fn sync_percent(table: &TableStatus) -> u64 {
    if is_synced(table) {
        return 100;
    }
    let Some(progress) = &table.progress else { return 0 };
    // The expected number can grow during a sync, so 100 % is reserved for a synced table.
    let received = progress.received.min(progress.expected);
    (u128::from(received) * 100 / u128::from(progress.expected.max(1))).min(99) as u64
}

/// Describes the table's state, for the column STATE and for the progress of `--wait`.
fn state(table: &TableStatus) -> (String, Tone) {
    // Check the states in order of cause: the first that applies explains the later ones.
    if table.config_mismatch.is_some() {
        return ("config mismatch".to_owned(), Tone::Bad);
    }
    if let Some(progress) = &table.progress
        && !is_synced(table)
    {
        return (
            format!("syncing: {} %, {}", sync_percent(table), describe_progress(progress)),
            Tone::Busy,
        );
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
        return (format!("merge blocked with {}", blocked_peers(table)), Tone::Busy);
    }
    ("complete".to_owned(), Tone::Good)
}

/// Describes how many records an initial sync has delivered, and how long it will still take.
fn describe_progress(progress: &ProgressStatus) -> String {
    let received = grouped(progress.received);
    let expected = grouped(progress.expected);
    let rest = match progress.remaining {
        // `span` would show less than a second as 0 s, as if nothing were left.
        Some(rest) => format!("about {} left, ", span(rest.max(Duration::from_secs(1)))),
        None => String::new(),
    };
    format!("{rest}{received} of {expected} records from {}", progress.from.join(", "))
}

/// Returns the names of the peers with which the table's merge is pending, separated by commas.
pub fn blocked_peers(table: &TableStatus) -> String {
    table.pending_merges.iter().map(|merge| merge.peer.as_str()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
