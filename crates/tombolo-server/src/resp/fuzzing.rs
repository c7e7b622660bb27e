//! Fuzz targets for `fuzz/`, which feed entire connections. Only cargo-fuzz builds include them.

use std::{net::SocketAddr, sync::OnceLock};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
};
use tokio_util::sync::CancellationToken;
use tombolo_node::{Consistency, Node, RawTable, TableConfig};

use super::{RespSettings, run};
use crate::databases::DEFAULT_TABLE;

/// A record that nobody may read or change without the password. It is longer than any input, so
/// that no error message can repeat it.
pub(crate) struct SecretRecord(RawTable);

impl SecretRecord {
    const KEY: &[u8] = b"treasure";
    const VALUE: &[u8] = &[b'x'; 64 << 10];

    pub(crate) async fn hide(node: &Node) -> SecretRecord {
        let config = TableConfig::database(Consistency::Eventual);
        let table = node.raw_table_with(DEFAULT_TABLE, config).await.unwrap();
        table.insert(SecretRecord::KEY, SecretRecord::VALUE, None).unwrap();
        SecretRecord(table)
    }

    /// Checks that an unauthenticated client, which got `replies`, has neither read nor changed
    /// anything.
    pub(crate) fn check(&self, replies: &[u8]) {
        let stored = self.0.get(SecretRecord::KEY);
        assert!(self.0.len() == 1 && stored.is_some_and(|stored| *stored == *SecretRecord::VALUE));
        assert!(
            !replies.windows(SecretRecord::VALUE.len()).any(|part| part == SecretRecord::VALUE)
        );
    }
}

/// A server under test, with its runtime and its secret record.
struct Server {
    runtime: Runtime,
    address: SocketAddr,
    secret: SecretRecord,
}

impl Server {
    fn start(password: Option<&str>) -> Server {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let (address, secret) = runtime.block_on(async {
            let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start();
            let node = node.await.unwrap();
            let secret = SecretRecord::hide(&node).await;
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let password = password.map(Into::into);
            let settings = RespSettings { password, ..RespSettings::default() };
            tokio::spawn(run(listener, None, node, settings, CancellationToken::new()));
            (address, secret)
        });
        Server { runtime, address, secret }
    }

    /// Sends `bytes` on a new connection, closes it, and returns all replies.
    fn exchange(&self, bytes: &[u8]) -> Vec<u8> {
        self.runtime.block_on(async {
            let mut replies = Vec::new();
            let mut stream = TcpStream::connect(self.address).await.unwrap();
            let (mut reading, mut writing) = stream.split();
            let send = async {
                // The server may have closed the connection already.
                _ = writing.write_all(bytes).await;
                _ = writing.shutdown().await;
            };
            _ = tokio::join!(send, reading.read_to_end(&mut replies));
            replies
        })
    }
}

/// Serves a client that does not know the password, and checks that it learns and changes nothing.
pub fn unauthenticated(bytes: &[u8]) {
    static SERVER: OnceLock<Server> = OnceLock::new();
    let server = SERVER.get_or_init(|| Server::start(Some("a password that no input has")));
    server.secret.check(&server.exchange(bytes));
}

/// Names of commands that would change the server permanently, and so affect later inputs.
const LASTING: [&[u8]; 6] = [b"acl", b"drop", b"pause", b"rename", b"shutdown", b"sleep"];

/// Serves a client that has all permissions.
pub fn commands(bytes: &[u8]) {
    static SERVER: OnceLock<Server> = OnceLock::new();
    let lower = bytes.to_ascii_lowercase();
    let has = |word: &&[u8]| lower.windows(word.len()).any(|part| part == *word);
    if !LASTING.iter().any(has) {
        SERVER.get_or_init(|| Server::start(None)).exchange(bytes);
    }
}
