//! Emptying a table, for FLUSHDB and FLUSHALL.

use tombolo_node::{RawTable, Refused, WriteError};
use tombolo_redis::Announces;
use tombolo_redis::spec::Done;

use super::calls::{catch_up, write_to};
use crate::resp::session::Session;

/// Number of keys that a step of a scan looks at, and bytes of keys from which a portion is full.
const PORTION: (usize, usize) = (256, 256 << 10);

/// Deletes all keys in one transaction. A node that lacks the memory for it needs the flush most,
/// so the keys then go in portions. Those of a strict table never do.
pub(crate) async fn flush(session: &mut Session, table: &RawTable) -> Done {
    session.shared.notifier.flushes(table);
    if let Some(tracking) = &mut session.tracking {
        tracking.command.flushes = true;
    }
    match write_to(session, table, &[b"flushdb"], Announces::Nothing, &[]).await {
        Err(WriteError::Refused(Refused::TooLarge | Refused::Memory)) if !table.is_strict() => {}
        flushed => return flushed.map_err(|error| session.shared.failure_of(error))?,
    }
    catch_up(session, table, &[]).await?;
    let mut cursor = 0;
    loop {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        cursor = table.look(|at| {
            keys.clear();
            at.show_sets();
            at.scan_stored(cursor, PORTION.0, |key| keys.push(key.to_vec()))
        });
        while !keys.is_empty() {
            let mut words = vec![b"del".to_vec()];
            let mut bytes = 0;
            while bytes < PORTION.1
                && let Some(key) = keys.pop()
            {
                bytes += key.len();
                words.push(key);
            }
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let deleted = write_to(session, table, &words, Announces::Nothing, &[]).await;
            deleted.map_err(|error| session.shared.failure_of(error))??;
        }
        if cursor == 0 {
            return Ok(());
        }
        tokio::task::coop::consume_budget().await;
    }
}
