//! Feature flags: read on every request, and changed now and then on any node.
//!
//! ```text
//! cargo run -p tombolo --example feature_flags -- a
//! cargo run -p tombolo --example feature_flags -- b SEED    # in another terminal
//! ```

mod common;

use tombolo::{Definition, Node, Policy, Table};

/// Maps the name of a feature to the percentage of users who see it.
type Flags = Table<String, u8>;

/// Reads local memory, without a network request. A flag that is unknown or cannot be read is off.
fn is_on(flags: &Flags, name: &str, user: u64) -> bool {
    matches!(flags.get(name), Ok(Some(percent)) if user % 100 < u64::from(percent))
}

#[tokio::main]
async fn main() -> common::Result<()> {
    common::run(serve).await
}

async fn serve(node: &Node) -> common::Result<()> {
    // After a partition, the latest change of a flag wins, even if it is a delete.
    let definition = Definition::new("flags").policy(Policy::LastWriterWins);
    let flags: Flags = node.open::<Table<_, _>>(definition).await?;

    println!("type `NAME PERCENT` to set a flag, or `NAME` to try it");
    let mut input = common::input_lines();
    while let Some(line) = input.recv().await {
        if let Some((name, percent)) = line.split_once(' ') {
            // Every node has the flag before the next line runs.
            flags.insert(name, &percent.parse::<u8>()?).await?;
            println!("{name} is set");
        } else {
            let count = (0..1_000).filter(|user| is_on(&flags, &line, *user)).count();
            println!("{line} is on for {count} of 1000 users");
        }
    }
    Ok(())
}
