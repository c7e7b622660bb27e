//! Checks an RDB file, and writes its content to the cluster.
//!
//! The file is read twice. [`check`] builds an [`RdbSummary`] with everything that Tombolo does not
//! support, such as a key in database 20. It fails on such data unless the user gave
//! `--skip-unsupported`, and also if the data exceeds the memory limit. Only then does [`write()`]
//! change the cluster.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, bail};
use tombolo_redis::lua::Library;
use tombolo_redis::rdb::{Entry, Item, Reader, Type};

use super::key::{ExpiryIndex, ItemVisitor, KEY_MEMORY, Key, is_numbered, memory_of, size_of};
use super::replies::{self, accepted};
use super::target::{KeyWriter, Target};
use crate::args::ImportArgs;
use crate::client::Batch;
use crate::terminal::{ProgressReader, print_note};
use crate::text::{bytes, grouped};

/// Maximum number of unsupported items that are printed. `--dry-run` prints all.
const MAX_LISTED: usize = 50;

/// Reads the entire file, and prints a summary. Fails if the file must not be imported.
pub(super) fn check(
    file: &File,
    args: &ImportArgs,
    target: &mut Target,
) -> anyhow::Result<RdbSummary> {
    let summary =
        RdbSummary::of(file, target.now()?).context("cannot read the data of the source")?;
    summary.print(if args.dry_run { usize::MAX } else { MAX_LISTED });
    if !summary.unsupported_items.is_empty() && !args.skip_unsupported {
        bail!("the source has unsupported data. Add --skip-unsupported to import the rest");
    }
    let limit = replies::number(&target.call(0, &["INFO", "memory"])?, "maxmemory")?;
    if limit > 0 && summary.size > limit {
        bail!("the data does not fit into {}: give the nodes more --max-memory", bytes(limit));
    }
    Ok(summary)
}

/// Writes a file that [`check`] has accepted. With `flushes`, first deletes all keys and functions.
/// Records the expiries in `expiries`, if that is given.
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
        let refused = || format!("Tombolo refuses the {}", library_title(source));
        accepted(target.exchange_retrying(0, &load)?).with_context(refused)?;
    }
    let now = target.now()?;
    let mut reader = open_rdb(file, "writing")?;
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
    print_note(format!("{} keys written, {} had expired", grouped(written), grouped(expired)));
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

/// Starts to read an RDB file from its beginning. A progress bar with the label `doing` is shown
/// until the reader is dropped.
pub(super) fn open_rdb<'f>(mut file: &'f File, doing: &'static str) -> anyhow::Result<Reader<'f>> {
    file.rewind()?;
    let input = ProgressReader::start(doing, file, Some(file.metadata()?.len()));
    Ok(Reader::open(BufReader::with_capacity(1 << 18, input))?)
}

/// What the first pass over an intact RDB file has found.
#[derive(Default)]
pub(super) struct RdbSummary {
    /// The number of keys of each type, in each database.
    keys: BTreeMap<u64, BTreeMap<&'static str, u64>>,
    /// Bytes of all keys and values that have not expired.
    size: u64,
    /// Estimate of the memory that they take on each node, in bytes.
    memory: u64,
    /// The source code of the function libraries that Tombolo can load.
    libraries: Vec<Vec<u8>>,
    /// The database that is selected at the start of the replication stream. A source that is
    /// itself a replica states it in the file.
    pub(super) selected: u64,
    /// The keys of the numbered databases that are unsupported, entirely or in part.
    pub(super) left_out: HashSet<Key>,
    /// Those keys of `left_out` that a node would refuse, and that are skipped.
    refused: HashSet<Key>,
    /// A message for each unsupported item.
    unsupported_items: Vec<String>,
    has_checksum: bool,
}

impl RdbSummary {
    /// Reads the entire file. `now` is the time in milliseconds since the Unix epoch.
    fn of(file: &File, now: u64) -> anyhow::Result<RdbSummary> {
        let mut reader = open_rdb(file, "checking")?;
        let mut summary = RdbSummary::default();
        let mut last_type = None;
        while let Some(entry) = reader.next_entry()? {
            match entry {
                Entry::Aux { name, value } if name == b"repl-stream-db" => {
                    summary.selected = String::from_utf8_lossy(&value).parse().unwrap_or(0);
                }
                Entry::Aux { .. } => {}
                Entry::Library(source) => match Library::load(&source, None) {
                    Ok(_) => summary.libraries.push(source),
                    Err(error) => summary
                        .unsupported_items
                        .push(format!("{}: {error}", library_title(&source))),
                },
                Entry::Key(found) => {
                    last_type = Some(found.of);
                    let types = summary.keys.entry(found.database).or_default();
                    *types.entry(found.of.name()).or_default() += 1;
                    if is_numbered(found.database) && found.expires.is_none_or(|at| at > now) {
                        let key = Key { database: found.database, name: found.name };
                        summary.check_value(key, &mut reader)?;
                    }
                }
                Entry::MemberExpiry { .. } if matches!(last_type, Some(Type::Hash)) => {}
                Entry::MemberExpiry { database, key, .. } => {
                    let key = Key { database, name: key };
                    if summary.left_out.insert(key.clone()) {
                        summary.unsupported_items.push(format!("{key}: per-member expiries"));
                    }
                }
                Entry::Unsupported(it) => {
                    summary.unsupported_items.push(it.to_string());
                    summary.left_out.extend(it.key.map(|name| Key { database: it.database, name }));
                }
            }
        }
        for (database, types) in summary.keys.iter().filter(|(it, _)| !is_numbered(**it)) {
            let keys = grouped(types.values().sum());
            summary.unsupported_items.push(format!(
                "database {database}, {keys} keys: Tombolo has only databases 0 to 15"
            ));
        }
        let rest = trailing_bytes(file, reader.position())?;
        if rest > 0 {
            let what = "data after the end of the RDB file, such as the later writes in an \
                        append-only file";
            summary.unsupported_items.push(format!("{} {what}", grouped(rest)));
        }
        summary.has_checksum = reader.has_checksum();
        Ok(summary)
    }

    fn check_value(&mut self, key: Key, reader: &mut Reader<'_>) -> anyhow::Result<()> {
        let mut size = key.name.len();
        let mut memory = KEY_MEMORY + key.name.len();
        let mut refusal = None;
        reader.items(|item| {
            memory += memory_of(item);
            size += size_of(item);
            refusal = refusal.take().or_else(|| key.refusal(item));
            anyhow::Ok(())
        })?;
        let Some(refusal) = refusal else {
            self.size += size as u64;
            self.memory += memory as u64;
            return Ok(());
        };
        self.unsupported_items.push(format!("{key}: {refusal}"));
        self.left_out.insert(key.clone());
        self.refused.insert(key);
        Ok(())
    }

    /// Prints the summary, with at most `limit` of the unsupported items.
    fn print(&self, limit: usize) {
        for (database, types) in &self.keys {
            let each = types.iter().map(|(name, count)| format!("{} {name}", grouped(*count)));
            let each = each.collect::<Vec<_>>().join(", ");
            print_note(format!(
                "database {database}: {} keys ({each})",
                grouped(types.values().sum())
            ));
        }
        let libraries = self.libraries.len();
        print_note(format!(
            "{} of keys and values, {libraries} function libraries",
            bytes(self.size)
        ));
        print_note(format!("the data needs about {} of memory on each node", bytes(self.memory)));
        if !self.has_checksum {
            print_note("the data has no checksum, so damage may go unnoticed");
        }
        self.unsupported_items
            .iter()
            .take(limit)
            .for_each(|it| print_note(format!("unsupported: {it}")));
        if self.unsupported_items.len() > limit {
            print_note(format!(
                "and {} more, which --dry-run lists",
                self.unsupported_items.len() - limit
            ));
        }
    }
}

/// Returns the number of bytes after the offset `end`. The 40-byte mark that ends a diskless
/// transfer to a replica does not count.
fn trailing_bytes(file: &File, end: u64) -> std::io::Result<u64> {
    let rest = file.metadata()?.len().saturating_sub(end);
    let mut mark = [0; 40];
    if rest == mark.len() as u64 {
        file.read_exact_at(&mut mark, end)?;
    }
    Ok(if mark.iter().all(u8::is_ascii_hexdigit) { 0 } else { rest })
}

/// Names a library by the first line of its source.
pub(super) fn library_title(source: &[u8]) -> String {
    let line = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
    format!("library \"{:.200}\"", String::from_utf8_lossy(line).trim_end())
}
