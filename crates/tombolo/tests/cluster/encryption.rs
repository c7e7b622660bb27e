//! Encrypted links, as a relay between two nodes sees them.

use crate::common::{equal, tables, until, until_healthy};
use crate::relay::relayed;
use std::sync::{Arc, Mutex};
use tombolo::{Node, NodeBuilder};

/// Change that the relay makes to the next bytes.
type Attack = fn(&mut Vec<u8>);

/// State of the relay: the bytes that it has seen, and its next attack.
#[derive(Default)]
struct Relay {
    seen: Vec<u8>,
    attack: Option<Attack>,
}

async fn cluster(settings: fn(NodeBuilder) -> NodeBuilder) -> (Vec<Node>, Arc<Mutex<Relay>>) {
    let relay = Arc::new(Mutex::new(Relay::default()));
    let passing = Arc::clone(&relay);
    let pass = move |bytes: &mut Vec<u8>| {
        let mut relay = passing.lock().unwrap();
        relay.seen.extend_from_slice(bytes);
        if let Some(attack) = relay.attack.take() {
            attack(bytes);
        }
    };
    (relayed(settings, pass).await, relay)
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_secret_nothing_readable_passes_unless_both_nodes_want_plain_links() {
    let plain: fn(NodeBuilder) -> NodeBuilder = |node| node.secret("hush").plain_links();
    for (settings, encrypted) in [(plain, false), (|node| node.secret("hush"), true)] {
        let (nodes, relay) = cluster(settings).await;
        let tables = tables(&nodes, "accounts").await;
        tables[0].insert(b"a key", &[b'v'; 200_000], None).unwrap();
        tables[1].insert(b"another", b"a small value", None).unwrap();
        equal(&tables).await;
        assert!(nodes.iter().all(|node| node.status().links[0].encrypted == encrypted));
        let seen = &relay.lock().unwrap().seen;
        for part in ["accounts", "a key", "vvvvvvvv", "another", "a small value"] {
            let readable = seen.windows(part.len()).any(|window| window == part.as_bytes());
            assert_eq!(readable, !encrypted, "{part}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_repeated_or_missing_bytes_close_an_encrypted_link() {
    let (nodes, relay) = cluster(|node| node.secret("hush")).await;
    let tables = tables(&nodes, "t").await;
    let attacks: [(&str, Attack); 4] = [
        ("a length grows", |bytes| bytes[1] |= 0x80),
        ("a bit changes", |bytes| *bytes.last_mut().unwrap() ^= 1),
        ("bytes come twice", |bytes| bytes.extend_from_within(..)),
        ("bytes are missing", Vec::clear),
    ];
    for (name, attack) in attacks {
        let since = || nodes[0].status().links.first().map(|link| link.since);
        let before = since();
        until(name, || {
            // The last bytes of a connection that is ending may use up an attack. A new link is not
            // attacked, or it would never come up.
            let is_old = since() == before;
            relay.lock().unwrap().attack = is_old.then_some(attack);
            tables[0].insert(name.as_bytes(), b"value", None).unwrap();
            !is_old && since().is_some()
        })
        .await;
        until_healthy(&nodes).await;
        equal(&tables).await;
    }
}
