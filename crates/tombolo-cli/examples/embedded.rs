//! An embedded node that joins a cluster of servers, for `soak/upgrade`: `embedded CLUSTER
//! SEED...`.
//!
//! It writes to a typed table and to two databases until its input ends, and prints the table and
//! the key of each write that was acknowledged.

use std::time::Duration;
use tombolo::{Database, Table};

use tombolo::Node;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let builder = Node::builder().name("api").cluster_name(&arguments.next().unwrap_or_default());
    let node = builder.listen("127.0.0.1:0".parse()?).join(arguments).start().await?;
    let numbers = node.open::<Table<usize, usize>>("typed").await?;
    let ordered = node.open::<Database>("ordered").await?;
    let strict = node.open::<Database>("strict").await?;

    let input = std::thread::spawn(|| std::io::stdin().lines().count());
    // Continue the numbering of earlier processes. If a record was lost, a number is then printed
    // twice.
    let mut number = numbers.len();
    while !input.is_finished() {
        if numbers.insert(&number, &number).await.is_ok() {
            println!("typed {number}");
            number += 1;
        }
        let key = format!("api:{number}");
        for (name, database) in [("ordered", &ordered), ("strict", &strict)] {
            if database.value::<String>(&key).insert(&key).await.is_ok() {
                println!("{name} {key}");
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    node.leave().await;
    Ok(())
}
