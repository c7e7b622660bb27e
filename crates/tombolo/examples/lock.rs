//! A lock with a lease: one node at a time does a piece of work. During a network partition, each
//! side has its own holder. A strict table prevents that.
//!
//! The guard renews the lease. If the holder crashes, the lease ends, and another node gets the
//! lock.
//!
//! ```text
//! cargo run -p tombolo --example lock -- a
//! cargo run -p tombolo --example lock -- b SEED    # in another terminal
//! ```

mod common;

use std::time::Duration;
use tombolo::{Database, Node};

#[tokio::main]
async fn main() -> common::Result<()> {
    common::run(serve).await
}

async fn serve(node: &Node) -> common::Result<()> {
    let lock = node.open::<Database>("locks").await?.lock("report");

    println!("type the seconds for which to hold the lock");
    let mut input = common::input_lines();
    while let Some(seconds) = input.recv().await {
        let duration = Duration::from_secs(seconds.parse()?);
        println!("waiting");
        let guard = lock.acquire(Duration::from_secs(5)).await?;
        println!("holding");
        tokio::select! {
            () = tokio::time::sleep(duration) => println!("finished"),
            // The lease could not be renewed. Another node may hold the lock soon, so stop working.
            () = guard.lost() => println!("lost"),
        }
        guard.release().await?;
    }
    Ok(())
}
