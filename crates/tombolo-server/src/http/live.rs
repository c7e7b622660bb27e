//! The live status: server-sent events, each with what has changed since the one before.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::Extension;
use tokio::time::Instant;
use tombolo_node::status::TableStatus;
use tombolo_node::{Ack, Node};
use tombolo_platform::task;

use super::history::{Sampler, changes};
use super::response::{self, Answer};
use super::rights::Caller;
use super::stream::{Sender, stream};
use super::view::{LiveTable, LiveView, UserView};

/// Shortest pause between two events.
const PAUSE: Duration = Duration::from_secs(1);
/// Longest pause between two events. On a busy machine the status is slow to compute, but that is
/// when operators need the dashboard most.
const LONGEST_PAUSE: Duration = Duration::from_secs(3);
/// Ratio of the pause between events to the time spent computing one. With thousands of tables a
/// status takes milliseconds, so events become less frequent.
const SHARE: u32 = 50;
/// Duration of a stream. It is shorter than a connection's lifetime, so that the stream ends
/// cleanly. Browsers then reconnect automatically.
const LASTS: Duration = Duration::from_secs(240);

/// Streams the status to a client until the client disconnects.
pub(super) async fn live(Extension(caller): Extension<Caller>) -> Answer {
    let place = caller.state.viewers.take()?;
    let (sender, body) = stream(&caller.budget);
    // The task owns the permit, so the slot is freed when the client disconnects.
    task::spawn(async move {
        let _place = place;
        follow(&caller, &sender).await;
    });
    Ok(response::events(body))
}

async fn follow(caller: &Caller, client: &Sender) {
    let user = UserView { name: caller.name.clone(), permissions: caller.classes() };
    let mut told = Told { user, ..Told::default() };
    let first = Instant::now();
    // Rights are checked only when a stream opens, so a change of the user ends the stream.
    while first.elapsed() < LASTS && caller.is_current() {
        let began = Instant::now();
        let asked = caller.clone();
        // With many tables an event takes milliseconds to compute, which would block all clients.
        // The blocking thread may outlive this future, so it takes `told` and returns it with the
        // event.
        let made = task::spawn_blocking(move || {
            let event = told.next(&asked);
            (event, told)
        });
        let Ok((event, back)) = made.await else { return };
        told = back;
        let took = began.elapsed();
        if !client.send(Ok(event)).await {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep((took * SHARE).clamp(PAUSE, LONGEST_PAUSE)) => {}
            () = client.closed() => return,
        }
    }
}

/// State of a client: a hash of each table as it was last sent.
#[derive(Default)]
struct Told {
    user: UserView,
    tables: HashMap<String, u64>,
    sampler: Sampler,
    is_following: bool,
}

impl Told {
    /// Makes the next event.
    fn next(&mut self, caller: &Caller) -> Vec<u8> {
        let state = &caller.state;
        let mut status = caller.status();
        let mut samples = Vec::new();
        let mut retry = "";
        if !self.is_following {
            self.is_following = true;
            samples = state.history.samples();
            // Tell browsers to reconnect after 200 ms instead of their default of several seconds.
            retry = "retry: 200\n";
        }
        samples.push(self.sampler.take(&status, &state.settings.activity));
        let mut before = std::mem::take(&mut self.tables);
        let mut tables = Vec::new();
        for table in std::mem::take(&mut status.tables) {
            let name = table.name.clone();
            let table = live_table(&state.node, table);
            let hash = hash_of(&table);
            // Send only the tables that changed, because a node may have thousands.
            if before.remove(&name) != Some(hash) {
                // Counting walks through a small table, so it is left out of the hash.
                tables.push(LiveTable { keys: keys(&state.node, &table.status), ..table });
            }
            self.tables.insert(name, hash);
        }
        // The loop removed every table that still exists from `before`, so the rest were dropped.
        let gone = before.into_keys().collect();
        let may_drill = self.user.permissions.iter().any(|name| name == "inject_faults");
        let drills = state.settings.drills && may_drill;
        let user = self.user.clone();
        let server = state.settings.activity.server();
        let required_acks = match server.as_ref().map(|it| it.settings.ack) {
            Some(Ack::Count(count)) => Some(count),
            _ => None,
        };
        let refuses_clients = server.is_some_and(|it| it.turns_away.load(Ordering::Relaxed));
        let view = LiveView {
            fault_injection: drills,
            refuses_clients,
            required_acks,
            user,
            status,
            tables,
            gone,
            samples,
        };
        // Compact JSON has no line breaks, which would end the event's `data` field.
        let json = serde_json::to_string(&view).unwrap_or_default();
        format!("{retry}data: {json}\n\n").into_bytes()
    }
}

fn live_table(node: &Node, mut status: TableStatus) -> LiveTable {
    let changes = changes(&status);
    // These lists grow with the number of nodes, and would make every event large.
    status.seen = Vec::new();
    status.other_nodes = Vec::new();
    let standings = node.raw_table(&status.name).map(|table| table.converged().nodes);
    let is_equal = |one: &tombolo_node::status::NodeConvergence| {
        one.known && one.lacks == 0 && one.ahead == 0 && !one.differs
    };
    let behind = standings.into_iter().flatten().filter(|one| !is_equal(one)).collect();
    LiveTable { status, keys: 0, changes, behind }
}

/// Counts the keys of a table. Its records include each member of a collection.
fn keys(node: &Node, status: &TableStatus) -> usize {
    let table = node.raw_table(&status.name).filter(|table| !table.is_typed());
    table.map_or(status.records, |table| table.look(|at| at.keys()))
}

fn hash_of(table: &LiveTable) -> u64 {
    let mut hasher = DefaultHasher::new();
    serde_json::to_string(table).unwrap_or_default().hash(&mut hasher);
    hasher.finish()
}
