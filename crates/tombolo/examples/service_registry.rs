//! A service registry: a bag with the addresses of each service, kept alive by heartbeats.
//!
//! ```text
//! cargo run -p tombolo --example service_registry
//! ```

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;
use tombolo::{Ack, Bag, Node};

/// An address expires after this time without a heartbeat. It is short, so that the example ends
/// soon.
const TTL: Duration = Duration::from_millis(600);

type Registry = Bag<String, SocketAddr>;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let any = "127.0.0.1:0".parse()?;
    let a = Node::builder().name("a").listen(any).start().await?;
    let b = Node::builder().name("b").listen(any).join([a.status().address]).start().await?;
    let (here, there): (Registry, Registry) =
        (a.open::<Bag<_, _>>("services").await?, b.open::<Bag<_, _>>("services").await?);

    // Two instances of one service, on two nodes: their addresses never conflict.
    let first = tokio::spawn(serve(here.clone(), "search", "10.0.0.1:80".parse()?));
    let second = tokio::spawn(serve(there.clone(), "search", "10.0.0.2:80".parse()?));
    while here.get_all("search")?.len() < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("search is at {:?}", here.get_all("search")?);

    second.abort();
    while here.get_all("search")?.len() > 1 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("one address expired, and search is at {:?}", here.get_all("search")?);

    first.abort();
    // Wait until the task has ended, because it may be in the middle of a heartbeat.
    let _ = first.await;
    here.remove("search").await?;
    println!("after the removal, {} addresses are left", there.get_all("search")?.len());
    a.leave().await;
    b.leave().await;
    Ok(())
}

/// Registers the address of an instance, and renews it with heartbeats until the task is aborted.
async fn serve(registry: Registry, service: &'static str, at: SocketAddr) {
    loop {
        // The next heartbeat follows soon, so do not wait for the other nodes to acknowledge this
        // one.
        if let Err(error) = registry.insert(service, &at).ttl(TTL).ack(Ack::Local).await {
            eprintln!("the heartbeat of {service} at {at} failed: {error}");
        }
        tokio::time::sleep(TTL / 3).await;
    }
}
