//! Adds the items in its arguments to a cart, and runs until SIGTERM or Ctrl-C.

use std::collections::BTreeSet;
use tokio::signal::unix::{SignalKind, signal};
use tombolo::{Definition, Node, Table};

type Cart = BTreeSet<String>;

const CARTS: Definition<'static, Table<String, Cart>> = Definition::new("carts")
    .resolve("union", |_user, carts| Some(carts.into_iter().flatten().collect()));

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let builder = Node::builder().name("shop-1").listen("127.0.0.1:0".parse()?);
    let node = builder.data_dir("shop-data").start().await?;

    // From here on, the two signals no longer end the process at once.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let result = tokio::select! {
        result = serve(&node) => result,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };

    // Leave even after an error, to replicate the last writes and save the snapshots.
    node.leave().await;
    println!("shut down cleanly");
    result
}

async fn serve(node: &Node) -> Result<(), Box<dyn std::error::Error>> {
    let carts = node.open(CARTS).await?;
    let with_items = |cart: Option<Cart>| {
        let mut cart = cart.unwrap_or_default();
        cart.extend(std::env::args().skip(1));
        Some(cart)
    };
    carts.update("ada", with_items).await?;
    println!("cart: {:?}", carts.get("ada")?.unwrap_or_default());
    std::future::pending().await // A real service handles its requests here.
}
