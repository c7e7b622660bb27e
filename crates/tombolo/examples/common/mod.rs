//! The start of an example that is one node of a cluster.

use std::time::Duration;
use tombolo::Node;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Starts a node from the arguments `[NAME [SEED]]`. Prints its address, and its links whenever
/// they change.
pub async fn start() -> Result<Node> {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().unwrap_or_else(|| "a".to_owned());
    let builder = Node::builder().name(&name).listen("127.0.0.1:0".parse()?);
    let node = builder.join(arguments).start().await?;
    println!("start more nodes with another name and the seed {}", node.status().address);
    tokio::spawn(show_links(node.clone()));
    Ok(node)
}

async fn show_links(node: Node) {
    let mut shown = Vec::new();
    loop {
        let mut peers: Vec<String> = node.status().links.into_iter().map(|it| it.peer).collect();
        peers.sort();
        if peers != shown {
            println!("linked with [{}]", peers.join(" "));
            shown = peers;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
