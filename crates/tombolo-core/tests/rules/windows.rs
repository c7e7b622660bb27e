//! Sync responses on a link whose window is full or small.

use crate::memory::{Memory, NOW, peer};
use crate::peers::{bootstrapped, links, receives};
use tombolo_core::{
    Change, Message, Node, ResponseProgress, SyncBody, SyncPurpose, SyncRequest, SyncWindow,
    TableConfig, TableHost,
};

const FULL: SyncWindow = SyncWindow { is_full: true, chunk_bytes: 4_000 };

/// Returns a node whose empty peer has requested a table with `count` values of 1,000 bytes.
fn responder(count: u32) -> Node<Memory> {
    let mut node = bootstrapped();
    let (table, _) = node.create(NOW, "t", TableConfig::last_writer_wins()).unwrap();
    for key in 0..count {
        let put = Change::Put { value: &[7; 1_000], expires: None, owner: None };
        node.tables().with(table, |table| _ = table.write(NOW, &key.to_be_bytes(), put));
    }
    links(&mut node, &peer());
    let (seen, rest, live_beyond, checksums, reclaimed) = Default::default();
    let sync_request =
        SyncRequest { seen, rest, live_beyond, checksums, reclaimed, purpose: SyncPurpose::Merge };
    receives(
        &mut node,
        &peer(),
        Message::Sync { table, session: 1, body: SyncBody::Request(sync_request) },
    );
    node
}

/// Takes all steps that `window` admits. Returns the number of keys in each chunk.
fn chunks(node: &mut Node<Memory>, window: SyncWindow) -> Vec<usize> {
    let mut chunks = Vec::new();
    loop {
        match node.respond_step_within(peer().incarnation(), window, |_| true) {
            ResponseProgress::Idle => return chunks,
            ResponseProgress::Send(Message::Sync { body: SyncBody::Chunk(chunk), .. }) => {
                chunks.push(chunk.keys.len());
            }
            ResponseProgress::Walked | ResponseProgress::Send(_) => {}
        }
    }
}

#[test]
fn a_small_response_ends_although_the_window_is_full() {
    let mut node = responder(3);
    assert_eq!(chunks(&mut node, FULL).iter().sum::<usize>(), 3);
    assert!(node.requesting_peers().is_empty());
}

#[test]
fn a_large_response_waits_for_the_window_and_keeps_to_its_chunk_size() {
    let mut node = responder(20);
    let mut sent = chunks(&mut node, FULL);
    assert!((8..12).contains(&sent.iter().sum::<usize>()), "8 KiB, in whole chunks: {sent:?}");
    sent.extend(chunks(&mut node, SyncWindow { is_full: false, ..FULL }));
    assert_eq!(sent.iter().sum::<usize>(), 20);
    assert_eq!(sent.iter().max(), Some(&4));
    assert!(node.requesting_peers().is_empty());
}
