//! Creates, alters and drops *merging* tables, which are the ordered and eventual ones.
//!
//! Each change is made on a random node, also during faults. It must be as durable as an
//! acknowledged write. For example, a dropped table must not come back with a node that was stopped
//! during the drop.

use super::Director;
use super::health::listing;
use crate::client::{Client, Outcome, number};
use crate::cluster::{Holder, Node, log_step_of};
use crate::report::{Action, Promise};
use crate::story::fail;
use tombolo_world::chance::{self, one_of, percent};

/// The limit that an alteration sets, in bytes.
const ALTERED_MAX_MEMORY: &str = "1234567891";

/// A table whose last step was acknowledged.
pub struct MergingTable {
    name: String,
    step: TableChange,
    by: Holder,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum TableChange {
    /// Creates the table, with one key.
    Create,
    Alter,
    Drop,
    /// Drops the table, and creates an empty one of the same name.
    Replace,
}

impl Director {
    pub(super) async fn change_merging_table(&mut self) -> bool {
        let running = self.cluster.nodes().into_iter().filter(|node| node.runs());
        let Some(node) = chance::pick(running) else { return false };
        let goes_on =
            |it: &mut MergingTable| matches!(it.step, TableChange::Create | TableChange::Alter);
        let (name, step) = match self.merging.pop_if(|it| goes_on(it) && percent(80)) {
            Some(table) => {
                (table.name, one_of([TableChange::Alter, TableChange::Drop, TableChange::Replace]))
            }
            None => (format!("shop{}", chance::any() >> 32), TableChange::Create),
        };
        let taken = self.take_step(node, &name, step).await;
        let reply = taken.as_ref().map_or_else(|error| error.text(), |_| "OK");
        log_step_of(&[node], &format!("{step:?} {name}: {reply:.100}"));
        taken.map(|by| self.merging.push(MergingTable { name, step, by })).is_ok()
    }

    /// Drops a table while a node that has saved it is stopped, and restarts all others. Only their
    /// files can tell that node of the drop.
    pub(super) async fn drop_while_node_is_stopped(&mut self) -> Outcome<()> {
        self.repair_and_settle().await;
        let mut nodes = self.cluster.nodes();
        nodes.retain(|node| node.has_disk);
        let [node, .., absent] = nodes[..] else { return Ok(()) };
        let name = format!("shop{}", chance::any() >> 32);
        self.take_step(node, &name, TableChange::Create).await?;
        self.inject_at(Action::Stop, absent).await;
        let by = self.take_step(node, &name, TableChange::Drop).await?;
        log_step_of(&[node], &format!("Drop {name}: OK"));
        self.merging.push(MergingTable { name, step: TableChange::Drop, by });
        self.inject_at(Action::StopAll, node).await;
        self.repair_and_wait().await;
        Ok(())
    }

    async fn take_step(
        &self,
        node: &'static Node,
        name: &str,
        step: TableChange,
    ) -> Outcome<Holder> {
        let consistency = one_of(["ordered", "eventual"]);
        let create = format!("TOMBOLO CREATE {name} CONSISTENCY {consistency}");
        let drop = format!("TOMBOLO DROP {name}");
        let commands = match step {
            TableChange::Create => vec![create, format!("SELECT {name}"), "SET key 1".to_owned()],
            TableChange::Alter => {
                vec![format!("TOMBOLO ALTER {name} MAX_MEMORY {ALTERED_MAX_MEMORY}")]
            }
            TableChange::Drop => vec![drop],
            TableChange::Replace => vec![drop, create],
        };
        let mut client = Client::connect(self.cluster, node).await?;
        for command in commands {
            client.call(&command).await?;
        }
        Ok(client.holder())
    }

    /// Checks the tables of a cluster that has converged.
    pub(super) async fn check_merging_tables(&self, node: &'static Node) -> Outcome<()> {
        let tables = listing(self.cluster, node).await?;
        let mut client = Client::connect(self.cluster, node).await?;
        let kept = self.merging.iter().filter(|table| self.cluster.keeps(&table.by));
        for MergingTable { name, step, by } in kept {
            let config = tables.get(name).map(|(config, _)| config);
            let mut keys = None;
            if config.is_some() {
                client.select(name).await?;
                keys = Some(number(&client.call("DBSIZE").await?));
            }
            let holds = match step {
                TableChange::Create => keys == Some(1),
                TableChange::Alter => config.is_some_and(|it| it.contains(ALTERED_MAX_MEMORY)),
                TableChange::Drop => keys.is_none(),
                TableChange::Replace => keys == Some(0),
            };
            if !holds {
                let found = format!("{name} is {config:?}, with {keys:?} keys");
                fail(Promise::TablesStay, format!("after {step:?} on {by}, {found}"));
            }
        }
        Ok(())
    }
}
