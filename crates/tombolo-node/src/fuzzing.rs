//! The entry points for the fuzz targets in `fuzz/`. Each feeds arbitrary bytes to a decoder of
//! this crate, which must not panic. The module exists only in builds by cargo-fuzz.

use crate::backup::RestoreOptions;
use crate::encoding::field::Path;
use crate::encoding::key;
use crate::encoding::msgpack::{decode as decode_value, encode as encode_value};
use crate::node::Node;
use crate::persistence::container::{ContainerKind, ContainerReader, ContainerWriter};
use crate::persistence::snapshot::message;
use crate::timeouts::HANDSHAKE_TIMEOUT;
use crate::transport::handshake::{self, HandshakeConfig};
use std::sync::LazyLock;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use tokio::runtime::{Builder, Runtime};
use tombolo_core::{
    BTreeStore, ConfigHistory, Incarnation, Message, Millis, NodeId, Table, TableConfig,
    TableLimits,
};
use tombolo_wire::hello::{ConnectionKind, MAGIC, Secret};

/// Reads `bytes` as a snapshot file and as a backup file. Both formats use a *container*, which
/// divides the content into blocks with checksums. `bytes` is tried as an entire container, and
/// also as the content of one block.
pub fn file(bytes: &[u8]) {
    for content in [ContainerKind::Snapshot, ContainerKind::Backup] {
        let mut reader = ContainerReader::new(content);
        reader.push(bytes);
        while let Ok(Some(block)) = reader.next() {
            replay(&block);
        }
        let _ = reader.end();
    }
    // Random bytes hardly ever have a valid checksum, so the content is also read directly.
    replay(bytes);
    restore(bytes);
}

/// Decodes one block of a snapshot, which contains recorded sync messages, and applies the messages
/// to an empty table.
fn replay(mut block: &[u8]) {
    let store = BTreeStore::default();
    let config = TableConfig::last_writer_wins();
    let mut table = Table::new(
        Incarnation(1),
        store,
        TableLimits::default(),
        &config,
        ConfigHistory::default(),
    );
    while let Ok(Some((piece, rest))) = message(block) {
        if let Message::Sync { body, .. } = piece {
            table.replay(Millis(1), body);
        }
        block = rest;
    }
}

/// Does a dry run of the restore of a backup with one block.
fn restore(block: &[u8]) {
    static NODE: LazyLock<(Runtime, Node)> = LazyLock::new(|| {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap());
        let node = runtime.block_on(node.start()).unwrap();
        (runtime, node)
    });
    let mut backup = Vec::new();
    let mut writer = ContainerWriter::new(ContainerKind::Backup, &mut backup);
    writer.raw().extend_from_slice(block);
    writer.end(&mut backup);
    let (runtime, node) = &*NODE;
    let mut restore = node.restore(RestoreOptions { dry_run: true, ..RestoreOptions::default() });
    if runtime.block_on(restore.feed(&backup)).is_ok() {
        let _ = runtime.block_on(restore.finish());
    }
}

/// Decodes `bytes` as a key of an unsorted table, as a key of a sorted table, and as a value. A key
/// or value that is accepted must be the same after it was encoded and decoded again.
pub fn record(bytes: &[u8]) {
    type Record = (String, Option<i64>, Vec<u8>, Result<bool, char>);
    if let Ok(key) = key::decode::<Record>(bytes) {
        let again = key::encode(Vec::new(), &key).expect("a key that was read can be written");
        assert_eq!(key::decode::<Record>(&again).ok(), Some(key));
    }
    if let Ok(value) = decode_value::<Record>(bytes) {
        let again = encode_value(Vec::new(), &value).expect("a value that was read can be written");
        assert_eq!(decode_value::<Record>(&again).ok(), Some(value));
    }
    let _ = decode_value::<serde_json::Value>(bytes);
    for kind in [tombolo_core::Kind::Set, tombolo_core::Kind::OrderedSet] {
        let shown = crate::encoding::json::show_key(kind, bytes);
        if let Some(Ok(json)) = shown.as_deref().map(serde_json::from_str) {
            let _ = crate::encoding::json::write_key(kind, json, Some(bytes));
        }
    }
}

/// Treats `value` as JSON and as MessagePack, and looks up a field in it by a path, as a conflict
/// policy does.
pub fn field(value: &[u8]) {
    for path in ["/a/0", "msgpack:/a/0"] {
        if let Ok(path) = Path::parse(path) {
            let _ = path.find(value);
        }
    }
}

/// Runs both sides of the handshake against an attacker that sends `input`. Neither side may
/// succeed, because the attacker lacks the secret.
pub fn handshake(input: &[u8]) {
    let runtime = Builder::new_current_thread().enable_time().build().unwrap();
    let local = HandshakeConfig {
        protocol: std::sync::Arc::new(tombolo_wire::hello::OLDEST_PROTOCOL.into()),
        profile: Default::default(),
        speaks: tombolo_wire::hello::PROTOCOLS,
        id: NodeId { name: "here".to_owned(), started: 1 },
        clusters: vec!["tombolo".to_owned()],
        address: "here:1".to_owned(),
        secrets: vec![Secret::from("hush")],
        #[cfg(feature = "tls")]
        certificate: None,
        encrypts: true,
        max_drift: u64::MAX,
        clock: || Millis(1),
    };
    runtime.block_on(async {
        let (_far, mut near) = preloaded_connection(input).await;
        let accepted = handshake::accept(HANDSHAKE_TIMEOUT, &mut near, &local, |_| {
            panic!("an unauthenticated peer is admitted")
        });
        assert!(accepted.await.is_err());
        let (_far, mut near) = preloaded_connection(input).await;
        assert!(
            handshake::dial(HANDSHAKE_TIMEOUT, &mut near, &local, ConnectionKind::Data, 1, || Ok(
                Vec::new()
            ))
            .await
            .is_err()
        );
    });
}

/// Returns both ends of an in-memory connection, first the attacker's. The attacker's end has
/// already sent `input` as handshake messages. `input` is divided into messages by 16-bit length
/// prefixes, and each message gets a valid checksum, which random bytes would lack.
async fn preloaded_connection(mut input: &[u8]) -> (DuplexStream, DuplexStream) {
    let (mut far, near) = duplex(1 << 20);
    let mut message = MAGIC.to_vec();
    while let Some((length, rest)) = input.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (frame, rest) = rest.split_at(length);
        message.extend_from_slice(&(length as u32).to_le_bytes());
        message.extend_from_slice(frame);
        let sum = tombolo_wire::checksum(&message);
        message.extend_from_slice(&sum.to_le_bytes());
        // The other end may have refused already, and reads no more.
        _ = far.write_all(&message).await;
        message.clear();
        input = rest;
    }
    _ = far.shutdown().await;
    (far, near)
}
