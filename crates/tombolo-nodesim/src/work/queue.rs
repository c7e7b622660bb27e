//! Checks a job queue with `RPUSH` and `BLPOP`.
//!
//! Each job goes to at most one worker. An acknowledged job must be delivered or still be in the
//! list, unless a pop without a reply may have taken it.

use super::{Database, next};
use crate::client::{Client, Outcome, RequestError, number};
use crate::report::{Promise, Situation};
use crate::story::{at, cover};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance;
use tombolo_world::now;

/// Time for which the last worker blocks, and time within which a job must wake it.
const BLOCK_SECONDS: u64 = 20;
const WAKES_WITHIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Queue {
    acknowledged: RefCell<BTreeSet<u64>>,
    refused: RefCell<BTreeSet<u64>>,
    /// The jobs that a worker got, each with a description of the delivery.
    delivered: RefCell<BTreeMap<u64, String>>,
    /// Number of pops that may have taken a job without a reply.
    uncertain: Cell<usize>,
}

impl Queue {
    pub async fn step(&self, database: &Database, client: &mut Client) {
        let key = format!("jobs:{}", database.id);
        if chance::percent(50) {
            let job = next();
            match client.call(&format!("RPUSH {key} {job}")).await {
                Ok(_) => _ = self.acknowledged.borrow_mut().insert(job),
                Err(RequestError::Refused(_)) => _ = self.refused.borrow_mut().insert(job),
                Err(RequestError::Uncertain(_)) => {}
            }
            return;
        }
        let sent_at = next();
        // Block for less than the client's timeout. A pop without a reply would excuse a lost job.
        let blocks = (client.reply_timeout / 3).as_secs_f64().min(1.0);
        match client.call(&format!("BLPOP {key} {blocks}")).await {
            Ok(reply) => {
                let Some(job) = reply.elements().last().map(number) else { return };
                (job > sent_at).then(|| cover(Situation::WaiterWoken));
                let text = format!("{} gave it at {}", client.node.name(), at(now()));
                if let Some(before) = self.delivered.borrow_mut().insert(job, text.clone()) {
                    database.broken(Promise::JobsOnce, format!("job {job}: {before}, and {text}"));
                }
            }
            Err(RequestError::Refused(_)) => {}
            Err(RequestError::Uncertain(_)) => self.uncertain.update(|count| count + 1),
        }
    }

    pub async fn check_end(&self, database: &Database, client: &mut Client) -> Outcome<()> {
        let list = client.call(&format!("LRANGE jobs:{} 0 -1", database.id)).await?;
        self.check_jobs(database, list.elements().iter().map(number));
        self.check_waking(database, client).await
    }

    fn check_jobs(&self, database: &Database, waiting: impl Iterator<Item = u64>) {
        let mut there: BTreeSet<u64> = self.delivered.borrow().keys().copied().collect();
        for job in waiting {
            if !there.insert(job) {
                database.broken(Promise::JobsOnce, format!("job {job} is in the queue once more"));
            }
        }
        if let Some(job) = there.intersection(&self.refused.borrow()).next() {
            database.broken(Promise::JobsOnce, format!("job {job} was refused, and is there"));
        }
        let lost: Vec<u64> = self.acknowledged.borrow().difference(&there).copied().collect();
        let uncertain = self.uncertain.get();
        if lost.len() > uncertain {
            let text = format!("the jobs {lost:?} are gone, and {uncertain} pops had no reply");
            database.broken(Promise::NothingLost, text);
        }
    }

    /// Blocks two workers on one node, and has any node give them two jobs at once.
    async fn check_waking(&self, database: &Database, worker: &mut Client) -> Outcome<()> {
        let mut producer = worker.to_any_node().await?;
        producer.select(&database.selector).await?;
        let mut second = worker.to(worker.node).await?;
        second.select(&database.selector).await?;
        let key = format!("last:{}", next());
        let pop = format!("BLPOP {key} {BLOCK_SECONDS}");
        let began = now();
        let (one, other, pushed) = tokio::join!(worker.call(&pop), second.call(&pop), async {
            sleep(Duration::from_millis(200)).await;
            producer.call(&format!("RPUSH {key} 1 2")).await
        });
        pushed?;
        if one?.elements().is_empty()
            || other?.elements().is_empty()
            || now() - began > WAKES_WITHIN
        {
            let [worker, producer] = [worker.node.name(), producer.node.name()];
            let text =
                format!("two jobs through {producer} have not woken both workers on {worker}");
            database.broken(Promise::BoundedTime, text);
        }
        Ok(())
    }
}
