//! Fuzz target for `fuzz/`: an unauthenticated HTTP connection. Only cargo-fuzz builds include it.

use std::sync::LazyLock;

use axum::{Extension, Router};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tombolo_node::Node;

use super::accept::{BRIEF, converse};
use super::access::Peer;
use super::{Access, ApiState, Settings, router};
use crate::resp::fuzzing::Treasure;

/// A password-protected node: its runtime, its router, and a secret record that must not leak.
static SERVER: LazyLock<(Runtime, Router, Treasure)> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let (node, treasure) = runtime.block_on(async {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start();
        let node = node.await.unwrap();
        let treasure = Treasure::hide(&node).await;
        (node, treasure)
    });
    let password = Some("a password that no input has".into());
    let access = Access { password, hosts: vec!["node".to_owned()], ..Access::default() };
    let state = ApiState::new(node, Settings { access, ..Settings::default() });
    let stranger = Peer("192.0.2.1:1".parse().unwrap());
    (runtime, router(state).layer(Extension(stranger)), treasure)
});

/// Serves one connection that sends `bytes` and then closes.
pub fn connection(bytes: &[u8]) {
    let (runtime, router, treasure) = &*SERVER;
    let mut replies = Vec::new();
    runtime.block_on(async {
        let (mut far, near) = duplex(64 << 10);
        let ask = async {
            // The server may have closed the connection already.
            _ = far.write_all(bytes).await;
            _ = far.shutdown().await;
            _ = far.read_to_end(&mut replies).await;
        };
        let over = tokio::time::sleep(BRIEF.life);
        tokio::join!(ask, converse(near, BRIEF, over, router.clone(), CancellationToken::new()));
    });
    treasure.check(&replies);
}
