//! A job queue that loses no job when a worker's node crashes or shuts down.
//!
//! A worker atomically moves a job to its own list, and removes it from that list when it is done.
//! The other workers put the jobs of a node that is not up back into the queue. So a job may run
//! twice, and must tolerate that.
//!
//! ```text
//! cargo run -p tombolo --example job_queue -- a
//! cargo run -p tombolo --example job_queue -- b SEED    # in another terminal
//! ```

mod common;

use std::time::Duration;
use tombolo::{Database, Node};

const SECOND: Duration = Duration::from_secs(1);

/// Runs the jobs one at a time.
async fn work(node: &Node, database: &Database) -> common::Result<()> {
    let queue = database.list::<String>("queue");
    let taken_by = |name: &str| database.list::<String>(format!("taken by {name}"));
    let mine = taken_by(node.name());
    // `Node::nodes` would leave out a worker that has shut down cleanly in the middle of a job.
    let workers = database.set::<String>("workers");
    workers.insert(node.name()).await?;
    loop {
        // This node's own list has a job only after a restart or an error.
        let up = node.other_nodes();
        for name in workers.to_vec()?.iter().filter(|name| !up.contains(name)) {
            while taken_by(name).move_front_to(&queue).await?.is_some() {}
        }
        if let Some(job) = queue.wait_move_front_to(&mine, SECOND).await? {
            run(&job).await;
            mine.remove(&job).await?;
        }
    }
}

/// Simulates work. The environment variable `WORK` sets its duration in milliseconds (default:
/// 1000).
async fn run(job: &str) {
    println!("began {job}");
    let millis = std::env::var("WORK").ok().and_then(|text| text.parse().ok());
    tokio::time::sleep(millis.map_or(SECOND, Duration::from_millis)).await;
    println!("finished {job}");
}

#[tokio::main]
async fn main() -> common::Result<()> {
    common::run(serve).await
}

async fn serve(node: &Node) -> common::Result<()> {
    let database = node.open::<Database>("jobs").await?;
    let worker = async {
        while let Err(error) = work(node, &database).await {
            println!("restarting the worker after an error: {error}");
            tokio::time::sleep(SECOND).await;
        }
    };
    tokio::select! {
        () = worker => Ok(()),
        result = queue_input(&database) => result,
    }
}

async fn queue_input(database: &Database) -> common::Result<()> {
    let queue = database.list::<String>("queue");
    println!("type the name of each job");
    let mut input = common::input_lines();
    while let Some(job) = input.recv().await {
        queue.push_back(&job).await?;
        println!("queued {job}");
    }
    Ok(())
}
