//! Checking an RDB file, and writing its content.

use std::fs::File;

use anyhow::{Context as _, bail};
use tombolo_redis::rdb::{Entry, Item, Type};

use super::args::ImportArgs;
use super::deadlines::ExpiryIndex;
use super::key::{ItemVisitor, Key, is_numbered};
use super::replies::{self, accepted};
use super::survey::{self, RdbSummary};
use super::target::Target;
use super::writer::KeyWriter;
use crate::client::Batch;
use crate::progress::say;
use crate::text::{bytes, grouped};

/// Number of things that cannot be carried which a real run lists.
const MAX_LISTED: usize = 50;

/// Reads the whole file, and lists its content. Fails unless it may be written.
pub(super) fn check(
    file: &File,
    args: &ImportArgs,
    target: &mut Target,
) -> anyhow::Result<RdbSummary> {
    let summary =
        RdbSummary::of(file, target.now()?).context("cannot read the data of the source")?;
    summary.print(if args.dry_run { usize::MAX } else { MAX_LISTED });
    if !summary.findings.is_empty() && !args.skip_unsupported {
        bail!("the source has unsupported data. Add --skip-unsupported to import the rest");
    }
    let limit = replies::number(&target.call(0, &["INFO", "memory"])?, "maxmemory")?;
    if limit > 0 && summary.size > limit {
        bail!("the data does not fit into {}: give the nodes more --max-memory", bytes(limit));
    }
    Ok(summary)
}

/// Writes a file that was checked, and notes its expiries in `deadlines` if it is given.
pub(super) fn write(
    file: &File,
    summary: &RdbSummary,
    flushes: bool,
    target: &mut Target,
    mut expiries: Option<&mut ExpiryIndex>,
) -> anyhow::Result<()> {
    if flushes {
        target.flush_all()?;
    }
    for source in &summary.libraries {
        let load = Batch::of([&b"FUNCTION"[..], b"LOAD", b"REPLACE", source]);
        let refused = || format!("Tombolo refuses the {}", survey::library_title(source));
        accepted(target.exchange_retrying(0, &load)?).with_context(refused)?;
    }
    let now = target.now()?;
    let mut reader = survey::open_rdb(file, "writing")?;
    let mut writer = KeyWriter::new(target);
    let mut written = 0;
    let mut expired = 0;
    let mut is_in_hash = false;
    while let Some(entry) = reader.next_entry()? {
        match entry {
            Entry::Key(found) => {
                let key = Key { database: found.database, name: found.name };
                is_in_hash = false;
                if !is_numbered(key.database) || summary.refused.contains(&key) {
                    continue;
                }
                expiries.iter_mut().for_each(|it| it.set(&key, found.expires));
                if found.expires.is_some_and(|at| at <= now) {
                    expired += 1;
                    continue;
                }
                is_in_hash = matches!(found.of, Type::Hash);
                let expiries = expiries.as_deref_mut();
                put(&mut writer, &key, found.expires, expiries, |visit| reader.items(visit))?;
                written += 1;
            }
            Entry::MemberExpiry { database, key, member, expires } if is_in_hash => {
                let key = Key { database, name: key };
                let at = expires.to_string();
                let at = at.as_bytes();
                writer.send(&key, &[b"HPEXPIREAT", &key.name, at, b"FIELDS", b"1", &member])?;
            }
            _ => {}
        }
    }
    writer.flush()?;
    say(format!("{} keys written, {} had expired", grouped(written), grouped(expired)));
    Ok(())
}

/// Writes a value, and notes the expiries of its fields.
pub(super) fn put(
    writer: &mut KeyWriter<'_>,
    key: &Key,
    expires: Option<u64>,
    mut expiries: Option<&mut ExpiryIndex>,
    items: impl FnOnce(ItemVisitor<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    writer.put(key, expires, |visit| {
        items(&mut |item| {
            if let (Item::Field(_, _, Some(at)), Some(expiries)) = (item, &mut expiries) {
                expiries.add_field(key, at);
            }
            visit(item)
        })
    })
}
