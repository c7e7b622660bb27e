//! `tombolo backup` and `tombolo restore`: move a backup file between this machine and a node.
//!
//! The node encodes and decodes the backup. These commands only stream the file over HTTP, and
//! guard against two accidents:
//!
//! - An interrupted download must not replace a good backup. So the file is written under a
//!   temporary name, and renamed once it is complete.
//! - A damaged file must not be restored in part. So it is uploaded twice, first as a dry run.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context, anyhow, bail};
use tombolo_io::disk::{DiskFile, NewFile};
use tombolo_node::backup::RestoredTable;
use tombolo_node::status::TableStatus;
use tombolo_node::{BackupRecordCounter, Policy};
use tombolo_server::http::view::{RestoreView, RestoringView};

use crate::args::{BackupArgs, RestoreArgs};
use crate::client::{Api, ApiError, STATUS_TIMEOUT, percent_encoded};
use crate::exit::{Exit, status_of};
use crate::interrupt::remove_on_signal;
use crate::terminal::{self, Progress, Unit, print_line};
use crate::text::{bytes, grouped, shell_word};

/// Runs `tombolo backup`.
pub fn backup(api: &Api, args: &BackupArgs) -> Exit {
    let table = args.table.as_ref().map(|table| format!("?table={}", percent_encoded(table)));
    let path = format!("backup{}", table.unwrap_or_default());
    let count = write_atomically(&args.file, |out| {
        let downloaded = if terminal::is_shown() {
            let progress = Progress::start("saving", Unit::Records, records(api, args));
            api.download(
                &path,
                &mut ProgressWriter {
                    out: &mut *out,
                    record_counter: Some(BackupRecordCounter::default()),
                    progress,
                },
            )
        } else {
            api.download(&path, out)
        };
        if downloaded.is_err() && out.stream_position()? > 0 {
            bail!(
                "the backup was interrupted, and no file was written. Either the node stopped, or \
                 its tables changed faster than the backup could be sent; the node's log says \
                 which. Try again over a faster connection, or back up one table at a time with \
                 --table"
            );
        }
        Ok(downloaded?)
    })?;
    print_line(format!("wrote {} to {}", bytes(count), args.file.display()));
    let mut has_all_sources = true;
    for table in saved_tables(api, args).unwrap_or_default() {
        has_all_sources &= !warn_of_missing_source(&table);
        warn_of_unresolved_keys(&table);
    }
    Ok(status_of(has_all_sources))
}

/// Returns the status of each table in the backup, or `None` if the node's status is unavailable.
fn saved_tables(api: &Api, args: &BackupArgs) -> Option<Vec<TableStatus>> {
    let mut tables = api.status(STATUS_TIMEOUT).ok()?.tables;
    tables.retain(|table| args.table.as_ref().is_none_or(|only| *only == table.name));
    Some(tables)
}

/// Returns the expected number of records in the backup, for the progress bar.
fn records(api: &Api, args: &BackupArgs) -> Option<u64> {
    Some(saved_tables(api, args)?.iter().map(|table| table.records as u64).sum())
}

/// Warns if the node lacks the source of the table's Lua conflict function, so that the backup
/// lacks it too. Returns true if it has warned.
fn warn_of_missing_source(table: &TableStatus) -> bool {
    let (Policy::Lua(_), Some(alarm)) = (&table.config.policy, &table.missing_function) else {
        return false;
    };
    let name = &table.name;
    print_line(format!(
        "warning: table {name} is saved without the source of its Lua conflict function, because \
         {alarm}"
    ));
    true
}

/// Prints a warning if the backup has only one of several concurrent values of some keys.
fn warn_of_unresolved_keys(table: &TableStatus) {
    let keys = match table.config.policy {
        // With these policies, a server cannot resolve a conflict by itself. But
        // `conflict_log.unresolved` can still be 0 while a node is down, so count all keys with
        // siblings instead.
        Policy::MergeOnly | Policy::Resolve(_) => table.siblings,
        _ => table.conflict_log.unresolved,
    };
    if keys > 0 {
        print_line(format!(
            "warning: table {} has {} keys with concurrent values, and the backup has only the \
             value that this node shows. See `tombolo conflicts`",
            table.name,
            grouped(keys as u64)
        ));
    }
}

/// A writer that passes a backup on to `out`, and shows the progress in records. Bytes would not
/// do: the node compresses the backup while it sends it, so the total size is unknown.
struct ProgressWriter<W> {
    out: W,
    /// Counts the records. It becomes `None` if this release cannot decode the backup, which is
    /// still saved.
    record_counter: Option<BackupRecordCounter>,
    progress: Progress,
}

impl<W: Write> Write for ProgressWriter<W> {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        let written = self.out.write(piece)?;
        match self
            .record_counter
            .as_mut()
            .map(|record_counter| record_counter.feed(&piece[..written]))
        {
            Some(Ok(count)) => self.progress.advance(count),
            _ => self.record_counter = None,
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Creates or replaces the file `path` atomically. `write_content` writes to a temporary file,
/// which is then flushed to disk and renamed. After an error or Ctrl-C, an existing file is
/// unchanged.
pub(crate) fn write_atomically<T>(
    path: &Path,
    write_content: impl FnOnce(&mut BufWriter<&mut dyn DiskFile>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    if path.is_dir() {
        bail!("{} is a directory. Give the path of a file", path.display());
    }
    let failed = |error: io::Error| {
        let file = path.display();
        anyhow!(
            "cannot write {file}: {error}. Check that the directory exists, is writable and has \
             free space"
        )
    };
    let mut new = NewFile::create(path).map_err(failed)?;
    remove_on_signal(new.temporary().to_owned())?;
    let mut out = BufWriter::with_capacity(1 << 20, new.file());
    let written = write_content(&mut out);
    // An error of the flush takes precedence, because a download reports a failed write to the file
    // as if the node had failed.
    let result = out.flush().map_err(failed).and(written)?;
    drop(out);
    new.keep().map_err(failed)?;
    Ok(result)
}

/// Runs `tombolo restore`. A dry run comes first, so that a damaged file leads to no write at all.
pub fn restore(api: &Api, args: &RestoreArgs) -> Exit {
    let mut view = upload_backup(api, args, true)?;
    if !args.dry_run {
        view = upload_backup(api, args, false).map_err(|error| match error.downcast_ref() {
            Some(ApiError::NoNode(why)) => {
                anyhow!(
                    "the restore was interrupted, and may have written some keys. Run it again. \
                     Cause: {why}"
                )
            }
            _ => error,
        })?;
    }
    print_line(if view.dry_run {
        "dry run, nothing was written. A restore would do this:"
    } else {
        "done:"
    });
    for table in &view.tables {
        print_line(table_summary(table, args.exact));
        remarks(table).iter().for_each(|remark| print_line(format!("    {remark}")));
    }
    if view.tables.is_empty() {
        print_line("  nothing: the backup has no table to restore");
    }
    view.warnings.iter().for_each(|warning| print_line(format!("warning: {warning}")));
    if view.users_kept {
        print_line(
            "the ACL users were not changed; to restore them too, run again with --table \
             tombolo:users",
        );
    }
    if !view.down.is_empty() {
        let down = view.down.join(", ");
        print_line(format!(
            "these nodes are down, and get the restored data when they return: {down}"
        ));
    }
    // A table that was skipped, or that lacks the source of its Lua conflict function, needs an
    // operator.
    Ok(status_of(
        view.tables.iter().all(|table| table.refused.is_none() && !table.lacks_lua_text)
            && !view.tables.is_empty(),
    ))
}

fn upload_backup(api: &Api, args: &RestoreArgs, dry_run: bool) -> anyhow::Result<RestoreView> {
    let failed = || format!("cannot read {}", args.file.display());
    let file = File::open(&args.file).with_context(failed)?;
    // The body is streamed, but the HTTP header needs its length in advance.
    let metadata = file.metadata().with_context(failed)?;
    if !metadata.is_file() {
        bail!("{} is not a regular file. Name the file of a backup", args.file.display());
    }
    if starts_with(&file, b"REDIS") || starts_with(&file, b"VALKEY") {
        let path = shell_word(&args.file.to_string_lossy());
        bail!("{path} is an RDB file, not a Tombolo backup. Use `tombolo import {path}`");
    }
    let length = metadata.len();
    let table = args.table.as_ref().map(|table| format!("&table={}", percent_encoded(table)));
    let table = table.unwrap_or_default();
    let adopt = if args.adopt { "&adopt=true" } else { "" };
    let path = format!("restore?dry_run={dry_run}&exact={}{table}{adopt}", args.exact);
    let doing = if dry_run { "checking" } else { "restoring" };
    // Ask the node for its progress. The number of bytes sent would mislead, because the socket
    // buffers contain megabytes that the node has not processed yet.
    let done = || {
        let all = api.get::<Vec<RestoringView>>("restores").ok()?;
        Some(all.iter().rfind(|it| it.size == Some(length)).map_or(0, |own| own.done))
    };
    let progress = Progress::start(doing, Unit::Bytes, Some(length));
    let response = progress.poll_during(done, || api.upload(&path, file, length));
    Ok(api.parsed(&response?)?)
}

/// Returns true if the first bytes of `file` are `magic`. The file's position does not change.
pub(crate) fn starts_with(file: &File, magic: &[u8]) -> bool {
    let mut start = vec![0; magic.len()];
    file.read_exact_at(&mut start, 0).is_ok() && start == magic
}

fn table_summary(table: &RestoredTable, exact: bool) -> String {
    let name = &table.name;
    if let Some(refused) = &table.refused {
        return format!("  table {name}: not restored, because {}", refused);
    }
    let [added, changed, same, expired] =
        [table.added, table.changed, table.same, table.expired].map(grouped);
    let new = if table.created { " (new)" } else { "" };
    let deleted =
        if exact { format!(", {} deleted", grouped(table.deleted)) } else { String::new() };
    format!(
        "  table {name}{new}: {added} added, {changed} changed, {same} unchanged, {expired} \
         expired and skipped{deleted}"
    )
}

/// Returns what an operator must know about a restored table beyond its counts.
fn remarks(table: &RestoredTable) -> Vec<String> {
    let owned = (table.owned > 0).then(|| {
        let records = if table.owned == 1 { "record" } else { "records" };
        format!(
            "{} {records} skipped, because the table has owner_down=hide: such records must \
             disappear with their lease or node, and restored copies would not. Let their owners \
             write them again, or add --adopt to make this node their owner",
            grouped(table.owned)
        )
    });
    let policy = table
        .kept_policy
        .as_ref()
        .map(|both| format!("the conflict policy was not changed: {both}"));
    let settings = table.kept_settings.as_ref().map(|both| {
        format!("the settings were not changed: {both}. Use `tombolo alter` to change them")
    });
    [owned, policy, settings, table.missing_function.clone()].into_iter().flatten().collect()
}
