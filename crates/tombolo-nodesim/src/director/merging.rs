//! Creates, alters and drops *merging* tables, which are the ordered and eventual ones.
//!
//! Each change is made on a random node, also during faults. It must be as durable as an
//! acknowledged write. For example, a dropped table must not come back with a node that was stopped
//! during the drop.

use super::Director;
use super::health::listing;
use crate::client::{Client, Outcome, number};
use crate::cluster::{Holder, Node, tell_of};
use crate::report::{Action, Promise};
use crate::story::fail;
use tombolo_world::chance::{self, one_of, percent};

/// The limit that an alteration sets, in bytes.
const LIMIT: &str = "1234567891";

/// A table whose last step was acknowledged.
pub struct Merging {
    name: String,
    step: Step,
    by: Holder,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    /// Creates the table, with one key.
    Create,
    Alter,
    Drop,
    /// Drops the table, and creates an empty one of the same name.
    Replace,
}

impl Director {
    pub(super) async fn change_merging_table(&mut self) -> bool {
        let running = self.cluster.members().into_iter().filter(|node| node.runs());
        let Some(node) = chance::pick(running) else { return false };
        let goes_on = |it: &mut Merging| matches!(it.step, Step::Create | Step::Alter);
        let (name, step) = match self.merging.pop_if(|it| goes_on(it) && percent(80)) {
            Some(table) => (table.name, one_of([Step::Alter, Step::Drop, Step::Replace])),
            None => (format!("shop{}", chance::any() >> 32), Step::Create),
        };
        let taken = self.take_step(node, &name, step).await;
        let answer = taken.as_ref().map_or_else(|miss| miss.text(), |_| "OK");
        tell_of(&[node], &format!("{step:?} {name}: {answer:.100}"));
        taken.map(|by| self.merging.push(Merging { name, step, by })).is_ok()
    }

    /// Drops a table while a node that has saved it is stopped, and restarts all others. Only their
    /// files can tell that node of the drop.
    pub(super) async fn drop_unheard(&mut self) -> Outcome<()> {
        self.calm_down().await;
        let mut nodes = self.cluster.members();
        nodes.retain(|node| node.has_disk);
        let [node, .., absent] = nodes[..] else { return Ok(()) };
        let name = format!("shop{}", chance::any() >> 32);
        self.take_step(node, &name, Step::Create).await?;
        self.strike(Action::Stop, absent).await;
        let by = self.take_step(node, &name, Step::Drop).await?;
        tell_of(&[node], &format!("Drop {name}: OK"));
        self.merging.push(Merging { name, step: Step::Drop, by });
        self.strike(Action::StopAll, node).await;
        self.repair_and_wait().await;
        Ok(())
    }

    async fn take_step(&self, node: &'static Node, name: &str, step: Step) -> Outcome<Holder> {
        let level = one_of(["ordered", "eventual"]);
        let create = format!("TOMBOLO CREATE {name} CONSISTENCY {level}");
        let drop = format!("TOMBOLO DROP {name}");
        let commands = match step {
            Step::Create => vec![create, format!("SELECT {name}"), "SET key 1".to_owned()],
            Step::Alter => vec![format!("TOMBOLO ALTER {name} MAX_MEMORY {LIMIT}")],
            Step::Drop => vec![drop],
            Step::Replace => vec![drop, create],
        };
        let mut client = Client::connect(self.cluster, node).await?;
        for command in commands {
            client.ask(&command).await?;
        }
        Ok(client.holder())
    }

    /// Checks the tables of a cluster that has converged.
    pub(super) async fn check_merging_tables(&self, node: &'static Node) -> Outcome<()> {
        let tables = listing(self.cluster, node).await?;
        let mut client = Client::connect(self.cluster, node).await?;
        let kept = self.merging.iter().filter(|table| self.cluster.keeps(&table.by));
        for Merging { name, step, by } in kept {
            let declaration = tables.get(name).map(|(declaration, _)| declaration);
            let mut keys = None;
            if declaration.is_some() {
                client.select(name).await?;
                keys = Some(number(&client.ask("DBSIZE").await?));
            }
            let holds = match step {
                Step::Create => keys == Some(1),
                Step::Alter => declaration.is_some_and(|it| it.contains(LIMIT)),
                Step::Drop => keys.is_none(),
                Step::Replace => keys == Some(0),
            };
            if !holds {
                let found = format!("{name} is {declaration:?}, with {keys:?} keys");
                fail(Promise::TablesStay, format!("after {step:?} on {by}, {found}"));
            }
        }
        Ok(())
    }
}
