//! Presence in the rooms of a chat. Each node writes records only for the users that are connected
//! to it. If the node goes down, its users disappear from the rooms on all nodes, without any
//! cleanup code.
//!
//! ```text
//! cargo run -p tombolo --example presence -- a
//! cargo run -p tombolo --example presence -- b SEED    # in another terminal
//! ```

mod common;

use tombolo::{Definition, Kind, Node, OwnerDown, Policy, Table, TableConfig};

/// The key is the room, the user and the node, so a user can be connected to several nodes.
type Presence = Table<(String, String, String), ()>;

#[tokio::main]
async fn main() -> common::Result<()> {
    common::run(serve).await
}

async fn serve(node: &Node) -> common::Result<()> {
    let config = TableConfig {
        // The table is sorted, so the records of one room are adjacent.
        kind: Kind::OrderedSet,
        policy: Policy::Newest,
        owner_down: OwnerDown::Hide,
        ..TableConfig::default()
    };
    let presence: Presence =
        node.open::<Table<_, _>>(Definition::from_config("presence", config)).await?;
    let key = |room: &str, user: &str| (room.to_owned(), user.to_owned(), node.name().to_owned());

    println!("type `enter ROOM USER`, `leave ROOM USER` or `list ROOM`");
    let mut input = common::input_lines();
    while let Some(line) = input.recv().await {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["enter", room, user] => drop(presence.insert(&key(room, user), &()).await?),
            ["leave", room, user] => drop(presence.remove(&key(room, user)).await?),
            ["list", room] => println!("in {room}: {}", users(&presence, room)?.join(" ")),
            _ => println!("unknown command"),
        }
    }
    Ok(())
}

fn users(presence: &Presence, room: &str) -> common::Result<Vec<String>> {
    let mut users = Vec::new();
    for record in presence.prefix(&(room,))? {
        let ((_, user, _), ()) = record?;
        users.push(user);
    }
    users.dedup();
    Ok(users)
}
