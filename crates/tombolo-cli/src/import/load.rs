//! Checking an RDB file, and writing its content.

use std::fs::File;

use anyhow::{Context as _, bail};
use tombolo_redis::rdb::{Entry, Item, Type};

use super::args::ImportArgs;
use super::deadlines::Deadlines;
use super::key::{Key, Visit, is_numbered};
use super::replies::{self, accepted};
use super::survey::{self, Survey};
use super::target::Target;
use super::writer::Writer;
use crate::client::Batch;
use crate::progress::say;
use crate::text::{bytes, grouped};

/// Number of things that cannot be carried which a real run lists.
const LISTED: usize = 50;

/// Reads the whole file, and lists its content. Fails unless it may be written.
pub(super) fn check(file: &File, args: &ImportArgs, target: &mut Target) -> anyhow::Result<Survey> {
    let survey = Survey::of(file, target.now()?).context("cannot read the data of the source")?;
    survey.print(if args.dry_run { usize::MAX } else { LISTED });
    if !survey.findings.is_empty() && !args.skip_unsupported {
        bail!("the source has unsupported data. Add --skip-unsupported to import the rest");
    }
    let limit = replies::number(&target.call(0, &["INFO", "memory"])?, "maxmemory")?;
    if limit > 0 && survey.size > limit {
        bail!("the data does not fit into {}: give the nodes more --max-memory", bytes(limit));
    }
    Ok(survey)
}

/// Writes a file that was checked, and notes its expiries in `deadlines` if it is given.
pub(super) fn write(
    file: &File,
    survey: &Survey,
    flushes: bool,
    target: &mut Target,
    mut deadlines: Option<&mut Deadlines>,
) -> anyhow::Result<()> {
    if flushes {
        target.flush_all()?;
    }
    for source in &survey.libraries {
        let load = Batch::of([&b"FUNCTION"[..], b"LOAD", b"REPLACE", source]);
        let refused = || format!("Tombolo refuses the {}", survey::title(source));
        accepted(target.insist(0, &load)?).with_context(refused)?;
    }
    let now = target.now()?;
    let mut reader = survey::open(file, "writing")?;
    let mut writer = Writer::new(target);
    let mut written = 0;
    let mut expired = 0;
    let mut is_in_hash = false;
    while let Some(entry) = reader.next_entry()? {
        match entry {
            Entry::Key(found) => {
                let key = Key { database: found.database, name: found.name };
                is_in_hash = false;
                if !is_numbered(key.database) || survey.refused.contains(&key) {
                    continue;
                }
                deadlines.iter_mut().for_each(|it| it.set(&key, found.expires));
                if found.expires.is_some_and(|at| at <= now) {
                    expired += 1;
                    continue;
                }
                is_in_hash = matches!(found.of, Type::Hash);
                let deadlines = deadlines.as_deref_mut();
                put(&mut writer, &key, found.expires, deadlines, |visit| reader.items(visit))?;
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
    writer: &mut Writer<'_>,
    key: &Key,
    expires: Option<u64>,
    mut deadlines: Option<&mut Deadlines>,
    items: impl FnOnce(Visit<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    writer.put(key, expires, |visit| {
        items(&mut |item| {
            if let (Item::Field(_, _, Some(at)), Some(deadlines)) = (item, &mut deadlines) {
                deadlines.add_field(key, at);
            }
            visit(item)
        })
    })
}
