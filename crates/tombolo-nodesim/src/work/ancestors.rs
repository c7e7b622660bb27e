//! Programs for what no Redis has: presence with a lease, and a cart that a function merges.
//!
//! Each begins in a whole cluster, goes through any nodes and any faults, and is judged whenever
//! the cluster is whole again.

use super::next;
use crate::client::{Client, Outcome, number, text};
use crate::cluster::{Cluster, Holder};
use crate::story::{fail, see};
use crate::verdict::{Promise, Sight};
use std::time::Duration;
use tokio::time::sleep;
use tombolo_cli::client::{Batch, Reply};
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// Time for a write to reach all nodes of a whole cluster, and for their clocks to differ.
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

/// One run of a program.
struct Run {
    cluster: &'static Cluster,
    /// The words behind TOMBOLO CREATE.
    table: &'static str,
    key: String,
}

/// Has one program after the other, until the run is over.
pub async fn programs(cluster: &'static Cluster, is_presence: bool) {
    // Level 15 has neither, and a jump of the clocks ends leases early.
    let takes_part = !cluster.plan.is_old && !cluster.plan.has_clock_jumps() && percent(40);
    let (table, write, find) = one_of(PRESENCE);
    let baskets =
        one_of(["baskets POLICY lua(union)", "baskets POLICY lua(union) CONSISTENCY ordered"]);
    while takes_part && !cluster.is_over.get() {
        sleep(chance::millis(100..2_000)).await;
        if cluster.whole_since().is_some_and(|since| since <= now()) {
            let table = if is_presence { table } else { baskets };
            let run = Run { cluster, table, key: format!("user:{}", next()) };
            let _ = if is_presence { run.be_present(write, find).await } else { run.shop().await };
        }
    }
}

impl Run {
    /// Connects to any node. The table is created first if a program begins, as all nodes may have
    /// lost it.
    async fn client(&self, begins: bool) -> Outcome<Client> {
        let mut client = Client::connect(self.cluster, self.cluster.any_member()).await?;
        if begins {
            client.last_of(Batch::of(["FUNCTION", "LOAD", "REPLACE", UNION])).await?;
            client.ask(&format!("TOMBOLO CREATE {}", self.table)).await?;
        }
        client.select(self.table.split(' ').next().unwrap_or_default()).await.map(|()| client)
    }

    /// Sends a command to any node. Returns the reply, and the process that has it.
    async fn ask(&self, line: &str) -> Outcome<(Reply, Holder)> {
        let mut client = self.client(false).await?;
        Ok((client.ask(&line.replace('?', &self.key)).await?, client.holder()))
    }

    /// Asks any node, once all have had the time to hear of earlier writes. `None` unless the
    /// cluster is whole meanwhile.
    async fn ask_whole(&self, line: &str) -> Option<Reply> {
        let since = self.cluster.whole_since().filter(|since| *since <= now())?;
        sleep(SLACK).await;
        let (reply, _) = self.ask(line).await.ok()?;
        (self.cluster.whole_since() == Some(since)).then_some(reply)
    }

    async fn be_present(&self, write: &str, find: &str) -> Outcome<()> {
        let term = one_of([2, 3, 8]) * SLACK;
        let mut client = self.client(true).await?;
        let id = client.ask(&format!("TOMBOLO LEASE GRANT {}", term.as_millis())).await?;
        let id = text(&id);
        client.ask(&format!("TOMBOLO WITH {id} {}", write.replace('?', &self.key))).await?;
        let writer = client.holder();
        // A renewal without a reply may be executed up to the end of the term, and begin another.
        let mut terms = 1;
        for _ in 0..chance::within(0..20) {
            let sent = now();
            let Ok((_, by)) = self.ask(&format!("TOMBOLO LEASE RENEW {id}")).await else {
                terms += 1;
                sleep(chance::millis(0..500)).await;
                continue;
            };
            // A side that has forgotten the writer may have ended the lease.
            let was_whole = self.cluster.whole_since().is_some_and(|since| since <= sent);
            let Some(found) = self.ask_whole(find).await else {
                sleep(chance::millis(0..1_500)).await;
                continue;
            };
            let is_kept = self.cluster.keeps(&writer) && self.cluster.keeps(&by);
            if was_whole && is_kept && now() + SLACK / 2 < sent + term {
                self.expect(number(&found) == 1, "is missing, though its lease was renewed");
            }
        }
        if percent(40) {
            let (revoked, by) = self.ask(&format!("TOMBOLO LEASE REVOKE {id}")).await?;
            if let Some(found) = self.ask_whole(find).await {
                let is_over = number(&revoked) == 1 && self.cluster.keeps(&by);
                self.expect(!is_over || number(&found) == 0, "has outlasted a revocation");
            }
        } else if terms < 4 {
            sleep(terms * term + SLACK).await;
            // A node that stood still finds out by its next tick.
            if number(&self.ask(find).await?.0) == 1 {
                sleep(SLACK).await;
                self.expect(number(&self.ask(find).await?.0) == 0, "has outlasted its lease");
            }
        }
        Ok(())
    }

    fn expect(&self, holds: bool, otherwise: &str) {
        if !holds {
            fail(Promise::Leases, format!("{} in {} {otherwise}", self.key, self.table));
        }
        see(Sight::LeaseJudged);
    }

    /// Adds items to a cart through any nodes. No island sees the cart of another.
    async fn shop(&self) -> Outcome<()> {
        self.client(true).await?;
        let mut items = Vec::new();
        for _ in 0..chance::within(5..40) {
            let item = next().to_string();
            items.extend(self.ask(&format!("APPEND ? {item},")).await.map(|(_, by)| (item, by)));
            sleep(chance::millis(0..one_of([1, 1_000]))).await;
        }
        while !self.cluster.is_over.get() {
            sleep(SLACK).await;
            let Some(cart) = self.ask_whole("GET ?").await else { continue };
            let lacks = |item: &str| !text(&cart).split(',').any(|it| it == item);
            if let Some((item, by)) =
                items.iter().find(|it| lacks(&it.0) && self.cluster.keeps(&it.1))
            {
                let Run { key, table, .. } = self;
                fail(Promise::NothingLost, format!("{key} in {table} lacks {item}, from {by}"));
            }
            see(Sight::CartJudged);
            break;
        }
        Ok(())
    }
}
