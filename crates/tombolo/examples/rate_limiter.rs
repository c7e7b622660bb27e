//! A rate limiter: ten requests a minute for each user, on all nodes together.
//!
//! A database is `ordered`, so the leader counts, and no two requests get the same number.
//! During a network split, each island counts on by itself.
//!
//! ```text
//! cargo run -p tombolo --example rate_limiter -- a
//! cargo run -p tombolo --example rate_limiter -- b SEED    # in another terminal
//! ```

mod common;

use std::time::Duration;
use tombolo::{Database, WriteError};

async fn may_pass(limits: &Database, user: &str) -> Result<bool, WriteError> {
    // The first request begins the minute, and the counter ends with it.
    let count = limits.counter(user).add(1).ttl(Duration::from_secs(60)).keep_ttl().await?;
    Ok(count <= 10)
}

#[tokio::main]
async fn main() -> common::Result<()> {
    let node = common::start().await?;
    let limits = node.open::<Database>("limits").await?;

    println!("type the name of a user for each request");
    for user in std::io::stdin().lines() {
        let user = user?;
        let limits = limits.clone();
        tokio::spawn(async move {
            match may_pass(&limits, &user).await {
                Ok(true) => println!("{user} passes"),
                Ok(false) => println!("{user} is refused"),
                Err(error) => println!("{user} was not counted for certain: {error}"),
            }
        });
    }
    Ok(())
}
