//! Fuzz targets for `fuzz/`: whole connections. Only cargo-fuzz builds include them.

use std::{net::SocketAddr, sync::OnceLock};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
};
use tokio_util::sync::CancellationToken;
use tombolo_node::{Consistency, Node, RawTable, TableConfig};

use super::{Settings, run};
use crate::databases::DEFAULT_TABLE;

/// A record that nobody may read or change without the password. It is longer than any input, so
/// that no error message can repeat it.
pub(crate) struct Treasure(RawTable);

impl Treasure {
    const KEY: &[u8] = b"treasure";
    const VALUE: &[u8] = &[b'x'; 64 << 10];

    pub(crate) async fn hide(node: &Node) -> Treasure {
        let declaration = TableConfig::database(Consistency::Eventual);
        let table = node.raw_table_with(DEFAULT_TABLE, declaration).await.unwrap();
        table.insert(Treasure::KEY, Treasure::VALUE, None).unwrap();
        Treasure(table)
    }

    /// Checks that an unauthenticated client, which got `replies`, has neither read nor changed
    /// anything.
    pub(crate) fn check(&self, replies: &[u8]) {
        let holds = self.0.get(Treasure::KEY);
        assert!(self.0.len() == 1 && holds.is_some_and(|holds| *holds == *Treasure::VALUE));
        assert!(!replies.windows(Treasure::VALUE.len()).any(|part| part == Treasure::VALUE));
    }
}

/// A server under test, with its runtime and its secret record.
struct Server {
    runtime: Runtime,
    address: SocketAddr,
    treasure: Treasure,
}

impl Server {
    fn start(password: Option<&str>) -> Server {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let (address, treasure) = runtime.block_on(async {
            let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start();
            let node = node.await.unwrap();
            let treasure = Treasure::hide(&node).await;
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let password = password.map(Into::into);
            let settings = Settings { password, ..Settings::default() };
            tokio::spawn(run(listener, None, node, settings, CancellationToken::new()));
            (address, treasure)
        });
        Server { runtime, address, treasure }
    }

    /// Sends `bytes` on a new connection, ends it, and returns all replies.
    fn answer(&self, bytes: &[u8]) -> Vec<u8> {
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

/// Answers a client that does not know the password.
pub fn stranger(bytes: &[u8]) {
    static SERVER: OnceLock<Server> = OnceLock::new();
    let server = SERVER.get_or_init(|| Server::start(Some("a password that no input has")));
    server.treasure.check(&server.answer(bytes));
}

/// Words of commands that would change the server permanently and affect later inputs.
const LASTING: [&[u8]; 6] = [b"acl", b"drop", b"pause", b"rename", b"shutdown", b"sleep"];

/// Answers a client that may do everything.
pub fn commands(bytes: &[u8]) {
    static SERVER: OnceLock<Server> = OnceLock::new();
    let lower = bytes.to_ascii_lowercase();
    let has = |word: &&[u8]| lower.windows(word.len()).any(|part| part == *word);
    if !LASTING.iter().any(has) {
        SERVER.get_or_init(|| Server::start(None)).answer(bytes);
    }
}
