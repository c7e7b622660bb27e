//! Small applications that depend on the exact behaviour of Redis: keyspace events, the order in
//! which blocked clients are served, floating-point sums, and idempotent `XADD`.
//!
//! Each starts in a healthy cluster, and keeps running if a fault follows. Most of their checks
//! apply only if none has.

use super::next;
use crate::client::{Client, Outcome, number, text};
use crate::cluster::Cluster;
use crate::report::{Promise, Situation};
use crate::story::{cover, fail};
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// Time within which all nodes apply a setting, or a blocked command gets its position in the wait
/// queue.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Commands on the key `?`, with their events. Each line needs a missing key.
const WRITES: [(&str, &str); 7] = [
    ("SET ? 1;INCR ?;EXPIRE ? 900", "set incrby expire"),
    ("INCR ?;INCRBYFLOAT ? 0.1", "incrby incrbyfloat"),
    ("RPUSH ? a;RPUSH ? b;LPOP ? 2;LPUSH ? c", "rpush rpush lpop del lpush"),
    ("HSET ? a 1 b 2;HINCRBY ? a 1;HDEL ? b", "hset hincrby hdel"),
    ("SADD ? a;SADD ? a;SET ? 1", "sadd set"),
    ("ZINCRBY ? 1 a;ZADD ? 2 b;ZPOPMIN ?", "zincr zadd zpopmin"),
    ("XADD ? 1 a 1;XADD ? 2 a 2;XDELEX ? IDS 1 1", "xadd xadd xdel"),
];

/// The commands that remove a key, with their events.
const ENDS: [(&str, &str); 2] = [("DEL ?", "del"), ("PEXPIRE ? 500", "expire expired")];

/// One run of an application.
struct ApplicationRun {
    cluster: &'static Cluster,
    healthy_since: Duration,
    /// The number of the strict or of the ordered database.
    database: u8,
    key: String,
}

/// Runs one random application after the other, until the run is over.
pub async fn programs(cluster: &'static Cluster) {
    // A clock jump ends keys, and the positions of blocked clients, early.
    let is_checked = !cluster.plan.has_clock_jumps();
    // Notifications change the writes of all clients, so most runs stay without them.
    let notifies = percent(40);
    while !cluster.is_over.get() {
        sleep(chance::millis(100..2_000)).await;
        let Some(healthy_since) = cluster.healthy_since() else { continue };
        let is_healthy = is_checked && healthy_since <= now();
        let run = ApplicationRun {
            cluster,
            healthy_since: if is_healthy { healthy_since } else { Duration::MAX },
            database: one_of([1, 2]),
            key: format!("program:{}", next()),
        };
        let _ = match chance::within(0..5) {
            0 | 1 if notifies => run.listen().await,
            0 | 2 => run.check_waiter_order().await,
            3 => run.add_floats().await,
            _ => run.repeat_xadd(is_checked).await,
        };
    }
}

impl ApplicationRun {
    async fn client(&self) -> Outcome<Client> {
        let mut client = Client::connect(self.cluster, self.cluster.any_node()).await?;
        client.select(self.database).await.map(|()| client)
    }

    fn is_undisturbed(&self) -> bool {
        self.cluster.healthy_since() == Some(self.healthy_since)
    }

    /// Fails the run if `found` differs from `expected`, and the cluster has been healthy all the
    /// time.
    fn expect(&self, found: &str, expected: &str, situation: Situation) {
        if self.is_undisturbed() && found != expected {
            let ApplicationRun { key, database, .. } = self;
            fail(
                Promise::MatchesRedis,
                format!("{key} of {database} has {found:?}, not {expected:?}"),
            );
        }
        self.is_undisturbed().then(|| cover(situation));
    }

    /// Writes a key through several nodes, removes it, and creates it again. A subscriber must get
    /// the same keyspace events as from Redis.
    async fn listen(&self) -> Outcome<()> {
        let mut subscriber = self.client().await?;
        subscriber.call("CONFIG SET notify-keyspace-events KA").await?;
        subscriber.call(&format!("SUBSCRIBE __keyspace@{}__:{}", self.database, self.key)).await?;
        sleep(SETTLE_TIME).await;
        let mut expected = Vec::new();
        for (lines, events) in [one_of(WRITES), one_of(ENDS), one_of(WRITES), one_of(ENDS)] {
            let mut writer = self.client().await?;
            for line in lines.split(';') {
                writer.call(&line.replace('?', &self.key)).await?;
            }
            if events.ends_with("expired") {
                sleep(chance::millis(1_000..one_of([1_001, 4_000]))).await;
            }
            expected.push(events);
        }
        // Garbage collection frees the remains of the key meanwhile, which must cause no event.
        let mut found = Vec::new();
        while let Some(message) = subscriber.pushed(2 * SETTLE_TIME).await? {
            found.push(text(&message.elements()[2]).to_owned());
        }
        self.expect(&found.join(" "), &expected.join(" "), Situation::EventsChecked);
        Ok(())
    }

    /// Blocks workers on several nodes, one after the other, and gives them their jobs at once.
    async fn check_waiter_order(&self) -> Outcome<()> {
        let mut workers = Vec::new();
        for _ in 0..3 {
            let mut worker = self.client().await?;
            let pop = format!("BLPOP {} 15", self.key);
            workers.push(spawn_local(async move { worker.call(&pop).await }));
            sleep(SETTLE_TIME / 2).await;
        }
        self.client().await?.call(&format!("RPUSH {} a b c", self.key)).await?;
        let mut found = String::new();
        for worker in workers {
            let popped = worker.await.expect("a panic ends the run")?;
            found += popped.elements().last().map_or("-", text);
        }
        // Ballast can keep the push from a node for over 0.5 s. Its waiters then lose their turn.
        let has_all = found.len() == 3 && "abc".chars().all(|job| found.contains(job));
        if !(self.cluster.plan.has_ballast && has_all) {
            self.expect(&found, "abc", Situation::WaiterOrderChecked);
        }
        Ok(())
    }

    /// Adds to a score through several nodes.
    async fn add_floats(&self) -> Outcome<()> {
        let mut sum = 0.0;
        for _ in 0..8 {
            let by = chance::within(1..1_000) as f64 / one_of([10.0, 1_000.0, -7.0]);
            let reply = self.client().await?.call(&format!("ZINCRBY {} {by} a", self.key)).await?;
            sum += by;
            let found: f64 = text(&reply).parse().expect("a score is a number");
            self.expect(&found.to_string(), &sum.to_string(), Situation::FloatSumChecked);
        }
        self.client().await?.call(&format!("DEL {}", self.key)).await.map(drop)
    }

    /// Repeats one `XADD` with an idempotency id, through random nodes. A strict stream must add
    /// the entry at most once, whatever fails meanwhile.
    async fn repeat_xadd(&self, is_checked: bool) -> Outcome<()> {
        let add = format!("XADD {} IDMP producer message * a 1", self.key);
        // A stream remembers a message for 100 s.
        let began = now();
        for _ in 0..6 {
            let _ = async { self.client().await?.call(&add).await }.await;
            sleep(chance::millis(0..1_500)).await;
        }
        let mut client = self.client().await?;
        let length = number(&client.call(&format!("XLEN {}", self.key)).await?);
        let is_promised = is_checked && self.database == 1 || self.is_undisturbed();
        if is_promised && length > 1 && now() - began < Duration::from_secs(90) {
            fail(Promise::AtMostOnce, format!("{} has one message {length} times", self.key));
        }
        client.call(&format!("DEL {}", self.key)).await.map(drop)
    }
}
