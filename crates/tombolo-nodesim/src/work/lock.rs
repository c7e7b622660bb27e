//! Checks a lock with a TTL and a fencing token, by the recipe of `docs/how-to/recipes/lock.md`.
//!
//! No two clients may own the lock at the same time, and a later owner must get a higher token.

use super::{Database, next};
use crate::client::{Client, Outcome, number};
use crate::cluster::Cluster;
use crate::report::{Promise, Situation};
use crate::story::{at, cover};
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_cli::client::{Batch, Reply};
use tombolo_world::chance;
use tombolo_world::now;

pub const SCRIPT: &str = "if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then \
    return redis.call('INCR', KEYS[2]) end";

const LOCK_TTL: Duration = Duration::from_secs(8);

/// The part of the lock's TTL that may be lost because clocks differ, as far as `max-drift` allows.
const MAX_DRIFT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Lock(RefCell<Vec<LockOwner>>);

struct LockOwner {
    token: u64,
    /// The logical time of the reply that granted the lock.
    got: u64,
    /// The time until which the client is sure to hold it.
    until: Duration,
    text: String,
}

impl Lock {
    pub async fn step(&self, database: &Database, cluster: &Cluster, client: &mut Client) {
        let [lock, counter] = ["lock", "token"].map(|key| format!("{key}:{}", database.id));
        let me = next();
        let began = now();
        let lease = LOCK_TTL.as_millis().to_string();
        let args = ["EVAL", SCRIPT, "2", &lock, &counter, &me.to_string(), &lease];
        match client.call_last(Batch::of(args)).await {
            Ok(Reply::Bulk(None)) => return,
            Ok(token) => {
                // A clock that jumps may end some leases early, but cannot reorder anything.
                let is_timed = !cluster.plan.has_clock_jumps()
                    || database.is_strict() && cluster.keeps_strict_time();
                let until = if is_timed { began + LOCK_TTL - MAX_DRIFT } else { began };
                let text = format!("{} gave the lock at {}", client.node.name(), at(now()));
                let token = number(&token);
                self.taken(database, me, LockOwner { token, got: next(), until, text });
                sleep(chance::millis(0..chance::one_of([100, 1_500]))).await;
                let mut holders = self.0.borrow_mut();
                holders.iter_mut().filter(|it| it.token == token).for_each(|it| it.until = now());
            }
            Err(_) => {}
        }
        let _ = client.call(&format!("DELEX {lock} IFEQ {me}")).await;
    }

    /// Checks a new owner of the lock, who sent its request at the logical time `sent_at`.
    fn taken(&self, database: &Database, sent_at: u64, new: LockOwner) {
        cover(Situation::LockTaken);
        let mut holders = self.0.borrow_mut();
        for old in holders.iter() {
            if old.token == new.token || old.got < sent_at && old.token > new.token {
                let tokens = format!("with the tokens {} and {}", old.token, new.token);
                database.broken(
                    Promise::OneLockHolder,
                    format!("{}; {}; {tokens}", old.text, new.text),
                );
            }
            if now() < old.until.min(new.until) {
                let text = format!("{}, and before its release {}", old.text, new.text);
                database.broken(Promise::OneLockHolder, text);
            }
        }
        holders.push(new);
    }
}

/// Checks that a key with a short TTL expires, whatever the clocks have done before. The table's
/// time may stand still until `runs_from`.
pub async fn check_expiry(
    database: &Database,
    client: &mut Client,
    runs_from: Duration,
) -> Outcome<()> {
    client.call("SET lease 1 PX 100").await?;
    let set = now();
    loop {
        let began = now();
        sleep(Duration::from_millis(300)).await;
        let age = now() - set;
        if number(&client.call("EXISTS lease").await?) == 0 {
            return Ok(());
        }
        if began >= runs_from {
            let text = format!("{} shows a lease of 100 ms after {age:?}", client.node.name());
            database.broken(Promise::Expiry, text);
        }
    }
}

/// Checks that a strict table measures an absolute expiry by the wall clocks, which must all be
/// right. Returns a description of the error, if there is one.
pub async fn check_absolute_expiry(client: &mut Client) -> Outcome<Option<String>> {
    let began = now();
    let ends = client.node.machine.wall().as_secs() + 60;
    client.call(&format!("SET lease 1 EXAT {ends}")).await?;
    let left = number(&client.call("TTL lease").await?) as i64;
    let is_off = (left - 60).abs() > (2 * MAX_DRIFT + now() - began).as_secs() as i64;
    Ok(is_off.then(|| format!("{} gives a lease of a minute {left} s", client.node.name())))
}
