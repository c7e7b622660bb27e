//! The client leases of the scene in [`absence`](super::absence).
//!
//! The idle node gets no renewals while it is away, so all leases time out there. The scene checks
//! two promises:
//!
//! - The idle node's return changes nothing. A lease that was renewed meanwhile has its records on
//!   every node, and the records of a revoked or abandoned lease stay hidden.
//! - The other nodes free the records of ended leases, although the idle node seems dead.

use super::{Director, seconds};
use crate::client::{Client, Outcome, field, number, text};
use crate::cluster::{Cluster, Node, log_step_of};
use crate::report::{Promise, Situation};
use crate::story::{cover, fail};
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use tombolo_cli::client::Reply;
use tombolo_world::chance::{self, one_of};
use tombolo_world::now;

/// The settings of a table, with the commands that write and find the record `?`.
const TABLES: [(&str, &str, &str); 3] = [
    ("KIND bag", "SADD lobby ?", "SISMEMBER lobby ?"),
    ("CONSISTENCY eventual", "SET ? here", "EXISTS ?"),
    ("CONSISTENCY ordered", "SET ? here", "EXISTS ?"),
];

/// The term of the renewed lease. It outlasts a change of the leader, but not the absence.
const TERM: Duration = Duration::from_secs(14);

/// The part of a term that is left for the differences between clocks.
const CLOCK_MARGIN: Duration = Duration::from_secs(2);

/// The time within which a node must free a lease that has ended.
const FREED_WITHIN: Duration = Duration::from_secs(20);

/// A table with a renewed, a revoked and an abandoned lease.
pub(super) struct LeaseTable {
    name: String,
    write: &'static str,
    find: &'static str,
    renewed: String,
    revoked: String,
    /// The task that renews the lease `renewed`. It ends as soon as a renewal may have been late.
    renewer: JoinHandle<()>,
    /// The records whose write was acknowledged, and that belong to the lease `renewed`.
    shown: Vec<&'static str>,
    /// The records whose lease has ended.
    hidden: Vec<&'static str>,
}

impl Director {
    /// Creates the table and its leases through `writer`, and starts the renewals through `busy`.
    pub(super) async fn create_leases(
        &self,
        writer: &'static Node,
        busy: &'static Node,
    ) -> Outcome<LeaseTable> {
        let name = format!("leased{}", chance::any() >> 32);
        let (settings, write, find) = one_of(TABLES);
        log_step_of(&[writer], &format!("takes leases in the table {name} of {settings}"));
        let mut client = Client::connect(self.cluster, writer).await?;
        client.call(&format!("TOMBOLO CREATE {name} OWNER_DOWN hide {settings}")).await?;
        client.select(&name).await?;
        // Wait, because the other nodes learn of a new table a moment later. Only then do writers
        // wait for their acknowledgements.
        sleep(seconds(2)).await;
        let granted = now();
        let renewed = grant_and_write(&mut client, TERM, write, "renewed").await?;
        let revoked = grant_and_write(&mut client, seconds(3_600), write, "revoked").await?;
        grant_and_write(&mut client, TERM, write, "abandoned").await?;
        let renewer = renew(self.cluster, busy, name.clone(), renewed.clone(), granted);
        Ok(LeaseTable {
            name,
            write,
            find,
            renewed,
            revoked,
            renewer: spawn_local(renewer),
            shown: vec!["renewed"],
            hidden: vec!["abandoned"],
        })
    }
}

impl LeaseTable {
    /// Adds a record and revokes a lease. Call this after the idle node has gone.
    pub(super) async fn change(&mut self, director: &Director, busy: &'static Node) {
        let Ok(mut client) = director.client_of(busy, &self.name).await else { return };
        let write = format!("TOMBOLO WITH {} {}", self.renewed, self.write.replace('?', "added"));
        if client.call(&write).await.is_ok() {
            self.shown.push("added");
        }
        let revoked = client.call(&format!("TOMBOLO LEASE REVOKE {}", self.revoked)).await;
        if matches!(revoked, Ok(Reply::Integer(1))) {
            self.hidden.push("revoked");
        }
    }

    /// Lets short leases time out, and checks that `busy` frees them while the idle node is away.
    pub(super) async fn check_freeing(
        &self,
        director: &Director,
        busy: &'static Node,
    ) -> Outcome<()> {
        let mut client = director.client_of(busy, &self.name).await?;
        for index in 0..5 {
            grant_and_write(&mut client, seconds(1), self.write, &format!("short{index}")).await?;
        }
        let deadline = now() + FREED_WITHIN;
        loop {
            sleep(seconds(2)).await;
            let tables = client.call("TOMBOLO TABLES").await?;
            let table = tables.elements().iter().find(|it| text(field(it, "name")) == self.name);
            let hidden = number(field(table.expect("the table is selected"), "hidden"));
            // The idle node may be renewing the leases that it knows, so their records may stay.
            let may_stay = if self.renewer.is_finished() { 3 } else { 1 };
            if hidden <= may_stay {
                return Ok(());
            }
            if now() > deadline {
                let text = format!("{} keeps {hidden} records of ended leases", busy.name());
                fail(Promise::Leases, format!("{text} in {}", self.name));
            }
        }
    }

    /// Stops the renewals, because all nodes that have the lease are about to stop.
    pub(super) fn abandon(&mut self) {
        self.renewer.abort();
        self.shown.clear();
    }

    /// Checks the records on every node after the return, and drops the table.
    pub(super) async fn check_records(mut self, director: &Director) -> Outcome<()> {
        let shown = self.shown.iter().map(|record| (record, true));
        let expected: Vec<_> = shown.chain(self.hidden.iter().map(|it| (it, false))).collect();
        for node in director.cluster.nodes() {
            let mut client = director.client_of(node, &self.name).await?;
            for (record, must_show) in expected.iter().copied() {
                let is_shown = number(&client.call(&self.find.replace('?', record)).await?) == 1;
                if is_shown != must_show && (is_shown || !self.renewer.is_finished()) {
                    let state = if is_shown { "shown" } else { "missing" };
                    let text = format!("{record} of {} is {state} on {}", self.name, node.name());
                    fail(Promise::IdleNode, text);
                }
            }
        }
        if !self.shown.is_empty() && !self.renewer.is_finished() {
            cover(Situation::RenewedLeaseChecked);
        }
        self.abandon();
        let mut client = Client::connect(director.cluster, director.cluster.any_node()).await?;
        client.call(&format!("TOMBOLO DROP {}", self.name)).await.map(drop)
    }
}

impl Drop for LeaseTable {
    fn drop(&mut self) {
        self.renewer.abort();
    }
}

/// Takes a lease, and writes one record with it by the command `write`. Returns the lease's id.
async fn grant_and_write(
    client: &mut Client,
    term: Duration,
    write: &str,
    record: &str,
) -> Outcome<String> {
    let reply = client.call(&format!("TOMBOLO LEASE GRANT {}", term.as_millis())).await?;
    let id = text(&reply).to_owned();
    client.call(&format!("TOMBOLO WITH {id} {}", write.replace('?', record))).await?;
    Ok(id)
}

/// Renews a lease once a second, until a renewal may have been late. The lease's present term
/// began at `renewed` or later.
async fn renew(
    cluster: &'static Cluster,
    busy: &'static Node,
    table: String,
    id: String,
    mut renewed: Duration,
) {
    loop {
        sleep(seconds(1)).await;
        let sent = now();
        let renewal = async {
            let mut client = Client::connect(cluster, busy).await?;
            client.select(&table).await?;
            client.call(&format!("TOMBOLO LEASE RENEW {id}")).await
        };
        let left = (renewed + TERM - CLOCK_MARGIN).saturating_sub(sent);
        let Ok(outcome) = timeout(left, renewal).await else { return };
        match outcome {
            Ok(_) => renewed = sent,
            Err(error) if error.text().starts_with("NOLEASE") => {
                let text = format!("the lease {id} of {table} has ended during its term");
                fail(Promise::IdleNode, text);
            }
            Err(_) => {}
        }
    }
}
