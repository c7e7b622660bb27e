//! Clients that measure how long they have to wait.
//!
//! A *probe* sends a few commands to one node, again and again. The director starts a probe only
//! where it knows that these commands need nothing that is faulty or slow. For example, while node
//! A catches up, a write through node B needs only B and its leader.
//!
//! A probe repeats a command that fails, on a new connection, as an application would. The wait
//! lasts from the first attempt to the first success, so a node gains nothing by refusing quickly.

use crate::client::{Client, MAX_WAIT, Outcome};
use crate::cluster::{Cluster, Node};
use crate::report::Promise;
use crate::story::{at, fail};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;
use tombolo_world::chance;
use tombolo_world::now;

/// Time after which a probe stops waiting. It exceeds [`MAX_WAIT`], so that a failure can tell how
/// long the wait was.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Ends the run if a client has waited too long since `began`. `what` describes the wait.
pub fn check_wait(began: Duration, what: impl FnOnce() -> String) {
    let waited = now() - began;
    if waited > MAX_WAIT {
        fail(Promise::NoNeedlessWait, format!("{waited:.1?} from {} on: {}", at(began), what()));
    }
}

/// A group of clients that run until they are stopped together.
pub struct Probes {
    cluster: &'static Cluster,
    is_stopped: Rc<Cell<bool>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Probes {
    pub fn new(cluster: &'static Cluster) -> Probes {
        Probes { cluster, is_stopped: Rc::default(), tasks: Vec::new() }
    }

    /// Starts a probe that sends `commands` to a table of `node`, in turn.
    pub fn start(&mut self, node: &'static Node, table: &str, commands: &[&str]) {
        let mut probe =
            Probe { cluster: self.cluster, node, table: table.to_owned(), client: None };
        let commands: Vec<String> = commands.iter().map(|it| (*it).to_owned()).collect();
        let mut turn = 0;
        self.repeat(async move || {
            probe.send(&commands[turn % commands.len()]).await;
            turn += 1;
        });
    }

    /// Starts a client that runs `step` again and again, with short pauses.
    pub fn repeat(&mut self, mut step: impl AsyncFnMut() + 'static) {
        let is_stopped = Rc::clone(&self.is_stopped);
        self.tasks.push(spawn_local(async move {
            while !is_stopped.get() {
                step().await;
                sleep(chance::millis(50..300)).await;
            }
        }));
    }

    /// Lets each client finish its command, and stops it.
    pub async fn stop(self) {
        self.is_stopped.set(true);
        for task in self.tasks {
            task.await.expect("a panic ends the run");
        }
    }
}

struct Probe {
    cluster: &'static Cluster,
    node: &'static Node,
    table: String,
    client: Option<Client>,
}

impl Probe {
    async fn send(&mut self, command: &str) {
        let began = now();
        let mut first_error = None;
        while let Err(error) = self.attempt(command).await {
            first_error.get_or_insert_with(|| format!(", after the error {:?}", error.text()));
            if now() - began >= PROBE_TIMEOUT {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
        let error = first_error.unwrap_or_default();
        check_wait(began, || format!("{command} in {} on {}{error}", self.table, self.node.name()));
    }

    async fn attempt(&mut self, command: &str) -> Outcome<()> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => {
                let mut client = Client::connect(self.cluster, self.node).await?;
                client.reply_timeout = PROBE_TIMEOUT;
                client.select(&self.table).await?;
                client
            }
        };
        client.call(command).await?;
        self.client = Some(client);
        Ok(())
    }
}
