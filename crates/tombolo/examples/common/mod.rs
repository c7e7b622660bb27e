//! Starts and stops an example that is one node of a cluster.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tombolo::Node;
use tombolo::status::NodeState;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Starts a node from the arguments `[NAME [SEED]]`, and runs `service` until it returns, or until
/// SIGTERM or Ctrl-C. The node then shuts down cleanly.
pub async fn run(service: impl AsyncFnOnce(&Node) -> Result<()>) -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().unwrap_or_else(|| "a".to_owned());
    let builder = Node::builder().name(&name).listen("127.0.0.1:0".parse()?);
    let node = builder.join(arguments).start().await?;

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    println!("start more nodes with another name and the seed {}", node.status().address);
    let result = tokio::select! {
        result = service(&node) => result,
        () = show_peers(&node) => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    // Without this call, the peers would count the node as down, and writes that only this node
    // has would be lost.
    node.leave().await;
    result
}

/// Returns the lines of the standard input. A thread reads them, because a blocking read in the
/// service would keep [`run`] from noticing a signal.
#[allow(dead_code, reason = "the example `sessions` reads no input")]
pub fn input_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lines().map_while(|line| line.ok());
        input.try_for_each(|line| sender.blocking_send(line))
    });
    lines
}

/// Prints the node's links whenever they change, and each peer that has shut down cleanly.
async fn show_peers(node: &Node) {
    let mut linked = Vec::new();
    let mut left = BTreeSet::new();
    loop {
        let status = node.status();
        let mut peers: Vec<String> = status.links.into_iter().map(|link| link.peer).collect();
        peers.sort();
        if peers != linked {
            println!("linked with [{}]", peers.join(" "));
            linked = peers;
        }
        for peer in status.nodes {
            if peer.state != NodeState::Left {
                left.remove(&peer.name);
            } else if left.insert(peer.name.clone()) {
                println!("{} has shut down cleanly", peer.name);
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
