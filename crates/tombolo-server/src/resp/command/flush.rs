//! FLUSHDB and FLUSHALL.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tombolo::raw::{Change, PartKey, RawTable, Sum};
use tombolo::{Kind, Receipt, WriteError};

use super::{
    super::{
        Settings, failure::Failure, parser::Args, pending::refusal, reply::Reply, session::Session,
    },
    CommandResult, Flow, Slow,
};

/// Number of keys that are deleted before yielding to other connections.
const STEP: usize = 512;

pub(crate) fn flushdb(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    check_mode(args)?;
    Ok(Flow::Slow(Slow::Flush))
}

pub(crate) fn flushall(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    check_mode(args)?;
    Ok(Flow::Slow(Slow::FlushAll))
}

/// Accepts ASYNC and SYNC, which mean the same: the reply comes after the last delete, and other
/// connections are served meanwhile.
fn check_mode(args: Args<'_>) -> Result<(), Failure> {
    let is_mode =
        |word: &[u8]| word.eq_ignore_ascii_case(b"async") || word.eq_ignore_ascii_case(b"sync");
    match (args.get(1), args.len()) {
        (None, _) => Ok(()),
        (Some(word), 2) if is_mode(word) => Ok(()),
        _ => Err(Failure::Syntax),
    }
}

pub(crate) async fn flush_selected(
    session: &mut Session,
    reply: &mut Reply,
) -> Result<(), Failure> {
    // Invalidate the clients' caches once, instead of once for each deleted key.
    session.shared.flushes(session.table.name());
    let written = flush(&session.table).await?;
    written.into_values().for_each(|receipt| session.wrote(receipt));
    reply.ok();
    Ok(())
}

/// Empties the selected table and all tables with a database number. Other tables stay, because
/// they may belong to programs that do not use the Redis protocol.
pub(crate) async fn flush_numbered(
    session: &mut Session,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let numbered = session.shared.databases().into_iter();
    let others = numbered.filter(|name| name != session.table.name());
    let tables: Vec<_> = others.filter_map(|name| session.shared.node.raw_table(&name)).collect();
    // The selected table needs no check: while it is paused, no write command begins.
    if tables.iter().any(|table| session.pauses.iter().any(|pause| pause.holds(table.name()))) {
        // This connection holds a pause on one of the tables, so the deletes would deadlock.
        return Err(Failure::Paused);
    }
    for table in tables {
        session.shared.flushes(table.name());
        let written = flush(&table).await?;
        acknowledged(session, &table, written.into_values()).await?;
    }
    flush_selected(session, reply).await
}

/// Waits for the acknowledgements of writes to a table that is not selected.
pub(super) async fn acknowledged(
    session: &mut Session,
    table: &RawTable,
    written: impl Iterator<Item = Receipt>,
) -> Result<(), Failure> {
    let Settings { ack, ack_timeout, .. } = session.shared.settings;
    let deadline = Instant::now() + ack_timeout;
    for receipt in written {
        session.settled(table.clone(), receipt);
        // All receipts share one deadline, so that the timeouts do not add up.
        let left: Duration = deadline.saturating_duration_since(Instant::now());
        let asked = table.acknowledged(receipt, ack, left).await;
        asked.map_err(|lacking| Failure::Other(refusal(&lacking, ack_timeout)))?;
    }
    Ok(())
}

/// Deletes every key of a table. Returns the receipt of the last write to each of its fragments.
async fn flush(table: &RawTable) -> Result<BTreeMap<u16, Receipt>, Failure> {
    let mut written = BTreeMap::new();
    let mut found: Vec<Vec<u8>> = Vec::new();
    let mut cursor = 0;
    let mut last = None;
    loop {
        if table.kind() == Kind::Bag {
            // A scan of a bag yields the internal keys of its objects, which cannot be deleted.
            found = table.keys_after(last.as_deref(), STEP);
            last = found.last().cloned();
        } else {
            cursor = table.scan_stored(cursor, STEP, |key, _| found.push(key.to_vec()));
        }
        for key in found.drain(..) {
            if let Some(receipt) = delete_in_turn(table, &key).await? {
                // Acknowledgements are cumulative: the latest receipt of a fragment stands for all.
                written.insert(receipt.fragment(), receipt);
            }
        }
        // A scan ends at cursor 0. For a bag the cursor stays 0, and a step without keys marks the
        // end.
        if cursor == 0 && last.is_none() {
            return Ok(written);
        }
        tokio::task::yield_now().await;
    }
}

/// Cancels the increments of a counter that this node has seen. A delete would also discard those
/// that another island adds concurrently.
fn take_away(table: &RawTable, key: &[u8]) -> Result<Option<Receipt>, WriteError> {
    let (receipt, ()) = table.decide(key, |found| {
        let sum = found.and_then(|found| Sum::parse(found.value));
        let open = sum.filter(|sum| sum.total().is_some());
        let put = |sum: Sum| Change::Put { value: sum.reset().to_bytes(), expires: None };
        (open.map_or(Change::Keep, put), ())
    })?;
    Ok(receipt)
}

/// Deletes a key. If the table is paused, waits for the end of the pause.
async fn delete_in_turn(table: &RawTable, key: &[u8]) -> Result<Option<Receipt>, Failure> {
    loop {
        let done = match PartKey::parse(key) {
            Some(part) if part.role.is_sum() => take_away(table, key),
            _ => table.delete(key),
        };
        match done {
            // Wait instead of failing: pauses are time-limited, and a flush cannot report partial
            // success.
            Err(WriteError::Paused) => drop(table.unpaused().await?),
            done => return Ok(done?),
        }
    }
}
