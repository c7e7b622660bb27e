//! Renders the messages and effects of nodes as text, with readable names in place of hashes.

use super::process::{Op, Process};
use std::collections::BTreeMap;
use tombolo_core::{
    Chunk, Conflict, Dot, DotSet, Dots, DownCause, Entry, Incarnation, LiveSet, Message, Millis,
    NodeId, NodeInfo, Notice, Preview, Store, SyncBody, SyncPurpose, SyncRequest, TableId,
    Timestamp, VersionVector,
};

/// The readable names of everything that is identified by a hash.
#[derive(Default)]
pub struct Names {
    nodes: BTreeMap<Incarnation, String>,
    tables: BTreeMap<TableId, String>,
    /// The dots of the values that add up to a fingerprint, or to one origin's part of it.
    checksums: BTreeMap<u64, String>,
}

/// A list, or a dash for an empty one.
fn list(items: impl IntoIterator<Item = String>) -> String {
    let mut items: Vec<String> = items.into_iter().collect();
    items.sort();
    if items.is_empty() { "-".to_string() } else { items.join(" ") }
}

fn text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}

/// The label of a process. The first process of a node has just the node's name.
pub fn label(id: &NodeId) -> String {
    if id.started == 1 { id.name.clone() } else { format!("{}{}", id.name, id.started) }
}

fn timestamp(timestamp: Timestamp) -> String {
    match timestamp.0 & 0xffff {
        0 => timestamp.millis().0.to_string(),
        counter => format!("{}+{counter}", timestamp.millis().0),
    }
}

impl Names {
    pub fn add_node(&mut self, id: &NodeId) {
        self.nodes.insert(id.incarnation(), label(id));
    }

    pub fn add_table(&mut self, name: &str) {
        self.tables.entry(TableId::of(name)).or_insert_with(|| name.to_string());
    }

    /// Records which dots the current checksums of a process cover, so that a checksum can be
    /// printed as a list of dots.
    pub fn add_checksums(&mut self, process: &Process) {
        for id in process.tables() {
            let (entire, parts) =
                process.with(id, |table| (table.fingerprint(), table.origins().checksums()));
            let mut values: BTreeMap<Incarnation, Vec<String>> = BTreeMap::new();
            self.each_entry(process, id, |_, entry| {
                if entry.value.is_some() {
                    values.entry(entry.dot.origin).or_default().push(self.dot(entry.dot));
                }
            });
            self.checksums.insert(entire, list(values.values().flatten().cloned()));
            for (origin, checksum) in parts {
                self.checksums.insert(checksum, list(values.remove(&origin).unwrap_or_default()));
            }
        }
    }

    pub fn node(&self, incarnation: Incarnation) -> &str {
        &self.nodes[&incarnation]
    }

    pub fn table(&self, id: TableId) -> &str {
        &self.tables[&id]
    }

    pub fn dot(&self, dot: Dot) -> String {
        format!("{}.{}", self.node(dot.origin), dot.seq)
    }

    fn dots(&self, dots: &[Dot]) -> String {
        list(dots.iter().map(|dot| self.dot(*dot)))
    }

    fn dot_set(&self, origin: Incarnation, set: &DotSet) -> String {
        list(set.iter().map(|seq| self.dot(Dot { origin, seq })))
    }

    fn dot_sets(&self, sets: &Dots) -> String {
        list(sets.iter().map(|(origin, set)| self.dot_set(*origin, set)))
    }

    fn vector(&self, vector: &VersionVector) -> String {
        list(vector.iter().map(|(origin, seq)| self.dot(Dot { origin, seq })))
    }

    fn checksum(&self, checksum: u64) -> &str {
        self.checksums.get(&checksum).map_or("values that nobody has", String::as_str)
    }

    fn entry(&self, key: &[u8], entry: &Entry) -> String {
        let what = match &entry.value {
            Some(value) => format!("{} = {}", text(key), text(value)),
            None => format!("{} deleted", text(key)),
        };
        let until = entry.expires.map_or(String::new(), |at| format!(" until {}", at.0));
        let config_version = match entry.meta.config_version {
            0 => String::new(),
            config_version => format!(" in config version {config_version}"),
        };
        let how = if entry.meta.is_resolution { ", a resolution" } else { "" };
        let dot = self.dot(entry.dot);
        let at = timestamp(entry.timestamp);
        format!("{what} ({dot} at {at}{config_version}{until}{how})")
    }

    pub fn op(&self, table: TableId, op: &Op) -> String {
        let table = self.table(table);
        let event = self.entry(&op.key, &op.entry);
        format!("op {table}: {event}, replaces {}", self.dots(&op.replaces))
    }

    /// Returns the text of a message that `from` sends to `to`.
    pub fn message(&self, from: Incarnation, to: Incarnation, message: &Message) -> String {
        match message {
            Message::TableConfig { name, config, history } => match history.current() {
                0 => format!("declare {name}: {config}"),
                times => format!("declare {name}: {config}, altered {times} times"),
            },
            Message::Attach { table, seq } => {
                let next = self.dot(Dot { origin: from, seq: seq + 1 });
                format!("attach {}: ops go on with {next}", self.table(*table))
            }
            Message::Ack { table, seq } => {
                let last = self.dot(Dot { origin: to, seq: *seq });
                format!("ack {}: up to {last}", self.table(*table))
            }
            Message::Sync { table, session, body } => {
                let requester = if matches!(body, SyncBody::Request(_)) { from } else { to };
                let table = self.table(*table);
                let requester = self.node(requester);
                format!("sync {table} {requester}#{session}: {}", self.sync(body))
            }
            Message::Report { table, about, seen, fingerprint } => {
                let table = self.table(*table);
                let about = self.node(*about);
                let seen = self.vector(seen);
                let values = self.checksum(*fingerprint);
                format!("report {table}: {about} has newly seen {seen}, holds values {values}")
            }
            Message::MergeBlocked { table, nodes, lowest, .. } => format!(
                "{} has a blocked merge; this side has {nodes} nodes, the lowest is {lowest}",
                self.table(*table)
            ),
            Message::Atomic { table, body } => {
                format!("atomic {}: {body}", self.table(*table))
            }
            Message::Join(state) => format!("join: I am {state:?}").to_lowercase(),
            Message::Membership(nodes) => {
                format!("membership: {}", list(nodes.iter().map(|node| self.node_info(node))))
            }
            Message::Dropped(_)
            | Message::Withdrawn { .. }
            | Message::Released
            | Message::ClockRequest { .. }
            | Message::ClockReply { .. } => {
                unreachable!("no dialogue shows it")
            }
        }
    }

    fn node_info(&self, node: &NodeInfo) -> String {
        let links = list(node.linked_to.iter().map(|peer| self.node(*peer).to_string()));
        let left = if node.left { ", has left" } else { "" };
        let forgotten = if node.is_forgotten() { ", is forgotten" } else { "" };
        format!("[{} linked to {links}{left}{forgotten}]", label(&node.id))
    }

    fn sync(&self, body: &SyncBody) -> String {
        match body {
            SyncBody::Request(sync_request) => self.sync_request(sync_request),
            SyncBody::NeedOrigins { parts } => format!("need more origins: parts {parts:?}"),
            SyncBody::Begin(begin) => {
                let seen = begin.seen.iter();
                let seen = list(seen.map(|(o, seq)| self.dot(Dot { origin: *o, seq: *seq })));
                format!("begin, seen other than yours {seen}, {} to come", begin.lacking)
            }
            SyncBody::Chunk(chunk) => self.chunk(chunk),
            SyncBody::Offer | SyncBody::Cancel | SyncBody::OutOfMemory { .. } => body.to_string(),
            SyncBody::End(tombolo_core::SyncEnd { live, pending_removals, .. }) => {
                let set = |set: &LiveSet| {
                    let live = self.dot_set(set.origin, &set.live);
                    format!("[{}: {live}]", self.node(set.origin))
                };
                let live = list(live.iter().map(set));
                let removed = self.dots(&Vec::from_iter(Dot::each(pending_removals)));
                format!("end, live where we differ {live}, pending removals {removed}")
            }
        }
    }

    fn sync_request(&self, sync_request: &SyncRequest) -> String {
        let purpose = match sync_request.purpose {
            SyncPurpose::Merge => "request".to_string(),
            SyncPurpose::InitialSync { index, of } => {
                format!("request for part {} of {of}", index + 1)
            }
            SyncPurpose::Preview => "request for a preview".to_string(),
        };
        let rest = if sync_request.rest.is_some() { " and a digest of other origins" } else { "" };
        format!(
            "{purpose}, seen {}{rest}, live beyond that {}, values {}",
            self.vector(&sync_request.seen),
            self.dot_sets(&sync_request.live_beyond),
            list(
                sync_request
                    .checksums
                    .values()
                    .map(|checksum| self.checksum(*checksum).to_string())
            )
        )
    }

    fn chunk(&self, chunk: &Chunk) -> String {
        let keys = chunk.keys.iter().map(|found| {
            let sent = list(found.entries.iter().map(|entry| self.entry(&found.key, entry)));
            let more = found.others.len();
            if more == 0 { format!("[{sent}]") } else { format!("[{sent} beside {more} known]") }
        });
        let since = match chunk.seen_since.is_empty() {
            true => String::new(),
            false => format!(", seen since {}", self.vector(&chunk.seen_since)),
        };
        let mark = match chunk.high_water_mark.is_empty() {
            true => String::new(),
            false => format!(", ahead {}", self.vector(&chunk.high_water_mark)),
        };
        format!("chunk {}{since}{mark}", list(keys))
    }

    /// The text of a notice. `None` if the preceding messages already show the same.
    pub fn notice(&self, notice: &Notice) -> Option<String> {
        Some(match notice {
            Notice::Syncing { .. } | Notice::PartReceived { .. } => return None,
            Notice::Joined { bootstrapped: true } => "bootstraps a cluster".to_string(),
            Notice::Joined { bootstrapped: false } => "has joined the cluster".to_string(),
            Notice::SiteRestarted => "restarts its site".to_string(),
            Notice::OtherCluster { peer } => format!("warns: {} is of another cluster", peer.name),
            Notice::Adopted { table, peer } => format!("adopts {table}, which {peer} declares"),
            Notice::Refused { table, peer, error } => format!("refuses {table} of {peer}: {error}"),
            Notice::Mismatch(mismatch) => format!("warns: {mismatch}"),
            Notice::Overruled(mismatch) => format!(
                "gives way: {} declares {} as {}, not {}",
                mismatch.peer, mismatch.table, mismatch.theirs, mismatch.ours
            ),
            Notice::Flood { peer } => format!("cuts off {}", peer.name),
            Notice::Superseded { by } => format!("must stop: {} is newer", label(by)),
            Notice::Clock { node, ahead, wrong: true } => {
                format!("warns: the clock of {} is {ahead} ms ahead", label(node))
            }
            Notice::Clock { node, .. } => format!("finds the clock of {} right again", label(node)),
            Notice::Lost { table, missing } => {
                format!("warns: {} goes on without {}", self.table(*table), self.vector(missing))
            }
            Notice::Differs { table, peer } => {
                format!("warns: {} differs from {}'s", self.table(*table), self.node(*peer))
            }
            Notice::Synced { table, peer, report } => {
                let table = self.table(*table);
                let peer = self.node(*peer);
                match (report.brought, report.removed) {
                    (0, 0) => format!("has synced {table} with {peer}"),
                    (brought, removed) => {
                        format!(
                            "has synced {table} with {peer}: {brought} added, {removed} removed"
                        )
                    }
                }
            }
            Notice::Up { node } => format!("sees that {} is up", label(node)),
            Notice::Down { node, cause: DownCause::Left } => {
                format!("knows that {} has left", label(node))
            }
            Notice::Down { node, .. } => format!("sees that {} is down", label(node)),
            Notice::Forgotten { node, .. } => format!("forgets {}", label(node)),
            Notice::Dropped { table } => format!("has dropped {table}"),
            Notice::Altered { table, config } => {
                format!("knows that {} is altered: {config}", self.table(*table))
            }
            Notice::MergeBlocked { table, peer } => {
                format!(
                    "warns: {} has a blocked merge with {}",
                    self.table(*table),
                    self.node(*peer)
                )
            }
            Notice::NotEnoughMemory { .. } => unreachable!("no script limits the memory"),
            Notice::MergeUnblocked { table, peer } => {
                format!("unblocks the merge of {} with {}", self.table(*table), self.node(*peer))
            }
        })
    }

    /// The text of a conflict.
    fn conflict(&self, conflict: &Conflict) -> String {
        let entry = |entry: &Entry| self.entry(&conflict.key, entry);
        let kept = conflict.kept.as_ref().map_or("nothing".to_string(), entry);
        let lost = list(conflict.lost.iter().map(|lost| format!("[{}]", entry(lost))));
        format!("{:?}: {kept} in the place of {lost}", conflict.outcome).to_lowercase()
    }

    fn preview(&self, preview: &Preview) -> String {
        let Preview { adds, updates, deletes, conflicts, .. } = preview;
        format!(
            "{adds} keys to add, {updates} to update, {deletes} to delete, {conflicts} conflicts"
        )
    }

    /// Returns the output of the command `show`: the links, tables and records of a process.
    pub fn show(&self, process: &Process, now: Millis) -> Vec<String> {
        let links = process.node.link_views();
        let links = list(links.iter().map(|link| label(&link.peer)));
        let known = process.node.nodes().others();
        let known = list(known.map(|known| {
            format!(
                "[{} {:?}]",
                label(&known.node.id),
                process.node.liveness().report(&known.node).state
            )
            .to_lowercase()
        }));
        let mut lines = vec![format!("linked to {links}; peers {known}")];
        for id in process.tables() {
            let open = if process.writable.contains(&id) { "writable" } else { "not yet writable" };
            let (seen, removed) =
                process.with(id, |table| (table.seen(), table.origins().pending_removals()));
            let seen = self.vector(&seen);
            let removed = self.dots(&Vec::from_iter(Dot::each(&removed)));
            let name = self.table(id);
            lines.push(format!("{name}: {open}, seen {seen}, pending removals {removed}"));
            let mut all: Vec<(Vec<u8>, Entry)> = Vec::new();
            self.each_entry(process, id, |key, entry| all.push((key.to_vec(), entry.clone())));
            for (key, entry) in &all {
                let visible = process.with(id, |table| table.visible(key, now));
                let hidden = match (entry.as_ref().is_visible(now), visible.contains(entry)) {
                    _ if entry.value.is_none() => "",
                    (false, _) => ", which has expired",
                    (true, false) => ", which is hidden",
                    (true, true) => "",
                };
                lines.push(format!("  {}{hidden}", self.entry(key, entry)));
            }
            lines.extend(self.alarms(process, id));
        }
        lines
    }

    /// Returns the lines for a table's blocked merges, unresolved conflicts and conflict log.
    fn alarms(&self, process: &Process, id: TableId) -> Vec<String> {
        let mut lines = Vec::new();
        let views = process.node.table_views();
        for blocked in views.iter().filter(|view| view.id == id).flat_map(|view| &view.blocked) {
            let preview = blocked.preview.as_ref();
            let would = preview.map_or(String::new(), |(p, _)| format!(": {}", self.preview(p)));
            let state =
                if blocked.is_diverged { "has diverged from" } else { "may have diverged from" };
            lines.push(format!("  {state} {}{would}", self.node(blocked.peer)));
        }
        process.with(id, |table| {
            for waits in table.unresolved(b"", 100) {
                lines.push(format!("  {} is unresolved: {}", text(&waits.key), waits.cause));
            }
            let conflicts = table.conflict_log().iter();
            lines.extend(conflicts.map(|conflict| format!("  noted {}", self.conflict(conflict))));
        });
        lines
    }

    fn each_entry(&self, process: &Process, id: TableId, mut visit: impl FnMut(&[u8], &Entry)) {
        process.with(id, |table| {
            let store = table.store();
            store.walk_all(&mut |key, entry| visit(key, &entry.to_entry()));
        });
    }
}
