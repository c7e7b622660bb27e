//! Checks the durability of an ordered or eventual database, with a set and a counter.
//!
//! Such a database may lose a write if all nodes that have it crash. So each write is recorded with
//! its holders. For example, node n1 acknowledges `SADD set 7`, and n2 later shows 7. The member
//! must exist in the end if either process still runs, or has saved it. The same holds for removals
//! and increments.

use super::{Database, next};
use crate::client::{Client, Outcome, RequestError, number};
use crate::cluster::{Cluster, Holder};
use crate::report::{Promise, Situation};
use crate::story::cover;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_cli::client::Reply;
use tombolo_world::chance;
use tombolo_world::now;

#[derive(Default)]
pub struct MergingWorkload(RefCell<ExpectedContent>);

#[derive(Default)]
struct ExpectedContent {
    /// The members that were added, and that nobody has tried to remove.
    added: BTreeMap<u64, Vec<Holder>>,
    /// The members that a client has tried to remove, with the process that has acknowledged that.
    removed: BTreeMap<u64, Option<Holder>>,
    /// The processes that have acknowledged increments, one for each.
    increments: Vec<Holder>,
    /// Number of increments that were not refused.
    tried: u64,
}

impl ExpectedContent {
    fn add_holder(&mut self, member: u64, holder: Holder) {
        if !self.removed.contains_key(&member) {
            let holders = self.added.entry(member).or_default();
            if !holders.iter().any(|other| std::ptr::eq(other.process, holder.process)) {
                holders.push(holder);
            }
        }
    }
}

impl MergingWorkload {
    pub async fn step(&self, database: &Database, cluster: &Cluster, client: &mut Client) {
        if cluster.healthy_since().is_some_and(|since| since <= now()) && chance::percent(50) {
            let _ = self.read_elsewhere(database, cluster, client).await;
            return;
        }
        match chance::within(0..12) {
            0..4 => {
                let member = next();
                if client.call(&format!("SADD set {member}")).await.is_ok() {
                    self.0.borrow_mut().add_holder(member, client.holder());
                    let own = client.call(&format!("SISMEMBER set {member}")).await;
                    if matches!(own, Ok(Reply::Integer(0)))
                        && self.0.borrow().added.contains_key(&member)
                    {
                        let text = format!("{} lacks {member} after its OK", client.holder());
                        database.broken(Promise::OwnWrites, text);
                    }
                }
            }
            4..6 => {
                let added = chance::pick(self.0.borrow().added.keys().copied());
                let Some(member) = added else { return };
                self.0.borrow_mut().added.remove(&member);
                self.0.borrow_mut().removed.insert(member, None);
                if let Ok(Reply::Integer(1)) = client.call(&format!("SREM set {member}")).await {
                    self.0.borrow_mut().removed.insert(member, Some(client.holder()));
                }
            }
            6..9 => {
                let outcome = client.call("INCR counter").await;
                let mut state = self.0.borrow_mut();
                state.tried += u64::from(!matches!(outcome, Err(RequestError::Refused(_))));
                state.increments.extend(outcome.ok().map(|_| client.holder()));
            }
            9..11 => {
                // In an eventual table, only the second command goes to the leader.
                let key = format!("own:{}", next());
                if client.call(&format!("SET {key} 1")).await.is_ok()
                    && let Ok(Reply::Bulk(None)) = client.call(&format!("GETDEL {key}")).await
                {
                    let text = format!("GETDEL {key} has overtaken its SET on {}", client.holder());
                    database.broken(Promise::OwnWrites, text);
                }
            }
            _ => {
                let Ok(members) = client.call("SMEMBERS set").await else { return };
                let mut state = self.0.borrow_mut();
                members
                    .elements()
                    .iter()
                    .for_each(|member| state.add_holder(number(member), client.holder()));
            }
        }
    }

    /// Checks that in a healthy cluster OK means that every node has the write.
    async fn read_elsewhere(
        &self,
        database: &Database,
        cluster: &Cluster,
        writer: &mut Client,
    ) -> Outcome<()> {
        let since = cluster.healthy_since();
        let mut reader = writer.to_any_node().await?;
        reader.select(&database.selector).await?;
        for _ in 0..3 {
            let value = next();
            writer.call(&format!("SET fresh:{value} 1 EX 30")).await?;
            let found = number(&reader.call(&format!("EXISTS fresh:{value}")).await?);
            cover(Situation::ReadElsewhere);
            if found == 0 && cluster.healthy_since() == since {
                let [writer, reader] = [writer.node.name(), reader.node.name()];
                let text =
                    format!("{writer} acknowledged fresh:{value}, and then {reader} lacks it");
                database.broken(Promise::NothingLost, text);
            }
        }
        Ok(())
    }

    pub async fn check_end(
        &self,
        database: &Database,
        cluster: &Cluster,
        client: &mut Client,
    ) -> Outcome<()> {
        let members = client.call("SMEMBERS set").await?;
        let members: BTreeSet<u64> = members.elements().iter().map(number).collect();
        let counter = client.call("GET counter").await?;
        let counter = if counter == Reply::Bulk(None) { 0 } else { number(&counter) };
        let node = client.node.name();
        let state = self.0.borrow();
        let keeps = |holder: &&Holder| cluster.keeps(holder);
        for (member, holders) in state.added.iter().filter(|(it, _)| !members.contains(it)) {
            if let Some(holder) = holders.iter().find(keeps) {
                let text = format!("{node} lacks {member}, which {holder} had");
                database.broken(Promise::NothingLost, text);
            }
        }
        for (member, holder) in state.removed.iter().filter(|(it, _)| members.contains(it)) {
            if let Some(holder) = holder.iter().find(keeps) {
                let text = format!("{node} has {member}, which {holder} removed");
                database.broken(Promise::DeletesStay, text);
            }
        }
        let least = state.increments.iter().filter(keeps).count() as u64;
        if !(least..=state.tried).contains(&counter) {
            let text =
                format!("the counter on {node} is {counter}, not {least} to {}", state.tried);
            database.broken(Promise::NothingLost, text);
        }
        Ok(())
    }
}
