//! A rate limiter: ten requests a minute for each user, on all nodes together.
//!
//! A database is `ordered`, so the leader executes every increment, and no two requests get the
//! same number. During a network partition, each side counts separately.
//!
//! ```text
//! cargo run -p tombolo --example rate_limiter -- a
//! cargo run -p tombolo --example rate_limiter -- b SEED    # in another terminal
//! ```

mod common;

use std::time::Duration;
use tombolo::{Database, Node, WriteError};

async fn may_pass(limits: &Database, user: &str) -> Result<bool, WriteError> {
    // The first request sets the TTL, so the counter expires one minute after that request.
    let count = limits.counter(user).add(1).ttl(Duration::from_secs(60)).keep_ttl().await?;
    Ok(count <= 10)
}

#[tokio::main]
async fn main() -> common::Result<()> {
    common::run(serve).await
}

async fn serve(node: &Node) -> common::Result<()> {
    let limits = node.open::<Database>("limits").await?;

    println!("type the name of a user for each request");
    let mut input = common::input_lines();
    while let Some(user) = input.recv().await {
        let limits = limits.clone();
        tokio::spawn(async move {
            match may_pass(&limits, &user).await {
                Ok(true) => println!("{user} passes"),
                Ok(false) => println!("{user} is refused"),
                Err(error) => println!("{user} may not have been counted: {error}"),
            }
        });
    }
    Ok(())
}
