//! Snapshots: a table that is restored from the snapshot of another.

use super::{LEFT, RIGHT, config, gaps, received};
use crate::replica::Replica;
use crate::replica::history::history;
use crate::replica::setup::any_setup;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tombolo_core::{Chunk, ChunkKey, Entry, Millis, ReplayStep, Store, SyncBody, VersionVector};

/// The messages of a complete snapshot.
fn record(replica: &Replica) -> Vec<SyncBody> {
    let (mut pieces, closing) = replica.table.record();
    let mut keys: BTreeMap<Box<[u8]>, Vec<Entry>> = BTreeMap::new();
    replica.table.store().walk_all(&mut |key, entry| {
        keys.entry(key.into()).or_default().push(entry.to_entry());
    });
    for (key, entries) in keys {
        let keys = vec![ChunkKey::new(key, Vec::new(), entries)];
        pieces.push(SyncBody::Chunk(Chunk { keys, ..Chunk::default() }));
    }
    pieces.push(closing);
    pieces
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_complete_snapshot_restores_the_table_and_a_partial_one_does_not_advance_seen(
        history in history(any_setup()),
        turns in gaps(),
        cut in any::<prop::sample::Index>(),
    ) {
        let recorded = received(&history, LEFT, &turns);
        let pieces = record(&recorded);
        let replay = |pieces: &[SyncBody]| {
            let mut replica = Replica::new(RIGHT, &history.setup);
            replica.adopt(recorded.config_version);
            let mut replayed = ReplayStep::More;
            for piece in pieces {
                replayed = replica.table.replay(Millis(0), piece.clone());
            }
            replica.table.drop_replay();
            replica.check_counts();
            (replica.snapshot(), replayed)
        };
        let (entire, replayed) = replay(&pieces);
        prop_assert!(matches!(replayed, ReplayStep::Complete(_)));
        prop_assert_eq!(entire, recorded.snapshot());
        let (part, _) = replay(&pieces[..cut.index(pieces.len())]);
        prop_assert_eq!(part.seen, VersionVector::new());
    }
}
