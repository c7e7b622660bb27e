//! `tombolo import`: copies data from Redis, Valkey or KeyDB, which is called the *source*.
//!
//! The import is an ordinary Redis client of the cluster. So it works with every consistency mode,
//! and the ACL permissions of its user apply.
//!
//! An RDB file is read twice: `load` first checks all of it, and then writes it. Unsupported data
//! is therefore found before anything is written.
//!
//! For a running server, the import poses as a replica. It loads the server's RDB snapshot in the
//! same way, and then repeats the server's writes until the user presses Ctrl-C:
//!
//! ```text
//! source ── PSYNC ──► source.rs ──► follow.rs ──► replay.rs ──► target.rs ──► Tombolo
//!                     receives and  the main      repeats the   sends and
//!                     parses        loop          writes        retries
//! ```
//!
//! On a second connection, `source` reads offsets, and the values that `replay` must fetch again.
//! `follow` also warns if clients could be writing to another server than the source. `compare`
//! implements `--compare`, which writes nothing.

mod compare;
mod follow;
mod key;
mod load;
mod replay;
mod replies;
mod source;
mod target;

pub use crate::args::ImportArgs;

use std::fs::File;
use std::io;
use std::process::ExitCode;

use anyhow::{anyhow, bail};

use crate::backup::starts_with;
use crate::exit::{Exit, status_of};
use crate::terminal::print_note;
use crate::usage_error::UsageError;
use compare::Comparison;
use source::{Source, SourceAddress, TempFileError};
use target::Target;

/// Runs `tombolo import`.
pub fn run(args: &ImportArgs) -> Exit {
    let mut has_written = false;
    let done = match SourceAddress::of(args)? {
        Some(address) => from_server(&address, args, &mut has_written),
        None => from_file(args, &mut has_written),
    };
    done.map_err(|error| match has_written {
        _ if args.compare || error.is::<UsageError>() && !has_written => error,
        false => anyhow!("{error:#}\nNothing was written"),
        true => anyhow!(
            "{error:#}\nThe data imported so far stays in Tombolo. If no client writes to Tombolo \
             yet, import again with {}",
            if args.merge { "--merge" } else { "--flush" }
        ),
    })
}

fn from_file(args: &ImportArgs, has_written: &mut bool) -> Exit {
    let file = open(&args.source)?;
    if starts_with(&file, b"TOMBOLO\n") {
        bail!(
            "{} is a Tombolo backup or snapshot, not an RDB file. For a backup, use `tombolo \
             restore`",
            args.source
        );
    }
    let mut target = Target::open(&args.node.resp)?;
    if args.compare {
        return Comparison::new(&mut target, args.merge).with_file(&file).map(status_of);
    }
    check_is_empty(args, &mut target)?;
    let summary = load::check(&file, args, &mut target)?;
    if !args.dry_run {
        *has_written = true;
        load::write(&file, &summary, args.flush, &mut target, None)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens a file that can be read twice. A pipe is copied to a temporary one.
fn open(path: &str) -> anyhow::Result<File> {
    let unreadable = |error: io::Error| {
        UsageError(format!("cannot read {path}: {error}. Name an RDB file, or redis://HOST:PORT"))
    };
    let mut file = File::open(path).map_err(unreadable)?;
    if file.metadata().map_err(unreadable)?.is_file() {
        return Ok(file);
    }
    let mut copy = tempfile::tempfile().map_err(TempFileError)?;
    io::copy(&mut file, &mut copy).map_err(unreadable)?;
    Ok(copy)
}

fn from_server(address: &SourceAddress, args: &ImportArgs, has_written: &mut bool) -> Exit {
    let mut target = Target::open(&args.node.resp)?;
    let mut source = Source::open(address)?;
    print_note(format!("source: {} at {}", source.name, address.host_port));
    if args.compare {
        return Comparison::new(&mut target, args.merge).with_server(&mut source).map(status_of);
    }
    if source.is_shard && !args.merge {
        bail!(UsageError(
            "the source is a shard of a cluster: import each primary with --merge".into()
        ));
    }
    check_is_empty(args, &mut target)?;
    follow::run(args, &mut source, &mut target, has_written)?;
    Ok(ExitCode::SUCCESS)
}

/// Fails if the cluster already has data, and neither `--flush` nor `--merge` says what to do with
/// that data.
fn check_is_empty(args: &ImportArgs, target: &mut Target) -> anyhow::Result<()> {
    if args.flush || args.merge || args.dry_run {
        return Ok(());
    }
    // If database 0 is strict, this request makes the node catch up with it first, so that `INFO`
    // counts all keys.
    target.now()?;
    let has_keys = replies::databases(&target.call(0, &["INFO", "keyspace"])?).next().is_some();
    if has_keys || !target.libraries()?.is_empty() {
        bail!(UsageError(
            "Tombolo has keys or functions already, and nothing was written. Add --flush to delete \
             them first, or --merge to keep those that the source does not have"
                .to_owned()
        ));
    }
    Ok(())
}
