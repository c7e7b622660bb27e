//! Exports the numbered databases as a Redis data file (RDB), for `redis-cli --rdb` and
//! `tombolo export`.
//!
//! `SYNC` calls [`begin`], which takes a copy-on-write snapshot of all numbered tables. A thread
//! then encodes the file as fast as the client reads it, while writers continue. The keys of a bag
//! become sets, and leases become expiries: see [`TableExport`].
//!
//! The reply to `SYNC` has no place for warnings to the operator, so such *notes* go into auxiliary
//! fields of the file, which Redis ignores. A note named [`LEFT_OUT`] describes data that the file
//! lacks, such as a table without a number; `tombolo export` then exits with an error status. A
//! note named [`WARNING`] describes data that will live longer in Redis than it would here. The
//! node also logs the notes, because `redis-cli --rdb` does not show them.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, Write};

use tokio::sync::mpsc;
use tombolo_data::Value;
use tombolo_data::time::millis_at;
use tombolo_io::task;
use tombolo_node::backup::BackupError;
use tombolo_node::{
    ExportLosses, ExportedValue, RawTable, TableExport, TableSnapshotReader, cluster_time,
};
use tombolo_redis::REDIS_VERSION;
use tombolo_redis::acl::INTERNAL_TABLE_PREFIX;
use tombolo_redis::protocol::Failure;
use tombolo_redis::rdb::{self, Dialect, LEFT_OUT, WARNING};

use super::libraries::{LIBRARIES, LoadedLibrary};
use super::server::{ServerState, random_id};

/// Number of keys that are exported from one table before the export switches to the next table.
const KEYS_PER_TURN: usize = 512;
/// Maximum size of one chunk of the file on its way to the connection, in bytes.
const MAX_CHUNK_BYTES: usize = 256 << 10;

/// The reply to `SYNC`, in chunks. Nothing follows an error.
pub(crate) type ExportChunks = mpsc::Receiver<io::Result<Vec<u8>>>;

/// The options that a client has set with `REPLCONF`, and the export that it has requested.
#[derive(Default)]
pub(crate) struct ExportRequest {
    /// True after `REPLCONF capa eof`: the client accepts a file whose end is shown by a random
    /// marker string. The file's length, which Redis would otherwise send first, is not known here.
    pub(crate) accepts_end_mark: bool,
    /// True if the client expects no commands after the file.
    pub(crate) wants_only_file: bool,
    pub(crate) wants_only_functions: bool,
    pub(crate) dialect: Dialect,
    /// The export that the connection has yet to send.
    pub(crate) chunks: Option<ExportChunks>,
}

/// The snapshots from which an export is written.
struct Export {
    /// The databases that still have keys to export. They take turns, instead of being exported one
    /// after the other. A snapshot keeps the old value of every key that is overwritten before its
    /// export, so a database that had to wait would use more and more memory.
    databases: VecDeque<(u8, TableExport)>,
    libraries: Option<TableSnapshotReader>,
    left_out: Vec<String>,
}

impl Export {
    /// Writes the reply to `SYNC`: `$EOF:` with a random marker, the RDB file, and the marker
    /// again. The client reads until the marker repeats, which no value contains because it is
    /// random.
    fn write(mut self, dialect: Dialect, sink: &mut ChunkSink<'_>) -> io::Result<()> {
        let mark = random_id();
        sink.write_all(format!("$EOF:{mark}\r\n").as_bytes())?;
        let mut file = rdb::Writer::new(&mut *sink, dialect);
        file.aux("redis-ver", REDIS_VERSION)?;
        file.aux("ctime", &(millis_at(cluster_time()).0 / 1_000).to_string())?;
        let libraries = self.loadable_libraries()?;
        self.left_out.iter().try_for_each(|note| write_note(&mut file, LEFT_OUT, note))?;
        for LoadedLibrary { library, source, .. } in libraries {
            file.library(library.name.as_bytes(), &source)?;
        }
        while let Some((number, mut table)) = self.databases.pop_front() {
            if write_keys(&mut file, number, &mut table)? {
                self.databases.push_back((number, table));
            } else {
                write_losses(&mut file, &table)?;
            }
        }
        file.finish()?;
        sink.write_all(mark.as_bytes())
    }

    /// Returns the libraries to export, without any that repeats a function name. Two nodes may
    /// have loaded such libraries concurrently, and Redis would refuse the file. As in `FCALL`, the
    /// library whose name sorts last wins.
    fn loadable_libraries(&mut self) -> io::Result<Vec<LoadedLibrary>> {
        let mut all = Vec::new();
        if let Some(mut capture) = self.libraries.take() {
            let mut parse = |name: &[u8], value: Value<'_>| {
                if let Value::String(record) = value {
                    all.push(LoadedLibrary::parse(name, record.bytes()));
                }
            };
            while capture.step(&mut parse).map_err(log_failure)? {}
        }
        all.sort_by(|one, other| other.library.name.cmp(&one.library.name));
        let mut taken = BTreeSet::new();
        all.retain(|LoadedLibrary { library, .. }| {
            let names = || library.functions.iter().map(|it| it.name.to_ascii_lowercase());
            let Some(name) = names().find(|name| taken.contains(name)) else {
                taken.extend(names());
                return true;
            };
            self.left_out.push(format!(
                "library {}: another library also defines the function {name}",
                library.name
            ));
            false
        });
        Ok(all)
    }
}

/// Starts an export on a thread of its own, and returns the receiver of its chunks.
pub(crate) async fn begin(
    server: &ServerState,
    only_functions: bool,
    dialect: Dialect,
) -> Result<ExportChunks, Failure> {
    let permit = server.try_begin_export().ok_or_else(|| {
        Failure::other("ERR too many exports are running; try again when one has finished")
    })?;
    let (numbered, left_out) = if only_functions {
        server.numbers_known().await?;
        Default::default()
    } else {
        server.databases_known().await?;
        choose(server)
    };
    let (numbers, mut tables): (Vec<u8>, Vec<RawTable>) = numbered.into_iter().unzip();
    tables.extend(server.node().raw_table(LIBRARIES));
    let captures = server.node().snapshot_tables(&tables).await;
    let mut captures = captures.map_err(|error| Failure::Other(refusal(error)))?.into_iter();
    let databases =
        numbers.into_iter().zip(captures.by_ref().map(TableSnapshotReader::into_export));
    let databases = databases.collect();
    let export = Export { databases, libraries: captures.next(), left_out };
    let (sender, chunks) = mpsc::channel(2);
    // The thread ends with the connection, because its next write fails then.
    task::spawn_blocking(move || {
        let _permit = permit;
        if let Err(error) = export.write(dialect, &mut ChunkSink(&sender)) {
            let _ = task::block_on(sender.send(Err(error)));
        }
    });
    Ok(chunks)
}

/// Returns the tables to export with their numbers, and a note for each table whose data is left
/// out.
fn choose(server: &ServerState) -> (Vec<(u8, RawTable)>, Vec<String>) {
    let names = server.databases();
    let mut numbered = Vec::new();
    let mut left_out = Vec::new();
    for table in server.node().raw_tables() {
        let name = table.name();
        let mut numbers = (0..).zip(&names).filter(|(_, it)| *it == name).map(|(number, _)| number);
        match numbers.next() {
            Some(number) if !table.is_typed() => {
                let twice = |it| {
                    format!(
                        "database {it}: its table {name} is exported as database {number} instead"
                    )
                };
                left_out.extend(numbers.map(twice));
                if table.hides_collections() {
                    let note = "the collections that its configuration hides; see `tombolo check`";
                    left_out.push(format!("table {name}: {note}"));
                }
                numbered.push((number, table.clone()));
            }
            _ if name.starts_with(INTERNAL_TABLE_PREFIX) || !has_visible_records(&table) => {}
            _ if !table.is_typed() => {
                left_out.push(format!("table {name}: it has no database number"));
            }
            _ => left_out.push(format!("table {name}: Redis clients cannot use it")),
        }
    }
    numbered.sort_by_key(|(number, _)| *number);
    (numbered, left_out)
}

/// Returns true if the table has any record that a read would return. The table's size would not
/// tell, because it may still store records that have expired, or whose owner is gone.
fn has_visible_records(table: &RawTable) -> bool {
    let mut is_found = false;
    let mut cursor = 0;
    loop {
        cursor = match table.takes_collections() {
            true => table.read_transaction(|at| at.scan(cursor, 1, |_| is_found = true)),
            false => table.scan(cursor, 1, |_, _| is_found = true),
        };
        if is_found || cursor == 0 {
            return is_found;
        }
    }
}

/// Returns the error reply for a snapshot that could not be taken.
fn refusal(error: BackupError) -> String {
    match error {
        BackupError::Unconfirmed { table, error } => {
            format!("TRYAGAIN the strict table {table:?} cannot be exported: {error}")
        }
        other => format!("TRYAGAIN {other}"),
    }
}

fn log_failure(error: BackupError) -> io::Error {
    tracing::warn!("an export failed: {error}");
    io::Error::other(error)
}

/// Writes the next [`KEYS_PER_TURN`] keys or so of a table, as database `number`. Returns false at
/// the end of the table.
fn write_keys(
    file: &mut rdb::Writer<impl Write>,
    number: u8,
    table: &mut TableExport,
) -> io::Result<bool> {
    for _ in 0..KEYS_PER_TURN {
        let mut written = Ok(());
        let has_more = table.step(|name, value, expires| {
            if written.is_err() {
                return;
            }
            written = match value {
                ExportedValue::Value(value) => file.key_with_expiry(number, name, &value, expires),
                ExportedValue::Set(members) => file.set(number, name, members, expires),
            };
        });
        written?;
        if !has_more.map_err(log_failure)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes a note for each property of a table's data that the RDB format cannot express.
fn write_losses(file: &mut rdb::Writer<impl Write>, table: &TableExport) -> io::Result<()> {
    let ExportLosses { unresolved, owned_by_nodes, member_expiries } = table.losses();
    let name = table.name();
    if unresolved > 0 {
        let note = format!(
            "table {name}: all but the newest value of {unresolved} unresolved keys; \
             `tombolo conflicts` shows how to resolve them"
        );
        write_note(file, LEFT_OUT, &note)?;
    }
    if owned_by_nodes > 0 {
        let note = format!(
            "table {name}: {owned_by_nodes} records are tied to the node that wrote them, but will \
             stay in Redis until they are deleted"
        );
        write_note(file, WARNING, &note)?;
    }
    if member_expiries > 0 {
        let note = format!(
            "table {name}: {member_expiries} set members have a TTL or a lease, but will stay in \
             Redis until they are removed, because Redis can expire only an entire set, and other \
             members of those sets do not expire"
        );
        write_note(file, WARNING, &note)?;
    }
    Ok(())
}

/// Writes a note of the `kind` [`LEFT_OUT`] or [`WARNING`] to the file, and to the log.
fn write_note(file: &mut rdb::Writer<impl Write>, kind: &str, note: &str) -> io::Result<()> {
    let what = if kind == LEFT_OUT { "leaves data out" } else { "has a warning" };
    tracing::warn!("an export {what}: {note}");
    file.aux(kind, note)
}

/// Passes the bytes of the file to the connection, and blocks while the client is behind.
struct ChunkSink<'a>(&'a mpsc::Sender<io::Result<Vec<u8>>>);

impl Write for ChunkSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(MAX_CHUNK_BYTES)];
        task::block_on(self.0.send(Ok(chunk.to_vec()))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
