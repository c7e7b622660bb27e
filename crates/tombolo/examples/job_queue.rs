//! A job queue that loses no job when a worker's node dies.
//!
//! A worker moves a job to a list of its own in one step, and removes it there when it is done.
//! The other workers put the jobs of a node that is down back into the queue. So a job may run
//! twice, and must tolerate that.
//!
//! ```text
//! cargo run -p tombolo --example job_queue -- a
//! cargo run -p tombolo --example job_queue -- b SEED    # in another terminal
//! ```

mod common;

use std::time::Duration;
use tombolo::{Database, Node, WriteError};

const SECOND: Duration = Duration::from_secs(1);

/// Does one job after the other.
async fn work(node: &Node, database: &Database) -> Result<(), WriteError> {
    let queue = database.list::<String>("queue");
    let taken_by = |name: &str| database.list::<String>(format!("taken by {name}"));
    let mine = taken_by(node.name());
    loop {
        // This node's own list has a job only after a restart or an error.
        let up = node.other_nodes();
        for name in node.nodes().iter().filter(|name| !up.contains(name)) {
            while taken_by(name).move_front_to(&queue).await?.is_some() {}
        }
        if let Some(job) = queue.wait_move_front_to(&mine, SECOND).await? {
            run(&job).await;
            mine.remove(&job).await?;
        }
    }
}

/// Stands for real work, which takes the milliseconds in the variable `WORK`, or a second.
async fn run(job: &str) {
    println!("began {job}");
    let millis = std::env::var("WORK").ok().and_then(|text| text.parse().ok());
    tokio::time::sleep(millis.map_or(SECOND, Duration::from_millis)).await;
    println!("finished {job}");
}

#[tokio::main]
async fn main() -> common::Result<()> {
    let node = common::start().await?;
    let database = node.open::<Database>("jobs").await?;
    let queue = database.list::<String>("queue");
    tokio::spawn(async move {
        while let Err(error) = work(&node, &database).await {
            println!("the worker begins again: {error}");
            tokio::time::sleep(SECOND).await;
        }
    });

    println!("type the name of each job");
    for job in std::io::stdin().lines() {
        let job = job?;
        queue.push_back(&job).await?;
        println!("queued {job}");
    }
    Ok(())
}
