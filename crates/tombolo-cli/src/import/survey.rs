//! The first reading of an RDB file, which checks it and finds what cannot be carried.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::os::unix::fs::FileExt as _;

use tombolo_redis::lua::Library;
use tombolo_redis::rdb::{Entry, Reader, Type};

use super::key::{KEY_MEMORY, Key, is_numbered, memory_of, size_of};
use crate::progress::{ProgressReader, say};
use crate::text::{bytes, grouped};

/// Begins to read an RDB file. The progress is shown as `doing`, until the reader is dropped.
pub(super) fn open_rdb<'f>(mut file: &'f File, doing: &'static str) -> anyhow::Result<Reader<'f>> {
    file.rewind()?;
    let input = ProgressReader::start(doing, file, Some(file.metadata()?.len()));
    Ok(Reader::open(BufReader::with_capacity(1 << 18, input))?)
}

/// The content of a file that is whole.
#[derive(Default)]
pub(super) struct RdbSummary {
    /// The number of keys of each type, in each database.
    keys: BTreeMap<u64, BTreeMap<&'static str, u64>>,
    /// Bytes of all keys and values that have not expired.
    pub(super) size: u64,
    /// Estimate of the memory that they take on each node, in bytes.
    memory: u64,
    /// The sources of the libraries that can be carried.
    pub(super) libraries: Vec<Vec<u8>>,
    /// The database of the first writes behind the file, if the source is itself a replica.
    pub(super) selected: u64,
    /// The keys of the numbered databases that cannot be carried, wholly or in part.
    pub(super) left_out: HashSet<Key>,
    /// The keys that must not be written.
    pub(super) refused: HashSet<Key>,
    /// A line for each thing that cannot be carried.
    pub(super) findings: Vec<String>,
    has_checksum: bool,
}

impl RdbSummary {
    /// Reads the whole file. `now` is the time in milliseconds since the Unix epoch.
    pub(super) fn of(file: &File, now: u64) -> anyhow::Result<RdbSummary> {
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
                    Err(error) => {
                        summary.findings.push(format!("{}: {error}", library_title(&source)))
                    }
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
                        summary.findings.push(format!("{key}: per-member expiries"));
                    }
                }
                Entry::Unsupported(it) => {
                    summary.findings.push(it.to_string());
                    summary.left_out.extend(it.key.map(|name| Key { database: it.database, name }));
                }
            }
        }
        for (database, types) in summary.keys.iter().filter(|(it, _)| !is_numbered(**it)) {
            let keys = grouped(types.values().sum());
            summary.findings.push(format!(
                "database {database}, {keys} keys: Tombolo has only databases 0 to 15"
            ));
        }
        let rest = rest_of(file, reader.position())?;
        if rest > 0 {
            let what = "data after the end of the RDB file, such as the later writes in an \
                        append-only file";
            summary.findings.push(format!("{} {what}", grouped(rest)));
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
        self.findings.push(format!("{key}: {refusal}"));
        self.left_out.insert(key.clone());
        self.refused.insert(key);
        Ok(())
    }

    /// Prints the content, and up to `most` of the things that cannot be carried.
    pub(super) fn print(&self, limit: usize) {
        for (database, types) in &self.keys {
            let each = types.iter().map(|(name, count)| format!("{} {name}", grouped(*count)));
            let each = each.collect::<Vec<_>>().join(", ");
            say(format!("database {database}: {} keys ({each})", grouped(types.values().sum())));
        }
        let libraries = self.libraries.len();
        say(format!("{} of keys and values, {libraries} function libraries", bytes(self.size)));
        say(format!("the data needs about {} of memory on each node", bytes(self.memory)));
        if !self.has_checksum {
            say("the data has no checksum, so damage may go unnoticed");
        }
        self.findings.iter().take(limit).for_each(|it| say(format!("unsupported: {it}")));
        if self.findings.len() > limit {
            say(format!("and {} more, which --dry-run lists", self.findings.len() - limit));
        }
    }
}

/// Counts the bytes behind `end`, unless they are the mark that ends a transfer to a replica.
fn rest_of(file: &File, end: u64) -> std::io::Result<u64> {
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
