//! Applications that use features which Redis lacks:
//!
//! - *Presence* writes a record with a client lease. The record must be visible while the lease is
//!   renewed, and must disappear afterwards.
//! - *Cart* appends items to a key whose Lua conflict function forms the union.
//! - *Draft* has two writers that merge the siblings of a key themselves.
//!
//! No acknowledged item of a cart or a draft may be lost. Each application starts in a healthy
//! cluster, keeps running through random nodes and faults, and is checked whenever the cluster is
//! healthy again.

use super::next;
use crate::client::{Client, Outcome, field, number, text};
use crate::cluster::{Cluster, Holder};
use crate::report::{Promise, Situation};
use crate::story::{cover, fail};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_cli::client::{Batch, Reply};
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// Time for a write to reach all nodes of a healthy cluster, and for their clocks to differ.
const SLACK: Duration = Duration::from_secs(2);

/// The tables of the presence, each with the commands that write and find the key `?`.
const PRESENCE: [(&str, &str, &str); 3] = [
    ("rooms OWNER_DOWN hide KIND bag", "SADD lobby ?", "SISMEMBER lobby ?"),
    ("online OWNER_DOWN hide CONSISTENCY eventual", "SET ? here", "EXISTS ?"),
    ("seated OWNER_DOWN hide CONSISTENCY ordered", "SET ? here", "EXISTS ?"),
];

const UNION: &str = "#!lua name=baskets
redis.register_function('union', function(_, carts)
  local seen, all = {}, ''
  for item in table.concat(carts):gmatch('%d+,') do seen[item] = true end
  for item in pairs(seen) do all = all .. item end
  return all
end)";

/// One run of an application.
struct ExtensionRun {
    cluster: &'static Cluster,
    /// The arguments of `TOMBOLO CREATE`, starting with the table's name.
    table: &'static str,
    key: String,
}

/// The kinds of application.
#[derive(Clone, Copy)]
pub enum Application {
    Presence,
    Cart,
    Draft,
}

impl Application {
    pub const ALL: [Application; 3] =
        [Application::Presence, Application::Cart, Application::Draft];
}

/// Runs one instance of `program` after the other, until the run is over.
pub async fn programs(cluster: &'static Cluster, program: Application) {
    // A jump of the clocks ends leases early.
    let takes_part = !cluster.plan.has_clock_jumps() && percent(40);
    let (rooms, write, find) = one_of(PRESENCE);
    let table = match program {
        Application::Presence => rooms,
        Application::Cart => {
            one_of(["baskets POLICY lua(union)", "baskets POLICY lua(union) CONSISTENCY ordered"])
        }
        Application::Draft => {
            one_of(["drafts POLICY merge_only", "drafts POLICY merge_only CONSISTENCY ordered"])
        }
    };
    while takes_part && !cluster.is_over.get() {
        sleep(chance::millis(100..2_000)).await;
        if cluster.healthy_since().is_some_and(|since| since <= now()) {
            let run = ExtensionRun { cluster, table, key: format!("user:{}", next()) };
            let _ = match program {
                Application::Presence => run.run_presence(write, find).await,
                Application::Cart => run.run_cart().await,
                Application::Draft => run.draft().await,
            };
        }
    }
}

impl ExtensionRun {
    /// Connects to a random node. With `begins`, creates the table first, because all nodes may
    /// have lost it.
    async fn client(&self, begins: bool) -> Outcome<Client> {
        let mut client = Client::connect(self.cluster, self.cluster.any_node()).await?;
        if begins {
            client.call_last(Batch::of(["FUNCTION", "LOAD", "REPLACE", UNION])).await?;
            client.call(&format!("TOMBOLO CREATE {}", self.table)).await?;
        }
        client.select(self.table.split(' ').next().unwrap_or_default()).await.map(|()| client)
    }

    /// Sends a command to a random node. Returns the reply, and the process that gave it.
    async fn call(&self, line: &str) -> Outcome<(Reply, Holder)> {
        let mut client = self.client(false).await?;
        Ok((client.call(&line.replace('?', &self.key)).await?, client.holder()))
    }

    /// Waits until earlier writes have reached all nodes, and sends a command to a random node.
    /// Returns `None` unless the cluster was healthy all that time.
    async fn call_if_healthy(&self, line: &str) -> Option<Reply> {
        let since = self.cluster.healthy_since().filter(|since| *since <= now())?;
        sleep(SLACK).await;
        let (reply, _) = self.call(line).await.ok()?;
        (self.cluster.healthy_since() == Some(since)).then_some(reply)
    }

    async fn run_presence(&self, write: &str, find: &str) -> Outcome<()> {
        let term = one_of([2, 3, 8]) * SLACK;
        let mut client = self.client(true).await?;
        let id = client.call(&format!("TOMBOLO LEASE GRANT {}", term.as_millis())).await?;
        let id = text(&id);
        client.call(&format!("TOMBOLO WITH {id} {}", write.replace('?', &self.key))).await?;
        let writer = client.holder();
        // A renewal without a reply may be executed up to the end of the term, and begin another.
        let mut terms = 1;
        for _ in 0..chance::within(0..20) {
            if percent(15) {
                let _ = self.try_as_other_user(id, write).await;
            }
            let sent = now();
            let Ok((_, by)) = self.call(&format!("TOMBOLO LEASE RENEW {id}")).await else {
                terms += 1;
                sleep(chance::millis(0..500)).await;
                continue;
            };
            let Some(found) = self.call_if_healthy(find).await else {
                sleep(chance::millis(0..1_500)).await;
                continue;
            };
            let is_kept = self.cluster.keeps(&writer) && self.cluster.keeps(&by);
            if is_kept && now() + SLACK / 2 < sent + term {
                self.expect(number(&found) == 1, "is missing, though its lease was renewed");
            }
        }
        if percent(40) {
            let (revoked, by) = self.call(&format!("TOMBOLO LEASE REVOKE {id}")).await?;
            if let Some(found) = self.call_if_healthy(find).await {
                let is_over = number(&revoked) == 1 && self.cluster.keeps(&by);
                self.expect(!is_over || number(&found) == 0, "has outlasted a revocation");
            }
        } else if terms < 4 {
            sleep(terms * term + SLACK).await;
            // Try once more: a node that was frozen notices the end of the term only at its next
            // tick.
            if number(&self.call(find).await?.0) == 1 {
                sleep(SLACK).await;
                self.expect(number(&self.call(find).await?.0) == 0, "has outlasted its lease");
            }
        }
        Ok(())
    }

    /// Tries to use the lease as another user, who has all ACL permissions. That must fail.
    async fn try_as_other_user(&self, id: &str, write: &str) -> Outcome<()> {
        let mut other_user = self.client(false).await?;
        self.cluster.has_users.set(true);
        other_user.call("ACL SETUSER stranger on >secret ~* +@all").await?;
        other_user.call("AUTH stranger secret").await?;
        let with = format!("WITH {id} {}", write.replace('?', "stranger"));
        let tries = [format!("LEASE RENEW {id}"), format!("LEASE REVOKE {id}"), with];
        let line = chance::pick(tries).expect("there are three");
        match other_user.call(&format!("TOMBOLO {line}")).await {
            Ok(reply) if !line.contains("REVOKE") || number(&reply) == 1 => {
                fail(Promise::LeaseOwnerOnly, format!("another user gets {reply:?} for {line}"))
            }
            Err(error) if !error.text().starts_with("NOLEASE") => {}
            _ => cover(Situation::OtherUserRefused),
        }
        Ok(())
    }

    fn expect(&self, holds: bool, otherwise: &str) {
        if !holds {
            fail(Promise::Leases, format!("{} in {} {otherwise}", self.key, self.table));
        }
        cover(Situation::LeaseChecked);
    }

    /// Adds items to a cart through random nodes. During a partition, each side appends to its own
    /// copy.
    async fn run_cart(&self) -> Outcome<()> {
        self.client(true).await?;
        let mut items = Vec::new();
        for _ in 0..chance::within(5..40) {
            let item = next().to_string();
            items.extend(self.call(&format!("APPEND ? {item},")).await.map(|(_, by)| (item, by)));
            sleep(chance::millis(0..one_of([1, 1_000]))).await;
        }
        self.find_all(&items, "GET ?", |cart| items_in([text(cart)])).await;
        Ok(())
    }

    /// Lets two concurrent writers add items to a draft. Each replaces only the siblings that it
    /// has merged.
    async fn draft(&self) -> Outcome<()> {
        self.client(true).await?.call(&format!("SET {} ,", self.key)).await?;
        let mut items = Vec::new();
        for _ in 0..chance::within(5..40) {
            let (one, other) = tokio::join!(self.revise(), self.revise());
            items.extend([one, other].into_iter().flatten().flatten());
            sleep(chance::millis(0..one_of([1, 1_000]))).await;
        }
        self.find_all(&items, "TOMBOLO SIBLINGS ?", |all| items_in(fields(all, "value"))).await;
        Ok(())
    }

    /// Returns the new item and its holder, unless the draft has changed meanwhile.
    async fn revise(&self) -> Outcome<Option<(String, Holder)>> {
        let (siblings, _) = self.call("TOMBOLO SIBLINGS ?").await?;
        let item = next().to_string();
        let merged = Vec::from_iter(items_in(fields(&siblings, "value").chain([&*item]))).join(",");
        let dots = Vec::from_iter(fields(&siblings, "dot")).join(" ");
        let line = format!("TOMBOLO RESOLVE drafts ? VALUE {merged} IF {dots}");
        let (reply, by) = self.call(&line).await?;
        if text(&reply) != "OK" {
            cover(Situation::DraftOutdated);
            return Ok(None);
        }
        (siblings.elements().len() > 1).then(|| cover(Situation::DraftsMerged));
        Ok(Some((item, by)))
    }

    /// Waits until the cluster is healthy. The reply to `line` must have all items then.
    async fn find_all(
        &self,
        items: &[(String, Holder)],
        line: &str,
        read: impl Fn(&Reply) -> BTreeSet<String>,
    ) {
        while !self.cluster.is_over.get() {
            sleep(SLACK).await;
            let Some(found) = self.call_if_healthy(line).await.map(|reply| read(&reply)) else {
                continue;
            };
            let is_lost =
                |(item, by): &&(String, Holder)| !found.contains(item) && self.cluster.keeps(by);
            if let Some((item, by)) = items.iter().find(is_lost) {
                let ExtensionRun { key, table, .. } = self;
                fail(Promise::NothingLost, format!("{key} in {table} lacks {item}, from {by}"));
            }
            return cover(Situation::CartChecked);
        }
    }
}

fn fields<'r>(maps: &'r Reply, name: &'r str) -> impl Iterator<Item = &'r str> {
    maps.elements().iter().map(move |map| text(field(map, name)))
}

fn items_in<'v>(values: impl IntoIterator<Item = &'v str>) -> BTreeSet<String> {
    values.into_iter().flat_map(|value| value.split(',')).map(str::to_owned).collect()
}
