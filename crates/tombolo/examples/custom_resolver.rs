//! A custom conflict function. The example checks the function in simulated network partitions, and
//! then uses it in a real partition between two nodes.
//!
//! ```text
//! cargo run -p tombolo --example custom_resolver
//! ```

use std::error::Error;
use tombolo::conflict::{Resolution, Sibling};
use tombolo::{Definition, Node, NodeBuilder, Policy, Table};
use tombolo_sim::{CheckSettings, check_resolver};

/// Merges conflicting baskets, which are lists of words. The result has every word of every basket.
fn union(_key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
    let all = siblings.iter().flat_map(|sibling| sibling.value.split(|byte| *byte == b' '));
    let mut words: Vec<&[u8]> = all.filter(|word| !word.is_empty()).collect();
    words.sort_unstable();
    words.dedup();
    Resolution::Value(words.join(&b' '))
}

/// A faulty conflict function, which the check rejects: it just concatenates the baskets.
fn append(_key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
    let all: Vec<&[u8]> = siblings.iter().map(|sibling| sibling.value).collect();
    Resolution::Value(all.join(&b' '))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    check()?;

    let a = node("a").start().await?;
    let b = node("b").join([a.status().address]).start().await?;
    let here = baskets(&a).await?;
    let there = baskets(&b).await?;
    here.insert("ada", "tea").await?;

    a.admin().cut("b")?;
    here.insert("ada", "bread tea").await?;
    there.insert("ada", "ink tea").await?;
    println!("during the partition: a reads {:?}, b reads {:?}", read(&here), read(&there));

    a.admin().heal();
    while read(&here) != "bread ink tea" || read(&there) != "bread ink tea" {
        tokio::task::yield_now().await;
    }
    println!("after the merge: a reads {:?}, b reads {:?}", read(&here), read(&there));
    a.leave().await;
    b.leave().await;
    Ok(())
}

/// Checks both functions in the simulator. In your application, do this in a test.
fn check() -> Result<(), Box<dyn Error>> {
    let values = ["apple", "pear", "apple plum", "fig"].map(|words| words.as_bytes().to_vec());
    let settings =
        CheckSettings { values: values.to_vec(), schedules: 20, ..CheckSettings::default() };
    let checked = check_resolver(union, &settings)?;
    println!("union passed the check in {} simulated partitions", checked.schedules);
    match check_resolver(append, &settings) {
        Ok(_) => println!("append passed the check"),
        Err(broken) => println!("append failed the check: {broken}"),
    }
    Ok(())
}

fn node(name: &str) -> NodeBuilder {
    // Every node must register the same conflict function.
    Node::builder().name(name).listen(([127, 0, 0, 1], 0).into()).resolver("union", union)
}

async fn baskets(node: &Node) -> Result<Table<String, String>, Box<dyn Error>> {
    let policy = Policy::Resolve("union".to_owned());
    Ok(node.open(Definition::new("baskets").plain().policy(policy)).await?)
}

fn read(baskets: &Table<String, String>) -> String {
    baskets.get("ada").ok().flatten().unwrap_or_default()
}
