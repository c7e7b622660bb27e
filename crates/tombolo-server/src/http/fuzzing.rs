//! Fuzz target for `fuzz/`: an unauthenticated HTTP connection. Only cargo-fuzz builds include it.

use std::sync::LazyLock;

use axum::{Extension, Router};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tombolo_node::Node;

use super::auth::ClientAddress;
use super::connection::{PROBE_LIMITS, serve_connection};
use super::{Access, ApiState, HttpSettings, router};
use crate::resp::fuzzing::SecretRecord;

/// A password-protected node: its runtime, its router, and a secret record that must not leak.
static SERVER: LazyLock<(Runtime, Router, SecretRecord)> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let (node, secret) = runtime.block_on(async {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start();
        let node = node.await.unwrap();
        let secret = SecretRecord::hide(&node).await;
        (node, secret)
    });
    let password = Some("a password that no input has".into());
    let access = Access { password, hosts: vec!["node".to_owned()], ..Access::default() };
    let state = ApiState::new(node, HttpSettings { access, ..HttpSettings::default() });
    let unauthenticated = ClientAddress("192.0.2.1:1".parse().unwrap());
    (runtime, router(state).layer(Extension(unauthenticated)), secret)
});

/// Serves one connection that sends `bytes` and then closes.
pub fn connection(bytes: &[u8]) {
    let (runtime, router, secret) = &*SERVER;
    let mut replies = Vec::new();
    runtime.block_on(async {
        let (mut client_end, server_end) = duplex(64 << 10);
        let request = async {
            // The server may have closed the connection already.
            _ = client_end.write_all(bytes).await;
            _ = client_end.shutdown().await;
            _ = client_end.read_to_end(&mut replies).await;
        };
        let over = tokio::time::sleep(PROBE_LIMITS.max_age);
        tokio::join!(
            request,
            serve_connection(
                server_end,
                PROBE_LIMITS,
                over,
                router.clone(),
                CancellationToken::new()
            )
        );
    });
    secret.check(&replies);
}
