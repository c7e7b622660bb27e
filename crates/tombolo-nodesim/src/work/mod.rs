//! The clients. Each workload checks its own promises, from the replies alone.
//!
//! A `client` visits random databases on random nodes. The workloads depend on the database:
//!
//! - A strict database has one total order, and so has an ordered one while the cluster is healthy.
//!   They get `append_list`, `lock` and `queue`.
//! - The ordered and eventual databases must merge correctly after any fault. They get `merging`
//!   and `journal`.
//!
//! The other modules have clients of their own, which the director starts.

mod append_list;
pub mod extensions;
mod journal;
pub mod listening;
pub mod lock;
mod merging;
pub mod probes;
pub mod programs;
mod queue;
pub mod sites;

use crate::client::{self, Client, Outcome, REPLY_TIMEOUT, RequestError, field, text};
use crate::cluster::{Cluster, Node};
use crate::report::Promise;
use crate::story;
use append_list::{AppendList, ReadGuarantee};
use journal::Journal;
use lock::Lock;
use merging::MergingWorkload;
use queue::Queue;
use std::cell::Cell;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;
use tombolo_cli::client::Batch;
use tombolo_world::chance::{self, one_of, percent};

/// A table as its clients know it, by the argument of `SELECT`. So the checks notice if that
/// argument comes to select another table.
pub struct Database {
    /// The database number, or else the name.
    pub selector: String,
    /// A number for the keys, which no other database of the run has.
    id: u64,
    pub name: String,
    /// True once the promises no longer apply, for example because an operator has sent a drop.
    pub has_ended: Cell<bool>,
    /// True if a node that does not know this strict table may have another of its name.
    pub has_namesake: Cell<bool>,
    content: Content,
}

#[expect(clippy::large_enum_variant, reason = "a run has few databases")]
enum Content {
    OneOrder { append_lists: [AppendList; 2], lock: Lock, queue: Queue },
    Merging(MergingWorkload, Journal),
}

/// Returns a number that is greater than all earlier ones. It serves as a unique value, and as a
/// logical time that orders the events of all clients.
fn next() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Relaxed)
}

impl Database {
    pub fn new(number: Option<u8>, name: &str, is_strict: bool) -> &'static Database {
        let selector = number.map_or_else(|| name.to_owned(), |number| number.to_string());
        Database::with(selector, name, is_strict.then_some(ReadGuarantee::Linearizable))
    }

    /// Returns fresh keys in this ordered database, which must behave as in a single Redis for as
    /// long as the cluster is healthy. `since` is the time from which writers wait for all nodes.
    pub fn as_one_redis(&self, since: Duration) -> &'static Database {
        Database::with(self.selector.clone(), &self.name, Some(ReadGuarantee::Local(since)))
    }

    /// `one_order` is `None` for a database that merges.
    fn with(selector: String, name: &str, one_order: Option<ReadGuarantee>) -> &'static Database {
        let id = next();
        let content = match one_order {
            Some(reads) => Content::OneOrder {
                append_lists: [1, 2].map(|lists| AppendList::new(id, lists, reads)),
                lock: Lock::default(),
                queue: Queue::default(),
            },
            None => Content::Merging(MergingWorkload::default(), Journal::default()),
        };
        Box::leak(Box::new(Database {
            selector,
            id,
            name: name.to_owned(),
            has_ended: Cell::new(false),
            has_namesake: Cell::new(false),
            content,
        }))
    }

    /// Fails the run, unless the promises of the database have ended.
    pub fn broken(&self, promise: Promise, text: impl Display) {
        if !self.has_ended.get() {
            let text = format!("database {} ({}): {text}", self.selector, self.name);
            story::fail(promise, text);
        }
    }

    /// Selects the database. Returns `None` on an error, or if the name selects an ordered table of
    /// the same name on this node. A database number never selects another table.
    async fn select(&self, client: &mut Client) -> Option<()> {
        client.select(&self.selector).await.ok()?;
        if self.has_namesake.get() && self.selector == self.name {
            let tables = client.call("TOMBOLO TABLES").await.ok()?;
            let table = tables.elements().iter().find(|it| text(field(it, "name")) == self.name)?;
            text(field(table, "config")).contains("strict").then_some(())?;
            client.select(&self.selector).await.ok()?;
        }
        Some(())
    }

    pub fn is_strict(&self) -> bool {
        let Content::OneOrder { append_lists, .. } = &self.content else { return false };
        matches!(append_lists[0].reads, ReadGuarantee::Linearizable)
    }

    async fn step(&self, cluster: &Cluster, client: &mut Client) {
        match &self.content {
            Content::Merging(_, journal) if percent(35) => journal.append(client).await,
            Content::Merging(merging, _) => merging.step(self, cluster, client).await,
            Content::OneOrder { append_lists, lock, queue } => match chance::within(0..10) {
                0..4 => append_lists[0].step(self, client).await,
                4..6 => append_lists[1].step(self, client).await,
                6..8 => lock.step(self, cluster, client).await,
                _ => queue.step(self, client).await,
            },
        }
    }

    /// Checks all content on one node, after the faults have ended and the nodes have converged.
    pub async fn check_end(&self, cluster: &Cluster, client: &mut Client) -> Outcome<()> {
        match &self.content {
            Content::Merging(merging, journal) => {
                merging.check_end(self, cluster, client).await?;
                journal.check_end(self, cluster, client).await
            }
            Content::OneOrder { append_lists, queue, .. } => {
                for list in append_lists {
                    list.read_all(self, client).await?;
                }
                // After clocks were set back, writes go on from the latest timestamp, if that is at
                // most a minute ahead (rule "Expiry and clocks"). A clock may have jumped in both
                // directions.
                let ahead = (2 * cluster.jumped.get()).min(Duration::from_secs(61));
                let runs_from = match append_lists[0].reads {
                    ReadGuarantee::Local(since) if !ahead.is_zero() => since + ahead,
                    _ => Duration::ZERO,
                };
                lock::check_expiry(self, client, runs_from).await?;
                // A process that has started amid wrong clocks needs some seconds more.
                if self.is_strict()
                    && let Some(text) = lock::check_absolute_expiry(client).await?
                {
                    return Err(RequestError::Refused(text));
                }
                queue.check_end(self, client).await
            }
        }
    }
}

/// Runs one client until the run is over. It changes its node and its database now and then.
pub async fn client(cluster: &'static Cluster) {
    let uses_sentinels = cluster.plan.has_sentinels && percent(25);
    let reply_timeout =
        one_of([REPLY_TIMEOUT, REPLY_TIMEOUT, Duration::from_secs(8), Duration::from_millis(300)]);
    let max_pause_ms = one_of([100, 600, 600, 1_500]);
    while !cluster.is_over.get() {
        sleep(chance::millis(20..200)).await;
        let mut node = chance::pick(cluster.nodes());
        if let Some(sentinel) = node.filter(|_| uses_sentinels) {
            node = client::master(cluster, sentinel).await;
        }
        let Some(node) = node else { continue };
        let Ok(mut client) = Client::connect(cluster, node).await else { continue };
        client.reply_timeout = reply_timeout;
        for _ in 0..one_of([1, 1, 3]) {
            visit_a_database(cluster, &mut client, max_pause_ms).await;
        }
    }
}

/// Sends some requests, with pauses of up to `max_pause_ms` milliseconds.
async fn visit_a_database(cluster: &'static Cluster, client: &mut Client, max_pause_ms: u64) {
    // The preferred database and the newest get more clients.
    let mut databases = cluster.live_databases();
    let preferred = databases[usize::from(cluster.plan.prefers_merging)];
    databases.extend([preferred, preferred, databases[databases.len() - 1]]);
    let database = chance::pick(databases).expect("the first databases stay");
    if !client.is_open() || database.select(client).await.is_none() {
        return;
    }
    for _ in 0..chance::within(1..20) {
        if cluster.is_over.get() || database.has_ended.get() || !client.is_open() {
            break;
        }
        database.step(cluster, client).await;
        cluster.pause(chance::millis(0..max_pause_ms)).await;
        // Sometimes stay idle, so that the connection is used again after its node has long been
        // cut off or frozen.
        if percent(3) {
            sleep(chance::millis(1_000..5_000)).await;
        }
    }
}

/// Keeps an idle connection to a node, and reads the strict database just before each fault is
/// repaired. The node is then furthest behind, so a stale read is most likely. The busy clients are
/// all blocked or elsewhere at that moment.
pub async fn late_reader(cluster: &'static Cluster, node: &'static Node) {
    let database = cluster.live_databases()[0];
    let Content::OneOrder { append_lists, .. } = &database.content else {
        unreachable!("it is strict")
    };
    while node.is_in_cluster.get() {
        if let Ok(mut client) = Client::connect(cluster, node).await
            && client.select(&database.selector).await.is_ok()
        {
            while client.is_open() {
                cluster.repairing.notified().await;
                let _ = append_lists[0].read_length(database, &mut client).await;
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Writes large values to the strict database, so that the Raft log is compacted again and again.
pub async fn ballast(cluster: &'static Cluster) {
    while !cluster.is_over.get() {
        sleep(chance::millis(200..1_000)).await;
        let Some(node) = chance::pick(cluster.nodes()) else { continue };
        let Ok(mut client) = Client::connect(cluster, node).await else { continue };
        let value = "x".repeat(chance::within(100_000..1_000_000) as usize);
        if client.select(1).await.is_ok() {
            let _writing = cluster.ballast.lock().await;
            let _ = client.call_last(Batch::of(["SET", "ballast", &value])).await;
        }
    }
}
