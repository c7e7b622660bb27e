//! Takes a node away for a long time, from a table that none of its clients writes to. Its return
//! must change nothing.
//!
//! For example, node n3 is cut off while a set has a TTL of 12 s. A client of n1 sends `PERSIST`.
//! The set expires on n3, which frees it and may even forget the other nodes. After the heal, all
//! nodes must show the set as n1 did.
//!
//! [`absence_leases`](super::absence_leases) adds a table with client leases.

use super::faults::end;
use super::{Director, seconds};
use crate::client::{Client, Outcome};
use crate::cluster::{Node, log_step_of};
use crate::report::{Action, Promise, Situation};
use crate::story::{cover, fail};
use tokio::time::sleep;
use tombolo_cli::client::Reply;
use tombolo_world::chance::{self, one_of, percent};

/// For each data type, the command that writes it and the command that reads it. `?` stands for the
/// key, and `#` for a unique word.
const TYPES: [(&str, &str); 8] = [
    ("SET ? #", "GET ?"),
    ("INCR ?", "GET ?"),
    ("HSET ? # 1", "HGETALL ?"),
    ("HINCRBY ? field 2", "HGETALL ?"),
    ("SADD ? #", "SMEMBERS ?"),
    ("ZINCRBY ? 1 #", "ZRANGE ? 0 -1 WITHSCORES"),
    ("RPUSH ? #", "LRANGE ? 0 -1"),
    ("XADD ? * # 1", "XRANGE ? - +"),
];

/// The things that clients do to a key during the absence. `+` stands for another write.
const COMMANDS_DURING_ABSENCE: [&[&str]; 9] = [
    &[],
    &["+"],
    &["PERSIST ?"],
    &["EXPIRE ? 9000"],
    &["+", "EXPIRE ? 9000"],
    &["EXPIRE ? 9000", "+"],
    &["PERSIST ?", "DEL ?"],
    &["DEL ?", "+"],
    &["DEL ?", "+", "EXPIRE ? 9000"],
];

/// The TTL of each key in seconds, unless a client extends it.
const TTL_SECONDS: u64 = 12;

/// Number of members of a large set. The garbage of two such sets exceeds the garbage budget.
const LARGE_SET_ELEMENTS: usize = 3_000;

struct TestKey {
    name: String,
    write: String,
    read: &'static str,
    commands: &'static [&'static str],
}

impl TestKey {
    fn draw(number: usize) -> TestKey {
        let (write, read) = TYPES[number % TYPES.len()];
        let is_large = write.starts_with("SADD") && percent(30);
        let write = write.to_owned() + &" #".repeat(if is_large { LARGE_SET_ELEMENTS } else { 0 });
        TestKey {
            name: format!("key{number}"),
            write,
            read,
            commands: one_of(COMMANDS_DURING_ABSENCE),
        }
    }

    /// A hash whose field expires, and is kept alive.
    fn with_field() -> TestKey {
        let commands: &[&str] =
            one_of([&["HPERSIST ? FIELDS 1 f"], &["HEXPIRE ? 9000 FIELDS 1 f"]].map(|it| &it[..]));
        TestKey {
            name: "fields".to_owned(),
            write: "HSET ? f 1".to_owned(),
            read: "HGETALL ?",
            commands,
        }
    }

    async fn send(&self, client: &mut Client, line: &str) -> Outcome {
        let word = |word| match word {
            "?" => self.name.clone(),
            "#" => (chance::any() >> 24).to_string(),
            _ => word.to_owned(),
        };
        let line = if line == "+" { &self.write } else { line };
        client.call(&line.split(' ').map(word).collect::<Vec<_>>().join(" ")).await
    }

    /// Returns the content, and true if the key has an expiry. `None` if it is about to expire.
    async fn read_state(&self, client: &mut Client) -> Outcome<Option<(Vec<String>, bool)>> {
        let ttl = self.send(client, "TTL ?").await?;
        let content = self.send(client, self.read).await?;
        let mut args: Vec<_> = match &content {
            Reply::Bulk(value) => value.iter().cloned().collect(),
            _ => content.elements().iter().map(|it| format!("{it:?}")).collect(),
        };
        if self.read.starts_with(['H', 'S']) {
            args.sort();
        }
        let expires = matches!(ttl, Reply::Integer(0..));
        Ok((!matches!(ttl, Reply::Integer(0..1_000))).then_some((args, expires)))
    }
}

impl Director {
    /// Plays the absence of a random node. Returns false if the cluster has only one node, or if a
    /// request failed before the check.
    pub(super) async fn idle_absence(&mut self) -> bool {
        self.repair_and_settle().await;
        let mut others = self.cluster.nodes();
        let idle = others.remove(chance::within(0..others.len() as u64) as usize);
        let Some(busy) = chance::pick(others.iter().copied()) else { return false };
        let is_checked = self.play_absence(idle, busy, others).await.is_ok();
        self.repair_and_wait().await;
        is_checked
    }

    async fn play_absence(
        &mut self,
        idle: &'static Node,
        busy: &'static Node,
        others: Vec<&'static Node>,
    ) -> Outcome<()> {
        let table = format!("away{}", chance::any() >> 32);
        let keys: Vec<_> =
            (0..3 * TYPES.len()).map(TestKey::draw).chain([TestKey::with_field()]).collect();
        // The idle node may itself have written the keys that will expire on it.
        let mut leases = self.create_leases(one_of([idle, busy]), busy).await?;
        self.create_expiring_table(one_of([idle, busy]), &table, &keys).await?;
        let mut client = self.client_of(busy, &table).await?;
        sleep(chance::millis(0..one_of([100, 3_000]))).await;
        self.inject_at(
            one_of([Action::Isolate, Action::Isolate, Action::Stop, Action::Kill]),
            idle,
        )
        .await;
        // The first writes come before a cut is noticed.
        for key in &keys {
            for line in key.commands {
                let _ = key.send(&mut client, line).await;
            }
        }
        leases.change(self, busy).await;
        sleep(seconds(TTL_SECONDS + one_of([5, 30, 30, 140]))).await;
        leases.check_freeing(self, busy).await?;
        let mut expected = Vec::new();
        for key in &keys {
            expected.push(key.read_state(&mut client).await?);
        }
        // A node that starts alone and without a disk cannot know which numbers are strict.
        if busy.has_disk && percent(40) && (idle.has_disk || idle.runs()) {
            leases.abandon();
            self.let_start_first(others).await;
        }
        self.repair_and_wait().await;
        // Give the garbage collection of the returned node time to run.
        sleep(seconds(5)).await;
        for node in self.cluster.nodes() {
            let mut client = self.client_of(node, &table).await?;
            for (key, expected) in keys.iter().zip(&expected).filter(|(_, it)| it.is_some()) {
                let found = key.read_state(&mut client).await?;
                if found != *expected {
                    let [was, is] = [expected, &found].map(|it| format!("{it:?}"));
                    let key = format!("{} of {table}, after {:?},", key.name, key.commands);
                    let text = format!("{key} was {was:.200}, and is {is:.200} on {}", node.name());
                    fail(Promise::IdleNode, text);
                }
            }
        }
        cover(Situation::AbsenceChecked);
        leases.check_records(self).await?;
        client.call(&format!("TOMBOLO DROP {table}")).await.map(drop).or(Ok(()))
    }

    /// Creates a table with keys that expire.
    async fn create_expiring_table(
        &self,
        node: &'static Node,
        table: &str,
        keys: &[TestKey],
    ) -> Outcome<()> {
        let mut client = Client::connect(self.cluster, node).await?;
        let consistency = one_of(["ordered", "eventual"]);
        log_step_of(
            &[node],
            &format!("fills the {consistency} table {table} with keys that expire"),
        );
        client.call(&format!("TOMBOLO CREATE {table} CONSISTENCY {consistency}")).await?;
        client.select(table).await?;
        for key in keys.iter().chain(keys) {
            key.send(&mut client, "+").await?;
        }
        // Wait, because the other nodes learn of a new table a moment later. Only then do writers
        // wait for their acknowledgements.
        sleep(seconds(2)).await;
        for key in keys {
            let expiry = match key.name.as_str() {
                "fields" => format!("HEXPIRE ? {TTL_SECONDS} FIELDS 1 f"),
                _ => format!("EXPIRE ? {TTL_SECONDS}"),
            };
            key.send(&mut client, &expiry).await?;
        }
        Ok(())
    }

    /// Shuts the `others` down cleanly, and then ends the absence, so that the idle node runs alone
    /// for a while.
    async fn let_start_first(&mut self, others: Vec<&'static Node>) {
        self.cluster.end_healthy();
        let down = end(Action::Stop, others).await;
        self.repair_all().await;
        self.faults.push(down);
        sleep(seconds(one_of([1, 15, 45]))).await;
    }
}
