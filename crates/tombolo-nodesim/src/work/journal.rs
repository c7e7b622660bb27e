//! Checks that an ordered or eventual database executes each request at most once.
//!
//! Clients append unique numbers to one list. In the end, a number that occurs twice was executed
//! twice, for example by a retry after a change of the leader. A number whose request was refused
//! must not occur at all.

use super::append_list::{LONG_SCRIPT_COMMANDS, SCRIPT};
use super::{Database, next};
use crate::client::{Client, Outcome, RequestError, number};
use crate::cluster::{Cluster, Holder};
use crate::report::Promise;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_cli::client::Batch;
use tombolo_world::chance::{self, one_of};

/// The outcome of the append of each value.
#[derive(Default)]
pub struct Journal(RefCell<BTreeMap<u64, Outcome<Holder>>>);

impl Journal {
    /// Sends a pipeline of appends: as commands, as scripts, or in transactions.
    pub async fn append(&self, client: &mut Client) {
        let mut batch = Batch::default();
        let mut positions = Vec::new();
        for _ in 0..one_of([1, 1, 2, 5]) {
            let value = next();
            let word = &value.to_string();
            match chance::within(0..30) {
                0 => batch.push(["EVAL", SCRIPT, "1", "journal", word, LONG_SCRIPT_COMMANDS]),
                1..8 => batch.push(["EVAL", SCRIPT, "1", "journal", word, "0"]),
                8..16 => {
                    batch.push(["MULTI"]);
                    batch.push(["RPUSH", "journal", word]);
                    batch.push(["EXEC"]);
                }
                _ => batch.push(["RPUSH", "journal", word]),
            }
            positions.push((value, batch.count() - 1));
        }
        let outcomes = client.call_each(batch).await;
        for (value, position) in positions {
            self.0.borrow_mut().insert(value, outcomes[position].clone().map(|_| client.holder()));
        }
    }

    pub async fn check_end(
        &self,
        database: &Database,
        cluster: &Cluster,
        client: &mut Client,
    ) -> Outcome<()> {
        let mut there = BTreeSet::new();
        for value in client.call("LRANGE journal 0 -1").await?.elements().iter().map(number) {
            if !there.insert(value) {
                database.broken(Promise::AtMostOnce, format!("the journal has {value} twice"));
            }
        }
        for (value, outcome) in &*self.0.borrow() {
            match (outcome, there.contains(value)) {
                (Ok(holder), false) if cluster.keeps(holder) => {
                    let text = format!("the journal lacks {value}, which {holder} had");
                    database.broken(Promise::NothingLost, text);
                }
                (Err(RequestError::Refused(why)), true) => {
                    let text = format!("the journal has {value}, which got {why:?}");
                    database.broken(Promise::AtMostOnce, text);
                }
                _ => {}
            }
        }
        Ok(())
    }
}
