//! Creates, alters, drops and restores strict tables, on random nodes and during faults.
//!
//! An acknowledged change must stay, and a refused one must have no effect. For example, one side
//! of a partition creates the strict table `jobs`, and the other side an ordered table of the same
//! name, a *namesake*. After the heal, `jobs` must be the strict table.
//!
//! The director tracks an `ExpectedState` for each name, and checks it at the end.

use super::health::{listing, voters};
use super::{Director, seconds};
use crate::client::{self, Client, Outcome, RequestError, text};
use crate::cluster::{Node, log_step_of};
use crate::report::{Action, Promise, Situation};
use crate::story::{cover, fail};
use crate::work::Database;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::{network, now};

/// The databases of every run.
const INITIAL_DATABASES: [(u8, &str, &str); 3] =
    [(1, "locks", "strict"), (2, "carts", "ordered"), (3, "cache", "eventual")];

/// The number of the table that is restored, and of the first that a change creates.
const RESTORED_DATABASE: u8 = 4;
const FIRST_CHANGED_DATABASE: u8 = 5;
const DATABASES: u8 = 16;

/// The operator's knowledge of the tables that change.
#[derive(Default)]
pub struct TrackedTables {
    by_name: BTreeMap<String, TrackedTable>,
    /// The names of the tables that may change, oldest first.
    names: Vec<String>,
    /// Number of database numbers that are used up.
    numbers: u8,
    /// The node and the name of the latest strict create that was refused or got no reply.
    refused: Option<(&'static Node, String)>,
}

#[derive(Default)]
struct TrackedTable {
    /// The number that a strict table of this name gets, unless clients select it by its name.
    number: Option<u8>,
    /// The strict table of this name, from an acknowledged create until a drop is sent.
    strict: Option<&'static Database>,
    expected: ExpectedState,
    /// The time of the change that has set `expected`.
    changed: Duration,
    /// True if a create may have made an ordered table of this name.
    has_namesake: bool,
}

/// The state that a strict table must have at the end, after the acknowledged changes. A refused
/// change does not affect it, and one without a reply may make it unknown.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
enum ExpectedState {
    Unknown,
    #[default]
    Gone,
    There,
    Limit(u64),
}

impl TrackedTables {
    /// Picks a table, mostly the newest.
    fn some_name(&mut self) -> String {
        let known = if percent(70) { self.names.last() } else { chance::pick(&self.names) };
        if let Some(name) = known.filter(|_| percent(60)) {
            return name.clone();
        }
        self.new_name()
    }

    /// Adds the name of a new table. The table may get a database number, and then perhaps the
    /// default name of that number, such as `db7`.
    fn new_name(&mut self) -> String {
        let number =
            Some(FIRST_CHANGED_DATABASE + self.numbers).filter(|it| *it < DATABASES && percent(50));
        self.numbers += u8::from(number.is_some());
        let name = match number.filter(|_| percent(30)) {
            Some(number) => format!("db{number}"),
            None => format!("jobs{}", self.by_name.len()),
        };
        self.names.push(name.clone());
        self.by_name.insert(name.clone(), TrackedTable { number, ..TrackedTable::default() });
        name
    }
}

/// Returns true if a command has been refused, and so must have no effect.
fn is_refused(outcome: &Outcome<()>) -> bool {
    matches!(outcome, Err(RequestError::Refused(_)))
        || outcome.as_ref().is_err_and(|it| it.text().starts_with("ERR"))
}

impl Director {
    pub(super) async fn create_databases(&mut self) {
        for (number, name, consistency) in INITIAL_DATABASES {
            let is_altered = consistency == "ordered" && percent(30);
            let first = if is_altered { "eventual" } else { consistency };
            let create = format!("TOMBOLO CREATE {name} CONSISTENCY {first} INDEX {number}");
            let alter =
                is_altered.then(|| format!("TOMBOLO ALTER {name} CONSISTENCY {consistency}"));
            let node = self.cluster.any_node();
            for command in [create].into_iter().chain(alter) {
                while let Err(error) = client::call(self.cluster, node, &command).await {
                    if now() > seconds(60) {
                        fail(Promise::MajorityServes, format!("{command}: {}", error.text()));
                    }
                    sleep(Duration::from_millis(300)).await;
                }
            }
            let database = Database::new(Some(number), name, consistency == "strict");
            self.cluster.databases.borrow_mut().push(database);
        }
    }

    /// Sends a few commands about one table, each to any node.
    pub(super) async fn change_tables(&mut self) -> bool {
        if self.faults.is_empty() && percent(15) {
            return self.create_on_both_sides().await;
        }
        let name = &self.tables.some_name();
        let crashes = [Action::KillAll, Action::PowerCutAll].into_iter();
        let crash = chance::pick(crashes.filter(|it| self.cluster.plan.actions.contains(it)))
            .filter(|_| percent(50));
        for _ in 0..one_of([1, 2, 4, 6]) {
            let running = self.cluster.nodes().into_iter().filter(|node| node.runs());
            let Some(node) = chance::pick(running) else { return false };
            let mut table = self.tables.by_name.remove(name).unwrap_or_default();
            match (table.strict, chance::within(0..10)) {
                (None, 0..4) => self.create_strict(node, name, &mut table).await,
                (Some(_), 0..4) => self.alter(node, name, &mut table).await,
                (None, 4..7) | (Some(_), 4..8) => self.drop(node, name, &mut table).await,
                _ => self.create_ordered(node, name, &mut table).await,
            }
            let is_promised = table.expected != ExpectedState::Unknown && table.changed == now();
            self.tables.by_name.insert(name.to_owned(), table);
            if crash.is_some() && is_promised {
                // Make no more changes to this table, because they could hide what the crash does
                // to this one.
                self.tables.names.retain(|other| other != name);
                break;
            }
        }
        if let Some(crash) = crash {
            self.inject_at(crash, self.cluster.any_node()).await;
        }
        true
    }

    /// Cuts a node off, and creates one table on both sides, each with a random consistency mode.
    /// After the heal the leader changes, so that either side may get to decide.
    async fn create_on_both_sides(&mut self) -> bool {
        let one = self.cluster.any_node();
        let others = self.cluster.nodes().into_iter().filter(|it| it.name() != one.name());
        let Some(other) = chance::pick(others) else { return false };
        self.inject_at(Action::Isolate, one).await;
        sleep(chance::millis(0..6_000)).await;
        let name = self.tables.new_name();
        // Later changes are about other tables, so that the outcome lasts.
        self.tables.names.pop();
        let mut table = self.tables.by_name.remove(&name).unwrap_or_default();
        for node in [one, other] {
            match table.strict.is_none() && percent(50) {
                true => self.create_strict(node, &name, &mut table).await,
                false => self.create_ordered(node, &name, &mut table).await,
            }
        }
        if percent(40) {
            self.drop(one_of([one, other]), &name, &mut table).await;
        }
        self.tables.by_name.insert(name, table);
        self.repair_all().await;
        self.fail_over().await
    }

    /// Repeats the latest refused create of a strict table, as its error message advises.
    pub(super) async fn repeat_refused_create(&mut self) {
        let Some((node, name)) = self.tables.refused.take_if(|(node, _)| node.runs()) else {
            return;
        };
        let mut table = self.tables.by_name.remove(&name).unwrap_or_default();
        if table.strict.is_none() {
            cover(Situation::CreateRepeated);
            self.create_strict(node, &name, &mut table).await;
        }
        self.tables.by_name.insert(name, table);
    }

    async fn command(&self, node: &'static Node, command: &str) -> Outcome<()> {
        let outcome = client::call(self.cluster, node, command).await.map(drop);
        let reply = outcome.as_ref().map_or_else(|error| error.text(), |()| "OK");
        log_step_of(&[node], &format!("{command}: {reply:.100}"));
        outcome
    }

    async fn create_strict(&mut self, node: &'static Node, name: &str, table: &mut TrackedTable) {
        let number = table.number;
        let index = number.map(|number| format!(" INDEX {number}")).unwrap_or_default();
        let command = format!("TOMBOLO CREATE {name} CONSISTENCY strict{index}");
        let created = self.command(node, &command).await;
        if created.as_ref().is_err_and(|error| !error.text().starts_with("ERR")) {
            self.tables.refused = Some((node, name.to_owned()));
        }
        if created.is_ok() {
            cover(Situation::StrictCreated);
            let database = Database::new(number, name, true);
            database.has_namesake.set(table.has_namesake);
            self.cluster.databases.borrow_mut().push(database);
            table.strict = Some(database);
            table.expected = ExpectedState::There;
            table.changed = now();
        } else if !is_refused(&created) {
            table.expected = ExpectedState::Unknown;
        }
    }

    async fn create_ordered(&mut self, node: &'static Node, name: &str, table: &mut TrackedTable) {
        table.strict.inspect(|database| database.has_namesake.set(true));
        let command = format!("TOMBOLO CREATE {name} CONSISTENCY ordered");
        let created = self.command(node, &command).await;
        table.has_namesake |= !is_refused(&created);
        if created.is_ok()
            && percent(80)
            && let Ok(mut client) = Client::connect(self.cluster, node).await
            && client.select(name).await.is_ok()
        {
            let _ = client.call("SET used 1").await;
        }
    }

    async fn alter(&mut self, node: &'static Node, name: &str, table: &mut TrackedTable) {
        let limit = chance::within(1 << 30..1 << 31) | 1;
        let is_strict = self.is_strict_on(node, name).await;
        let altered = self.command(node, &format!("TOMBOLO ALTER {name} MAX_MEMORY {limit}")).await;
        if altered.is_ok() && is_strict {
            cover(Situation::StrictAltered);
            table.expected = ExpectedState::Limit(limit);
            table.changed = now();
        } else if !is_refused(&altered) {
            table.expected = ExpectedState::There;
        }
    }

    /// Drops what the node shows under the name. That may be another table than the strict one.
    async fn drop(&mut self, node: &'static Node, name: &str, table: &mut TrackedTable) {
        let is_shown = self.is_strict_on(node, name).await;
        // A node on a side without a majority cannot learn of the strict table meanwhile. Learners
        // on its side may have taken the place of voters.
        let side = self.side_of(node);
        let could_vote = 2 * side.iter().filter(|it| it.has_disk).count() > self.voters.len();
        let is_meant = is_shown || could_vote;
        let strict = table.strict.filter(|_| is_meant);
        strict.inspect(|database| database.has_ended.set(true));
        let dropped = self.command(node, &format!("TOMBOLO DROP {name}")).await;
        if dropped.is_ok() && is_shown && (!could_vote || self.lacks_most_voters(node, &side).await)
        {
            fail(Promise::TablesStay, format!("{} drops {name} without a majority", node.name()));
        }
        if is_refused(&dropped) {
            strict.inspect(|database| database.has_ended.set(false));
        } else if is_meant {
            let is_gone = dropped.is_ok()
                && (is_shown && table.strict.is_some()
                    || !table.has_namesake && (is_shown || !name.starts_with("db")));
            table.expected = if is_gone { ExpectedState::Gone } else { ExpectedState::Unknown };
            table.changed = now();
            table.strict = None;
            is_gone.then(|| cover(Situation::StrictDropped));
        }
    }

    /// Returns true if a side has no majority of the voters that one of its nodes lists.
    async fn lacks_most_voters(&self, node: &'static Node, side: &[&Node]) -> bool {
        let Ok(voters) = voters(self.cluster, node).await else { return false };
        let is_here = |(name, _): &&(String, bool)| side.iter().any(|it| it.name() == name);
        !voters.is_empty() && 2 * voters.iter().filter(is_here).count() <= voters.len()
    }

    /// Returns the nodes to which links lead from a node, also by way of others.
    fn side_of(&self, node: &'static Node) -> Vec<&'static Node> {
        let nodes = self.cluster.nodes();
        let mut side = vec![node];
        for _ in &nodes {
            let is_near = |one: &&Node| {
                side.iter().any(|it| network::between(it.machine.ip, one.machine.ip).is_none())
            };
            side = nodes.iter().copied().filter(is_near).collect();
        }
        side
    }

    async fn is_strict_on(&self, node: &'static Node, name: &str) -> bool {
        let tables = listing(self.cluster, node).await.unwrap_or_default();
        tables.get(name).is_some_and(|(config, _)| config.contains("strict"))
    }

    /// Checks the tables of a cluster that has converged.
    pub(super) async fn check_tables(&self) {
        let Ok(tables) = listing(self.cluster, self.cluster.nodes()[0]).await else { return };
        for (name, table) in &self.tables.by_name {
            let config = tables.get(name).map(|(config, _)| config);
            let strict = config.filter(|it| it.contains("strict"));
            // A late `SELECT 7` creates an ordered `db7`.
            let may_merge = table.has_namesake || name.starts_with("db");
            let holds = match table.expected {
                ExpectedState::Unknown => true,
                ExpectedState::Gone => strict.is_none() && (may_merge || config.is_none()),
                ExpectedState::There => strict.is_some(),
                ExpectedState::Limit(limit) => {
                    strict.is_some_and(|it| it.contains(&limit.to_string()))
                }
            };
            if !holds {
                let text = format!("{name} is {config:?}, and should be {:?}", table.expected);
                fail(Promise::TablesStay, text);
            }
        }
    }

    /// Backs a table up on one node, changes it, and restores it on another. Faults may last. If
    /// every step says OK, a third node must show the table as it was.
    pub(super) async fn restore(&mut self) -> bool {
        let is_fault_free = self.faults.is_empty();
        let restored = self.try_restore().await;
        log_step_of(&[], &format!("a backup is restored: {:.200}", format!("{restored:?}")));
        match restored {
            Ok([saved, found]) if saved != found && is_fault_free => {
                fail(Promise::NothingLost, format!("the backup had {saved}, and {found} is back"))
            }
            restored => restored.is_ok(),
        }
    }

    /// Returns the keys and values before the backup, and after the restore.
    async fn try_restore(&self) -> Outcome<[String; 2]> {
        let any = || self.cluster.any_node();
        let mut client = Client::connect(self.cluster, any()).await?;
        client
            .call(&format!("TOMBOLO CREATE archive CONSISTENCY strict INDEX {RESTORED_DATABASE}"))
            .await?;
        client.select(RESTORED_DATABASE).await?;
        let read = async |client: &mut Client| {
            let values = client.call("MGET kept new").await?;
            Ok(format!("{:?}", values.elements().iter().map(text).collect::<Vec<_>>()))
        };
        client.call(&format!("SET kept {}", chance::any())).await?;
        client.call("DEL new").await?;
        let saved = read(&mut client).await?;
        let backup = "GET /api/v1/backup?table=archive";
        let backup = client::http(self.cluster, any(), backup, &[]).await?;
        client.call("MSET kept changed new added").await?;
        let restore = "POST /api/v1/restore?table=archive&exact=true";
        client::http(self.cluster, any(), restore, &backup).await?;
        Ok([saved, read(&mut client).await?])
    }
}
