//! `tombolo verify`: checks that all nodes have the same data, and names the first key that
//! differs.
//!
//! Each node computes a digest of its copy of a table: checksums, and the version vector of the
//! writes that it has applied. Different checksums alone prove nothing, because n2 may simply not
//! have received n1's last write yet. So each table has one of three results:
//!
//! - *equal*: the version vectors and the checksums agree.
//! - *different*: the version vectors agree, but the checksums do not.
//! - *not comparable*: for example, a node is behind or does not respond.
//!
//! A table that is not equal is compared again until the time of `--within` is over.
//!
//! # Finding the nodes
//!
//! The search for the HTTP addresses of all nodes starts from those that the user gave. A status
//! lists the cluster address of every node, but not its HTTP address. In most clusters, the two
//! ports have the same offset on every node. For example, if n1 uses 7380 for HTTP and 7381 for
//! links, and n2 links on 10.0.0.2:7391, the guess for n2 is 10.0.0.2:7390. A guess counts only if
//! the node there has the expected name and cluster.
//!
//! # Comparing one table
//!
//! A digest divides the keys of a table into *parts* by their hashes, and has one checksum for each
//! part. If part 7 differs between n1 and n2, only the checksums of the keys in part 7 are fetched.
//! So the data itself never crosses the network.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use serde_json::{Value, json};
use tombolo_node::Status;
use tombolo_node::status::{NodeState, NodeStatus};
use tombolo_server::http::view::{DigestPartView, DigestView, KeyChecksumView};

use crate::args::VerifyArgs;
use crate::client::{Api, ApiError, STATUS_TIMEOUT, dial_address, percent_encoded};
use crate::exit::{Exit, status_of};
use crate::status::blocked_peers;
use crate::terminal::{Page, Progress, Tone, Unit, print_json, wants_colours};
use crate::text::{Grid, grouped, shortened};
use crate::timeouts::{
    FIRST_KEY_SEARCH_TIMEOUT, GUESSED_NODE_TIMEOUT, VERIFY_EXPIRY_MARGIN, VERIFY_RETRY_DELAY,
};

/// Longest part of a key that is shown.
const MAX_SHOWN_CHARS: usize = 48;

/// Result of the comparison.
pub(crate) struct VerifyReport {
    /// Names of the nodes that were compared.
    pub(crate) nodes: Vec<String>,
    /// The nodes that could not be reached, each with the reason.
    pub(crate) left_out: Vec<(String, String)>,
    /// Result for each table.
    pub(crate) tables: BTreeMap<String, TableResult>,
}

impl VerifyReport {
    /// Returns true if all nodes were compared, and every table is equal on them.
    pub(crate) fn is_equal(&self) -> bool {
        let equal = |result: &TableResult| matches!(result, TableResult::Equal { .. });
        self.left_out.is_empty() && self.tables.values().all(equal)
    }

    /// Renders the report as text, beginning with the overall result.
    pub(crate) fn render(&self, colours: bool) -> Page {
        let mut page = Page::new(colours);
        let (tone, headline) = headline(self);
        page.toned(tone, headline);
        for (name, why) in &self.left_out {
            page.toned(Tone::Busy, format!("{name} was not compared: {why}"));
        }
        if !self.tables.is_empty() {
            let grid = Grid::of(&self.tables)
                .column("TABLE", |(table, _)| table)
                .toned("RESULT", |(_, result)| match result {
                    TableResult::Equal { .. } => ("equal", Tone::Good),
                    TableResult::NotComparable { .. } => ("not comparable", Tone::Busy),
                    TableResult::Different { .. } => ("DIFFERENT", Tone::Bad),
                })
                .column("", |(_, result)| match result {
                    TableResult::Equal { fingerprint } => format!("fingerprint {fingerprint}"),
                    TableResult::NotComparable { why } => why.join("; "),
                    TableResult::Different { first } => describe_first_key(first.as_ref()),
                });
            page.gap().add("", &grid.render("", colours));
        }
        page
    }
}

/// Runs `tombolo verify`.
pub fn run(args: &VerifyArgs) -> Exit {
    let report = verify(&args.http, args.table.as_deref(), args.within)?;
    if args.json {
        print_json(&render_json(&report));
    } else {
        report.render(wants_colours()).print();
    }
    Ok(status_of(report.is_equal()))
}

/// Compares one table or all tables, on all nodes that can be found. A table that is not equal is
/// compared again, for at most `within`.
pub(crate) fn verify(
    addresses: &[String],
    table: Option<&str>,
    within: Duration,
) -> Result<VerifyReport, ApiError> {
    let deadline = Instant::now() + within;
    let ClusterNodes { nodes, left_out, tables, config_mismatches } = find_nodes(addresses)?;
    // The tables that have no result yet.
    let mut pending = select_tables(tables, table)?;
    let mut results = BTreeMap::new();
    for (name, conflict) in config_mismatches {
        // Nodes with incompatible configurations do not replicate the table, so it is not
        // comparable even while both copies are empty.
        if pending.remove(&name) {
            let why = vec![format!("it is {conflict}")];
            results.insert(name, TableResult::NotComparable { why });
        }
    }
    while !pending.is_empty() {
        let started = Instant::now();
        // The first attempt after the deadline is the last one, and looks for the cause of each
        // difference.
        let last = started >= deadline;
        let records = |name: &String| nodes.iter().map(|node| node.records(name)).sum::<u64>();
        let total: u64 = pending.iter().map(records).sum();
        let progress = Progress::start("comparing", Unit::Records, Some(total));
        for name in std::mem::take(&mut pending) {
            match compare_table(&nodes, &name, last, &progress) {
                Some(result) => drop(results.insert(name, result)),
                None => drop(pending.insert(name)),
            }
        }
        if !pending.is_empty() {
            // Pause for at least as long as the digests took, to limit the load on the nodes. The
            // deadline cuts the pause short, but one more attempt always follows.
            let pause = VERIFY_RETRY_DELAY.max(started.elapsed());
            thread::sleep(pause.min(deadline.saturating_duration_since(Instant::now())));
        }
    }
    Ok(VerifyReport {
        nodes: nodes.into_iter().map(|node| node.name).collect(),
        left_out,
        tables: results,
    })
}

/// Compares a table. Returns `None` if it is not equal and there is time for another attempt.
fn compare_table(
    nodes: &[ComparedNode],
    table: &str,
    last: bool,
    progress: &Progress,
) -> Option<TableResult> {
    let digests = DigestSet::fetch(nodes, table, progress);
    match digests.result() {
        equal @ TableResult::Equal { .. } => Some(equal),
        _ => last.then(|| digests.final_result()),
    }
}

/// Selects the tables to compare.
fn select_tables(
    tables: BTreeSet<String>,
    only: Option<&str>,
) -> Result<BTreeSet<String>, ApiError> {
    let Some(only) = only else { return Ok(tables) };
    if tables.contains(only) {
        return Ok([only.to_owned()].into());
    }
    let known: Vec<String> = tables.into_iter().collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(ApiError::Refused(format!("no node has a table {only}. The tables are: {known}")))
}

fn headline(report: &VerifyReport) -> (Tone, String) {
    let count =
        |wanted: fn(&TableResult) -> bool| report.tables.values().filter(|it| wanted(it)).count();
    let different = count(|result| matches!(result, TableResult::Different { .. }));
    let pending = count(|result| matches!(result, TableResult::NotComparable { .. }));
    let nodes = report.nodes.join(", ");
    // A proven difference takes precedence over tables that could not be compared.
    if different > 0 {
        (
            Tone::Bad,
            format!("DIFFERENT: {different} of {} tables differ on {nodes}", report.tables.len()),
        )
    } else if pending > 0 {
        (
            Tone::Busy,
            format!(
                "unknown: {pending} of {} tables could not be compared on {nodes}",
                report.tables.len()
            ),
        )
    } else if !report.left_out.is_empty() {
        let line = match report.nodes.len() {
            1 => format!("unknown: only {nodes} could be read, so nothing was compared"),
            _ => format!("equal on {nodes}, but some nodes could not be compared"),
        };
        (Tone::Busy, line)
    } else {
        let tables = grouped(report.tables.len() as u64);
        let noun = if report.tables.len() == 1 { "table" } else { "tables" };
        (Tone::Good, format!("equal: {tables} {noun} on {nodes}"))
    }
}

/// Describes the first key that differs.
fn describe_first_key(first: Option<&FirstKey>) -> String {
    let Some(first) = first else {
        // The part checksums add up to the fingerprint, so finding no key means that a write came
        // in between.
        return "a concurrent write hid the first differing key; try again".to_owned();
    };
    let has = first.nodes.iter().map(|(node, sum)| match sum {
        Some(sum) => format!("{node} has checksum {sum}"),
        None => format!("{node} does not have the key"),
    });
    let has: Vec<String> = has.collect();
    let which = if first.certain {
        "first difference at key"
    } else {
        "at key (there may be earlier ones)"
    };
    format!("{which} {}: {}", shortened(&first.key, MAX_SHOWN_CHARS), has.join(", "))
}

/// Renders the report as JSON.
fn render_json(report: &VerifyReport) -> String {
    let left_out: Vec<Value> =
        report.left_out.iter().map(|(node, why)| json!({ "node": node, "why": why })).collect();
    let value = json!({
        "equal": report.is_equal(),
        "nodes": report.nodes,
        "left_out": left_out,
        "tables": report.tables,
    });
    format!("{value:#}")
}

// Finding the nodes.

/// A node that has responded, and takes part in the comparison.
struct ComparedNode {
    name: String,
    api: Api,
    /// The number of records in each table, when the node was found.
    sizes: BTreeMap<String, u64>,
}

impl ComparedNode {
    /// The number of records that a digest of `table` reads.
    fn records(&self, table: &str) -> u64 {
        self.sizes.get(table).copied().unwrap_or(0)
    }
}

/// The nodes of the cluster and their tables.
struct ClusterNodes {
    nodes: Vec<ComparedNode>,
    /// The nodes that could not be reached, each with the reason.
    left_out: Vec<(String, String)>,
    /// Names of the tables of all nodes.
    tables: BTreeSet<String>,
    /// For each table with a configuration mismatch, a description of both configurations.
    config_mismatches: BTreeMap<String, String>,
}

/// Fetches the status of the nodes at `addresses`, and tries to reach the other nodes that those
/// statuses list.
fn find_nodes(addresses: &[String]) -> Result<ClusterNodes, ApiError> {
    let mut reached: Vec<(String, Status)> = Vec::new();
    for address in addresses.iter().map(|written| dial_address(written)) {
        let status = Api::new(&address).status(STATUS_TIMEOUT)?;
        if let Some((_, first)) = reached.first()
            && !is_of_one_cluster(first, &status)
        {
            return Err(ApiError::Refused(format!(
                "{} belongs to cluster {}, but {} belongs to cluster {}: give only nodes of one \
                 cluster",
                first.name, first.cluster, status.name, status.cluster
            )));
        }
        // Two of the addresses may lead to the same node.
        if reached.iter().all(|(_, other)| other.name != status.name) {
            reached.push((address, status));
        }
    }
    let mut left_out = Vec::new();
    for node in remaining_nodes(&reached) {
        match reach_node(&node, &reached) {
            Ok(found) => reached.push(found),
            Err(why) => left_out.push((node.name, why)),
        }
    }
    let tables = reached.iter().flat_map(|(_, status)| &status.tables);
    let tables = tables.map(|table| table.name.clone()).collect();
    let all = reached.iter().flat_map(|(_, status)| &status.tables);
    let config_mismatches =
        all.filter_map(|table| Some((table.name.clone(), table.config_mismatch.clone()?)));
    let config_mismatches = config_mismatches.collect();
    let peer = |(address, status): &(String, Status)| ComparedNode {
        name: status.name.clone(),
        api: Api::new(address),
        sizes: status.tables.iter().map(|it| (it.name.clone(), it.records as u64)).collect(),
    };
    let mut nodes: Vec<ComparedNode> = reached.iter().map(peer).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(ClusterNodes { nodes, left_out, tables, config_mismatches })
}

/// Returns true if two nodes accept a cluster name in common, as linked nodes do.
fn is_of_one_cluster(one: &Status, other: &Status) -> bool {
    one.cluster_names.iter().any(|name| other.cluster_names.contains(name))
}

/// Returns the nodes that some status lists, but that have not been reached yet. Nodes that have
/// left the cluster do not count.
fn remaining_nodes(reached: &[(String, Status)]) -> Vec<NodeStatus> {
    let mut found: Vec<NodeStatus> = Vec::new();
    for node in reached.iter().flat_map(|(_, status)| &status.nodes) {
        let known = reached.iter().any(|(_, status)| status.name == node.name)
            || found.iter().any(|other| other.name == node.name && other.state == NodeState::Up);
        if !known && node.state != NodeState::Left {
            // Statuses may disagree about a node. If any of them reports it as up, try to reach it.
            found.retain(|other| other.name != node.name);
            found.push(node.clone());
        }
    }
    found
}

fn reach_node(node: &NodeStatus, reached: &[(String, Status)]) -> Result<(String, Status), String> {
    if node.state != NodeState::Up {
        return Err("it is down".to_owned());
    }
    let Some((first, status)) = reached.first() else {
        return Err("no node knows its address".to_owned());
    };
    let name_it = "add its HTTP address to --http";
    // Any known node can serve as the reference, because the port offset is assumed to be the same
    // on all.
    let Some(address) = guess_http_address(first, &status.address, &node.address) else {
        return Err(name_it.to_owned());
    };
    match Api::new(&address).status(GUESSED_NODE_TIMEOUT) {
        // Another program or another cluster may be using the guessed port.
        Ok(found) if found.name == node.name && is_of_one_cluster(&found, status) => {
            Ok((address, found))
        }
        Ok(found) => Err(format!("the node at {address} is {}; {name_it}", found.name)),
        Err(_) => Err(format!(
            "cannot reach a node at {address}, or the node requires --ca FILE or TOMBOLO_PASSWORD. \
             If the address is wrong, {name_it}"
        )),
    }
}

/// Guesses a node's HTTP address from its cluster address. `first_http` and `first_cluster` are the
/// addresses of a known node, which give the offset between the two ports.
fn guess_http_address(first_http: &str, first_cluster: &str, cluster: &str) -> Option<String> {
    let split = |address: &str| -> Option<(String, i32)> {
        let (host, port) = address.rsplit_once(':')?;
        Some((host.to_owned(), i32::from(port.parse::<u16>().ok()?)))
    };
    let distance = split(first_http)?.1 - split(first_cluster)?.1;
    let (host, port) = split(cluster)?;
    let port = u16::try_from(port + distance).ok().filter(|port| *port > 0)?;
    Some(format!("{host}:{port}"))
}

// Comparing one table.

/// Result of the comparison of one table.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(crate) enum TableResult {
    /// All nodes hold the same data.
    Equal {
        /// Checksum of the data.
        fingerprint: String,
    },
    /// No conclusion is possible, for example because the nodes have not applied the same writes.
    NotComparable {
        /// The reasons why the nodes cannot be compared, as text.
        why: Vec<String>,
    },
    /// The nodes have seen the same writes, and yet hold different data.
    Different {
        /// The first key that differs, in the order of bytes.
        first: Option<FirstKey>,
    },
}

/// The first key of a table that differs between nodes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct FirstKey {
    /// The key as text.
    pub(crate) key: String,
    /// The exact bytes of the key.
    pub(crate) key_base64: String,
    /// Checksum of the key's records on each node, or `None` where the key is missing.
    pub(crate) nodes: BTreeMap<String, Option<String>>,
    /// False if the time ran out before all parts were searched, so that an earlier key may differ,
    /// too.
    pub(crate) certain: bool,
}

/// The digests of one table on all nodes, fetched one after the other.
struct DigestSet<'a> {
    nodes: &'a [ComparedNode],
    table: &'a str,
    /// Records that expire before this time, in Unix milliseconds, are not compared.
    expiry_cutoff: u128,
    digests: Vec<Result<DigestView, ApiError>>,
}

/// A node's version vector for the table, and the checksums of the table's parts.
type Checksums<'a> = (&'a BTreeMap<String, u64>, &'a [String]);

impl<'a> DigestSet<'a> {
    fn fetch(nodes: &'a [ComparedNode], table: &'a str, progress: &Progress) -> DigestSet<'a> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // All nodes use the same moment, so that each leaves out the same records.
        let expiry_cutoff = (now + VERIFY_EXPIRY_MARGIN).as_millis();
        DigestSet::fetch_with_cutoff(nodes, table, expiry_cutoff, |node| {
            progress.advance(node.records(table))
        })
    }

    /// Fetches the digests, without the records that expire before `expiry_cutoff`. Calls
    /// `on_reply` after each node.
    fn fetch_with_cutoff(
        nodes: &'a [ComparedNode],
        table: &'a str,
        expiry_cutoff: u128,
        on_reply: impl Fn(&ComparedNode),
    ) -> DigestSet<'a> {
        let path = format!("digest?table={}&lasting={expiry_cutoff}", percent_encoded(table));
        let mut digests = Vec::new();
        for node in nodes {
            digests.push(node.api.get(&path));
            on_reply(node);
        }
        DigestSet { nodes, table, expiry_cutoff, digests }
    }

    /// Compares the digests. They need not be from the same moment: each states the writes that it
    /// covers, and only digests that cover the same writes are compared.
    fn result(&self) -> TableResult {
        let mut why = Vec::new();
        let mut digests = Vec::new();
        for (node, digest) in self.nodes.iter().zip(&self.digests) {
            match digest {
                Ok(digest) => digests.push((node.name.as_str(), digest)),
                Err(error) => why.push(format!("{}: {error}", node.name)),
            }
        }
        // All nodes must be equal, so one missing digest makes the result unknown.
        if why.is_empty() { compare_digests(&digests) } else { TableResult::NotComparable { why } }
    }

    /// The final result for the table: with the first key that differs, or with all known reasons
    /// why the nodes cannot be compared.
    fn final_result(&self) -> TableResult {
        match self.result() {
            TableResult::Different { .. } => self.first_key(),
            TableResult::NotComparable { mut why } => {
                why.extend(self.blocked_merges());
                TableResult::NotComparable { why }
            }
            equal @ TableResult::Equal { .. } => equal,
        }
    }

    fn first_key(&self) -> TableResult {
        // Flattening loses nothing: with a missing digest, the result would not have been
        // `Different`.
        let digests: Vec<&DigestView> = self.digests.iter().flatten().collect();
        let deadline = Instant::now() + FIRST_KEY_SEARCH_TIMEOUT;
        let mut first: Option<(Vec<u8>, FirstKey)> = None;
        let mut certain = true;
        for part in differing_parts(&digests) {
            if Instant::now() >= deadline {
                certain = false;
                break;
            }
            let table = percent_encoded(self.table);
            let expiry_cutoff = self.expiry_cutoff;
            let path = format!("digest?table={table}&part={part}&lasting={expiry_cutoff}");
            let mut lists = Vec::new();
            for node in self.nodes {
                match node.api.get::<DigestPartView>(&path) {
                    Ok(view) => lists.push((node.name.clone(), view.keys)),
                    Err(error) => {
                        let why = vec![format!("{}: {error}", node.name)];
                        return TableResult::NotComparable { why };
                    }
                }
            }
            let found = first_difference(lists);
            // Parts divide the keys by their hashes, so the first key can be in any of them.
            first = [first, found].into_iter().flatten().min_by(|one, other| one.0.cmp(&other.0));
        }
        // Fetch the digests again to see if the table was written during the search. If so, the
        // difference may be a write in transit.
        if DigestSet::fetch_with_cutoff(self.nodes, self.table, self.expiry_cutoff, |_| {})
            .checksums()
            != self.checksums()
        {
            let why =
                vec!["the table changed during the search for the first difference".to_owned()];
            return TableResult::NotComparable { why };
        }
        TableResult::Different { first: first.map(|(_, key)| FirstKey { certain, ..key }) }
    }

    /// Returns the version vector and the part checksums of each node, or `None` for a node whose
    /// request failed.
    fn checksums(&self) -> Vec<Option<Checksums<'_>>> {
        let digests = self.digests.iter().map(|digest| digest.as_ref().ok());
        digests.map(|digest| digest.map(|digest| (&digest.seen, &digest.parts[..]))).collect()
    }

    /// Describes the blocked merges of the table, which would explain why nodes are behind.
    fn blocked_merges(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for node in self.nodes {
            // A node that does not respond is reported as such elsewhere.
            let Ok(view) = node.api.status(STATUS_TIMEOUT) else { continue };
            let table = view.tables.iter().find(|table| table.name == self.table);
            if let Some(peers) =
                table.filter(|table| !table.pending_merges.is_empty()).map(blocked_peers)
            {
                lines.push(format!(
                    "the merge between {} and {peers} is blocked: see `tombolo preview --http {}`",
                    node.name,
                    node.api.address()
                ));
            }
        }
        lines
    }
}

/// Compares digests. Each comes with the name of its node.
fn compare_digests(digests: &[(&str, &DigestView)]) -> TableResult {
    let mut all: BTreeMap<&str, u64> = BTreeMap::new();
    // Compute the union of the version vectors: the newest write of each origin that any node has
    // applied.
    for (origin, seen) in digests.iter().flat_map(|(_, digest)| &digest.seen) {
        let highest = all.entry(origin).or_default();
        *highest = (*highest).max(*seen);
    }
    let behind = digests.iter().filter_map(|(name, digest)| {
        let missing = |(origin, highest): (&&str, &u64)| {
            highest.saturating_sub(digest.seen.get(*origin).copied().unwrap_or(0))
        };
        let lacks = all.iter().map(missing).fold(0, u64::saturating_add);
        let writes = if lacks == 1 { "write" } else { "writes" };
        (lacks > 0).then(|| format!("{name} is behind by {lacks} {writes}"))
    });
    let behind: Vec<String> = behind.collect();
    if !behind.is_empty() {
        return TableResult::NotComparable { why: behind };
    }
    let Some((_, first)) = digests.first() else {
        return TableResult::NotComparable { why: vec!["no node was compared".to_owned()] };
    };
    // The fingerprint is consistent with `seen` even during writes, but includes expired records
    // until they are swept. The parts exclude those records, so a match of either is enough.
    let has_same_fingerprint = |one: &DigestView| one.fingerprint == first.fingerprint;
    let has_same_parts = |one: &DigestView| one.parts == first.parts;
    if digests.iter().all(|(_, digest)| has_same_fingerprint(digest))
        || digests.iter().all(|(_, digest)| has_same_parts(digest))
    {
        return TableResult::Equal { fingerprint: first.fingerprint.clone() };
    }
    // Part checksums that were computed during writes are not a consistent snapshot.
    if digests.iter().any(|(_, digest)| !digest.at_rest) {
        return TableResult::NotComparable {
            why: vec!["clients are writing to the table".to_owned()],
        };
    }
    TableResult::Different { first: None }
}

/// The indexes of the parts that are not equal in all digests.
fn differing_parts(digests: &[&DigestView]) -> Vec<usize> {
    let count = digests.iter().map(|digest| digest.parts.len()).max().unwrap_or(0);
    let differs = |part: &usize| {
        let checksums = digests.iter().map(|digest| digest.parts.get(*part));
        checksums.collect::<Vec<_>>().windows(2).any(|pair| pair[0] != pair[1])
    };
    (0..count).filter(differs).collect()
}

/// The first key, in the order of bytes, whose checksums are not equal on all nodes.
fn first_difference(lists: Vec<(String, Vec<KeyChecksumView>)>) -> Option<(Vec<u8>, FirstKey)> {
    // Each key begins as missing on every node, so that a missing one shows as a difference.
    let nodes: BTreeMap<String, Option<String>> =
        lists.iter().map(|(name, _)| (name.clone(), None)).collect();
    let mut keys: BTreeMap<Vec<u8>, FirstKey> = BTreeMap::new();
    for (name, list) in lists {
        for found in list {
            let bytes = BASE64_STANDARD.decode(&found.key_base64).unwrap_or_default();
            let entry = keys.entry(bytes).or_insert_with(|| FirstKey {
                key: found.key,
                key_base64: found.key_base64,
                nodes: nodes.clone(),
                certain: true,
            });
            entry.nodes.insert(name.clone(), Some(found.sum));
        }
    }
    let differs = |(_, key): &(Vec<u8>, FirstKey)| {
        let checksums: Vec<_> = key.nodes.values().collect();
        checksums.windows(2).any(|pair| pair[0] != pair[1])
    };
    keys.into_iter().find(differs)
}

#[cfg(test)]
mod tests;
