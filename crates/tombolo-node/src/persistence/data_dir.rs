//! Decides whether this release may use a data directory, before anything in it is changed.
//!
//! A release must not touch a directory that it cannot read. For example, an operator installs this
//! release over 0.3.0 and restarts the node. The start fails, and the operator needs the directory
//! exactly as it was, in order to start 0.3.0 again and make a backup.
//!
//! The file `level` identifies the formats in a directory: it contains the protocol version that
//! the node writes (see [`upgrade`]). [`prepare`] reads this file before the directory is locked,
//! and refuses a version that this release does not support.
//!
//! Invariant: since 0.4.0, `level` is the first file that a node writes to a new directory. Older
//! releases did not always write it. So a directory that has other files of a node, but no `level`,
//! is from an older release, and is refused too. Unrelated files such as `lost+found` are ignored.

use crate::error::StartError;
use crate::membership::upgrade::{self, RELEASE};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use tombolo_io::disk::{self, disk};
use tombolo_wire::hello::{FIRST_UPGRADABLE_PROTOCOL, MOVE_DATA_BY_BACKUP};

/// The names that 0.2.0 and 0.3.0 used in a data directory, apart from `level` and the snapshots.
const OLD_RELEASE_FILES: [&str; 5] = ["lock", "removed", "sites", "strict", "tables.dropped"];

/// The endings of the snapshots of 0.2.0 and 0.3.0, complete and unfinished.
const OLD_RELEASE_ENDINGS: [&str; 2] = [".snapshot", ".snapshot.tmp"];

/// Checks that this release can read the data directory `dir`, and changes nothing. A directory
/// that does not exist, or that this user may not list, passes.
///
/// # Errors
///
/// [`StartError::Unreadable`], with which a node would refuse to start.
pub fn check_data_dir(dir: &Path) -> Result<(), StartError> {
    match inspect(dir, &tombolo_wire::hello::PROTOCOLS) {
        Err(error @ StartError::Unreadable { .. }) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the protocol version at which a node starts with the data directory `dir`.
///
/// A new directory is created, and gets the lowest `supported` version. A directory that is refused
/// stays unchanged.
pub(crate) fn prepare(dir: &Path, supported: &RangeInclusive<u16>) -> Result<u16, StartError> {
    if let Some(version) = inspect(dir, supported)? {
        return Ok(version);
    }
    let unusable = |error| StartError::Snapshots { dir: dir.to_owned(), error };
    let version = *supported.start();
    disk::create_dir(dir, 0o700).map_err(unusable)?;
    upgrade::save_protocol(dir, version).map_err(unusable)?;
    Ok(version)
}

/// Returns the protocol version of the data directory `dir`, or `None` if no node has used it.
fn inspect(dir: &Path, supported: &RangeInclusive<u16>) -> Result<Option<u16>, StartError> {
    let unusable = |error| StartError::Snapshots { dir: dir.to_owned(), error };
    // List the directory before looking for `level`. Another process that is preparing the
    // directory writes `level` first, so in this order its other files are never found without
    // `level`.
    let node_file = find_node_file(dir).map_err(unusable)?;
    let file = dir.join(upgrade::FILE);
    if disk::exists(&file) {
        let version = read_protocol_version(&file, supported).map(Some);
        return version.map_err(|reason| StartError::Unreadable { file, reason });
    }
    if let Some(file) = node_file {
        let reason = old_release_reason("the data directory has no file `level`");
        return Err(StartError::Unreadable { file, reason });
    }
    Ok(None)
}

/// Returns a file in `dir` whose name shows that a node has used the directory.
fn find_node_file(dir: &Path) -> io::Result<Option<PathBuf>> {
    if !disk::exists(dir) {
        return Ok(None);
    }
    Ok(disk().list(dir)?.into_iter().find(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        OLD_RELEASE_FILES.contains(&&*name)
            || OLD_RELEASE_ENDINGS.iter().any(|ending| name.ends_with(ending))
    }))
}

/// Reads the file `level`. An error has the cause and the remedy.
fn read_protocol_version(file: &Path, supported: &RangeInclusive<u16>) -> Result<u16, String> {
    let text = disk::read(file).map_err(|error| format!("{error}. Check the owner of the file"))?;
    let Ok(version) = String::from_utf8_lossy(&text).trim().parse() else {
        return Err(
            "it does not contain a protocol version. Copy the file from another node".to_owned()
        );
    };
    if supported.contains(&version) {
        return Ok(version);
    }
    if version < FIRST_UPGRADABLE_PROTOCOL {
        return Err(old_release_reason(&format!(
            "the data directory is at protocol version {version}"
        )));
    }
    let lowest = supported.start();
    let highest = supported.end();
    let remedy = if version < *lowest {
        "Start the previous release, and run `tombolo upgrade finish` first"
    } else {
        "The upgrade to a newer release was finished, so start that release"
    };
    Err(format!(
        "the cluster is at protocol version {version}, and Tombolo {RELEASE} supports versions \
         {lowest} to {highest}. {remedy}"
    ))
}

fn old_release_reason(evidence: &str) -> String {
    format!(
        "{evidence}, so it was written by Tombolo 0.3.0 or older, whose files Tombolo {RELEASE} \
         cannot read. {MOVE_DATA_BY_BACKUP}"
    )
}
