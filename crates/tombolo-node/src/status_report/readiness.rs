//! Explains why a node is not ready to serve clients.
//!
//! The node machine lists its obstacles as [`UnreadyReason`]s. This module turns each into
//! a message for the operator, such as "table users is syncing: 41,200 of 100,000 records, about 3
//! s to go". [`join_failed`] also decides when the obstacles are permanent, so that opening a table
//! fails instead of waiting for ever.

use crate::engine::Engine;
use crate::memory::{cannot_merge, mebibytes};
use crate::status_report;
use crate::timeouts::{JOIN_FAILURE_TIMEOUT, JOIN_POLL_INTERVAL, JOIN_REFUSAL_TIMEOUT};
use std::time::Duration;
use tombolo_core::{TableId, TableView, UnreadyReason};
use tombolo_io::{current, timer};
use tombolo_status::{ProgressStatus, Reachability};

/// Maximum number of reasons that are listed. A joining node may lack thousands of tables.
const MAX_REASONS: usize = 20;

/// Resolves once the node has been unable to join or bootstrap a cluster for so long that waiting
/// will not help, for example because its secret is wrong. Returns the reasons.
pub(crate) async fn join_failed(engine: &Engine) -> String {
    let discovery = engine.discovery();
    let failing =
        discovery.bootstrap_timeout().unwrap_or(JOIN_FAILURE_TIMEOUT).max(JOIN_REFUSAL_TIMEOUT);
    let limit = |obstacle: &UnreadyReason| match obstacle {
        UnreadyReason::Address { address, .. } if discovery.is_refused_permanently(address) => {
            Some(JOIN_REFUSAL_TIMEOUT)
        }
        UnreadyReason::Address { met: true, .. } => Some(failing),
        UnreadyReason::Discovery => discovery.discovered().error.map(|_| failing),
        _ => None,
    };
    let mut since = current().monotonic();
    loop {
        timer::sleep(JOIN_POLL_INTERVAL).await;
        let obstacles = engine.machine().lock().obstacles(crate::clock::monotonic());
        // A site that is cut off may start serving from its own snapshots after a timeout
        // (`SiteRestart`). If that will happen here, keep waiting instead of failing.
        let will_restart =
            obstacles.iter().any(|it| matches!(it, UnreadyReason::SiteRestart { .. }));
        match obstacles.iter().filter_map(limit).min().filter(|_| !will_restart) {
            None => since = current().monotonic(),
            Some(limit) if current().monotonic() - since >= limit => {
                return missing(engine, false).join("; ");
            }
            Some(_) => {}
        }
    }
}

/// Lists the reasons why the node does not serve clients. Empty if the node is ready.
/// `serves_strict_tables` is true if the node has strict tables and can serve them.
pub(crate) fn missing(engine: &Engine, serves_strict_tables: bool) -> Vec<String> {
    let mut unready = engine.machine().lock().unready(crate::clock::monotonic());
    // A node that has only strict tables needs a Raft leader, but need not sync with its peers.
    if serves_strict_tables && !unready.is_empty() && engine.tables().synced().is_empty() {
        unready.clear();
    }
    let mut texts: Vec<String> =
        unready.iter().take(MAX_REASONS).map(|one| text(engine, one)).collect();
    if unready.len() > MAX_REASONS {
        texts.push(format!("and {} more", with_commas((unready.len() - MAX_REASONS) as u64)));
    }
    if engine.mesh().pauses().is_behind(crate::clock::monotonic()) {
        texts.push("the process was paused, and is catching up with its peers".to_owned());
    }
    if texts.is_empty() { required_tables(engine) } else { texts }
}

/// Returns a message for each table that was named with `Admin::require_table`, and is not open
/// yet. The node machine's readiness does not cover these tables: it ignores tables that are
/// created after the node has joined, and the first nodes of a cluster join before any table
/// exists.
fn required_tables(engine: &Engine) -> Vec<String> {
    engine.tables().unopened().iter().map(|name| format!("table {name} is not open yet")).collect()
}

fn text(engine: &Engine, unready: &UnreadyReason) -> String {
    let table = |id: &TableId| engine.tables().name_of(*id);
    match unready {
        UnreadyReason::NameTaken => {
            format!(
                "another running process has the name {}; give each node a unique name",
                engine.me().name
            )
        }
        UnreadyReason::Discovery => match engine.discovery().discovered().error {
            Some(error) => format!("discovery has not found the other nodes yet: {error}"),
            None => "discovery has not found the other nodes yet".to_owned(),
        },
        UnreadyReason::Address { address, met } => {
            let cause = match engine.discovery().dial_result(address) {
                Reachability::Refused(cause)
                | Reachability::NotTombolo(cause)
                | Reachability::Nobody(cause) => cause,
                _ => "still connecting".to_owned(),
            };
            let who = if *met { "the process at " } else { "" };
            format!("{who}{address} is not linked: {cause}")
        }
        UnreadyReason::Peer(peer) => format!("{} has not joined a cluster yet either", peer.name),
        UnreadyReason::Expected { here, expected } => format!(
            "waiting for more nodes: {here} of {expected} expected nodes are linked, counting this \
             one; this node continues automatically once the others are running and reachable"
        ),
        UnreadyReason::SiteRestart { timeout } => format!(
            "no running node of the cluster is reachable; if that lasts for {:?} \
             (bootstrap-timeout), this site starts serving from its snapshots automatically",
            Duration::from_millis(*timeout)
        ),
        UnreadyReason::InitialSync(id) => match progress(engine, *id) {
            Some(progress) => {
                let short = out_of_memory_reason(engine, &progress);
                format!("table {} is syncing: {}{short}", table(id), describe_progress(&progress))
            }
            None => describe_shortfall(engine, *id)
                .unwrap_or_else(|| format!("table {} is waiting for its initial sync", table(id))),
        },
        UnreadyReason::Paused(id) => format!("table {} is paused on this node", table(id)),
        UnreadyReason::Mismatch(id) => {
            let configs = view_of(engine, *id).and_then(|view| {
                let (peer, theirs) = view.mismatches.first()?;
                let peer = engine.links().name_of(*peer);
                Some(format!("{} here and {theirs} on {peer}", view.config))
            });
            let configs = configs.unwrap_or_default();
            format!("table {} has a configuration mismatch: {configs}", table(id))
        }
    }
}

fn view_of(engine: &Engine, id: TableId) -> Option<TableView> {
    engine.view_of(&engine.table(id)?)
}

/// Describes the lack of memory that blocks the merge of a table with a peer's copy, if any.
fn describe_shortfall(engine: &Engine, id: TableId) -> Option<String> {
    let mut blocked = view_of(engine, id)?.blocked.into_iter();
    let (peer, shortfall) = blocked.find_map(|blocked| Some((blocked.peer, blocked.shortfall?)))?;
    let peer = engine.links().name_of(peer);
    let node = if shortfall.is_here { &engine.me().name } else { &peer };
    Some(cannot_merge(&engine.tables().name_of(id), &peer, node, shortfall.bytes))
}

/// Returns the progress of a table's initial sync.
fn progress(engine: &Engine, id: TableId) -> Option<ProgressStatus> {
    engine.table(id)?.with_core(|table| status_report::progress(table, |_| String::new()))
}

/// Returns a warning to append to the progress of an initial sync, if the records that are still to
/// come will not fit into the memory limit. Otherwise returns an empty string.
fn out_of_memory_reason(engine: &Engine, progress: &ProgressStatus) -> String {
    match (engine.tables().expected_memory(progress), engine.tables().memory().limit()) {
        (Some(needed), Some(limit)) if needed > limit => format!(
            "; it needs about {}, and max-memory is {}: give this node more memory",
            mebibytes(needed),
            mebibytes(limit)
        ),
        _ => String::new(),
    }
}

fn describe_progress(progress: &ProgressStatus) -> String {
    let received = with_commas(progress.received);
    let expected = with_commas(progress.expected);
    let rest = match progress.remaining {
        None => String::new(),
        Some(rest) => {
            let seconds = rest.as_millis().div_ceil(1_000) as u64;
            format!(", about {} s to go", with_commas(seconds))
        }
    };
    format!("{received} of {expected} records{rest}")
}

/// Formats a number with a comma between groups of three digits.
fn with_commas(number: u64) -> String {
    let digits = number.to_string();
    let first = digits.len() % 3;
    let mut text = digits[..first].to_owned();
    for three in digits.as_bytes()[first..].chunks(3) {
        if !text.is_empty() {
            text.push(',');
        }
        text.extend(three.iter().copied().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn progress_is_readable() {
        let numbers = [0, 12, 123, 1_234, 41_200, 100_000, 1_002_003].map(with_commas);
        assert_eq!(numbers, ["0", "12", "123", "1,234", "41,200", "100,000", "1,002,003"]);
        let progress = ProgressStatus {
            expected: 100_000,
            received: 41_200,
            since: std::time::UNIX_EPOCH,
            remaining: Some(Duration::from_millis(2_500)),
            from: vec![],
        };
        assert_eq!(describe_progress(&progress), "41,200 of 100,000 records, about 3 s to go");
        let progress = ProgressStatus { remaining: None, ..progress };
        assert_eq!(describe_progress(&progress), "41,200 of 100,000 records");
    }
}
