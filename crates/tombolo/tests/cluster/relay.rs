//! A relay between two nodes, which can read and change what passes.

use crate::common::{builder, unresponsive_port, until_healthy};
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tombolo::{Node, NodeBuilder};

/// Starts the nodes `a` and `b`, which only reach each other through relays. `pass` is called with
/// all bytes, and may change them.
pub async fn relayed(
    settings: impl Fn(NodeBuilder) -> NodeBuilder,
    pass: impl Fn(&mut Vec<u8>) + Clone + Send + 'static,
) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["a", "b"] {
        // Keep the port until the relay has its own, which could otherwise be the same.
        let reserved = unresponsive_port();
        let address = reserved.local_addr().unwrap();
        let relay = relay(address, pass.clone()).await.to_string();
        let join: Vec<String> = nodes.iter().map(|node| node.status().address).collect();
        drop(reserved);
        let node = settings(builder(name)).listen(address).advertise(&relay).join(join);
        nodes.push(node.start().await.unwrap());
    }
    until_healthy(&nodes).await;
    nodes
}

/// Relays every connection to `target`.
async fn relay(
    target: SocketAddr,
    pass: impl Fn(&mut Vec<u8>) + Clone + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(target).await else { continue };
            let (near_in, near_out) = near.into_split();
            let (far_in, far_out) = far.into_split();
            for (mut from, mut into) in [(near_in, far_out), (far_in, near_out)] {
                let pass = pass.clone();
                tokio::spawn(async move {
                    let mut bytes = Vec::with_capacity(1 << 16);
                    while let Ok(1..) = from.read_buf(&mut bytes).await {
                        pass(&mut bytes);
                        if into.write_all(&bytes).await.is_err() {
                            break;
                        }
                        bytes.clear();
                    }
                });
            }
        }
    });
    address
}
