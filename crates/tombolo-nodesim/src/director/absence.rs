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
use crate::cluster::{Node, tell_of};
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
const FATES: [&[&str]; 9] = [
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
const LIFE: u64 = 12;

/// Number of members of a large set. The garbage of two such sets exceeds the garbage budget.
const LARGE: usize = 3_000;

struct Key {
    name: String,
    write: String,
    read: &'static str,
    fate: &'static [&'static str],
}

impl Key {
    fn draw(number: usize) -> Key {
        let (write, read) = TYPES[number % TYPES.len()];
        let is_large = write.starts_with("SADD") && percent(30);
        let write = write.to_owned() + &" #".repeat(if is_large { LARGE } else { 0 });
        Key { name: format!("key{number}"), write, read, fate: one_of(FATES) }
    }

    /// A hash whose field expires, and is kept alive.
    fn with_field() -> Key {
        let fate: &[&str] =
            one_of([&["HPERSIST ? FIELDS 1 f"], &["HEXPIRE ? 9000 FIELDS 1 f"]].map(|it| &it[..]));
        Key { name: "fields".to_owned(), write: "HSET ? f 1".to_owned(), read: "HGETALL ?", fate }
    }

    async fn send(&self, client: &mut Client, line: &str) -> Outcome {
        let word = |word| match word {
            "?" => self.name.clone(),
            "#" => (chance::any() >> 24).to_string(),
            _ => word.to_owned(),
        };
        let line = if line == "+" { &self.write } else { line };
        client.ask(&line.split(' ').map(word).collect::<Vec<_>>().join(" ")).await
    }

    /// Returns the content, and true if the key has an expiry. `None` if it is about to expire.
    async fn look(&self, client: &mut Client) -> Outcome<Option<(Vec<String>, bool)>> {
        let ttl = self.send(client, "TTL ?").await?;
        let content = self.send(client, self.read).await?;
        let mut words: Vec<_> = match &content {
            Reply::Bulk(value) => value.iter().cloned().collect(),
            _ => content.elements().iter().map(|it| format!("{it:?}")).collect(),
        };
        if self.read.starts_with(['H', 'S']) {
            words.sort();
        }
        let expires = matches!(ttl, Reply::Integer(0..));
        Ok((!matches!(ttl, Reply::Integer(0..1_000))).then_some((words, expires)))
    }
}

impl Director {
    /// Plays the absence of a random node. Returns false if the cluster has only one node, or if a
    /// request failed before the check.
    pub(super) async fn idle_absence(&mut self) -> bool {
        self.calm_down().await;
        let mut others = self.cluster.members();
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
        let keys: Vec<_> = (0..3 * TYPES.len()).map(Key::draw).chain([Key::with_field()]).collect();
        // The idle node may itself have written the keys that will expire on it.
        let mut leases = self.create_leases(one_of([idle, busy]), busy).await?;
        self.fill(one_of([idle, busy]), &table, &keys).await?;
        let mut client = self.client_of(busy, &table).await?;
        sleep(chance::millis(0..one_of([100, 3_000]))).await;
        self.strike(one_of([Action::Isolate, Action::Isolate, Action::Stop, Action::Kill]), idle)
            .await;
        // The first writes come before a cut is noticed.
        for key in &keys {
            for line in key.fate {
                let _ = key.send(&mut client, line).await;
            }
        }
        leases.change(self, busy).await;
        sleep(seconds(LIFE + one_of([5, 30, 30, 140]))).await;
        leases.check_freeing(self, busy).await?;
        let mut expected = Vec::new();
        for key in &keys {
            expected.push(key.look(&mut client).await?);
        }
        // A node that starts alone and without a disk cannot know which numbers are strict.
        if busy.has_disk && percent(40) && (idle.has_disk || idle.runs()) {
            leases.abandon();
            self.let_start_first(others).await;
        }
        self.repair_and_wait().await;
        // Give the garbage collection of the returned node time to run.
        sleep(seconds(5)).await;
        for node in self.cluster.members() {
            let mut client = self.client_of(node, &table).await?;
            for (key, expected) in keys.iter().zip(&expected).filter(|(_, it)| it.is_some()) {
                let found = key.look(&mut client).await?;
                if found != *expected {
                    let [was, is] = [expected, &found].map(|it| format!("{it:?}"));
                    let key = format!("{} of {table}, after {:?},", key.name, key.fate);
                    let text = format!("{key} was {was:.200}, and is {is:.200} on {}", node.name());
                    fail(Promise::IdleNode, text);
                }
            }
        }
        cover(Situation::AbsenceChecked);
        leases.check_records(self).await?;
        client.ask(&format!("TOMBOLO DROP {table}")).await.map(drop).or(Ok(()))
    }

    /// Creates a table with keys that expire.
    async fn fill(&self, node: &'static Node, table: &str, keys: &[Key]) -> Outcome<()> {
        let mut client = Client::connect(self.cluster, node).await?;
        let level = one_of(["ordered", "eventual"]);
        tell_of(&[node], &format!("fills the {level} table {table} with keys that expire"));
        client.ask(&format!("TOMBOLO CREATE {table} CONSISTENCY {level}")).await?;
        client.select(table).await?;
        for key in keys.iter().chain(keys) {
            key.send(&mut client, "+").await?;
        }
        // Wait, because the other nodes learn of a new table a moment later. Only then do writers
        // wait for their acknowledgements.
        sleep(seconds(2)).await;
        for key in keys {
            let expiry = match key.name.as_str() {
                "fields" => format!("HEXPIRE ? {LIFE} FIELDS 1 f"),
                _ => format!("EXPIRE ? {LIFE}"),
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
