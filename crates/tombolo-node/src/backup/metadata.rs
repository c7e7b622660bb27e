//! Saves and restores the records of system tables that a single table depends on.
//!
//! # Database numbers
//!
//! Most Redis clients select a table by a number. If `rooms` were restored without its number 4,
//! `SELECT 4` would give them an empty table with other settings. The servers keep the numbers in
//! the table [`DATABASE_NUMBERS`], which a backup of all tables saves like any other.
//!
//! A backup of one table has only that table's records of [`DATABASE_NUMBERS`]. A restore of one
//! table does not write these records, because another table may have the number by now. It reports
//! them in [`RestoredTable::numbers`](crate::backup::RestoredTable::numbers), and the server then
//! assigns the numbers that are free.
//!
//! # Lua conflict functions
//!
//! A table's policy `lua(union@0271…)` names its function `union`, and identifies the Lua library
//! that defines it only by a digest of the library's source code, its *text*. The servers keep each
//! such text in the table [`FUNCTION_TEXTS`], under that digest. A table that is restored without
//! its text cannot resolve conflicts. Three rules prevent that:
//!
//! 1. A backup of one table also has the text that the table names, as a second table with one key.
//! 2. A restore of one table also restores the text that the table names.
//! 3. A restore never deletes a text, not even an *exact* restore, which otherwise deletes the keys
//!    that the backup lacks. A table that is newer than the backup may need the text. An unused
//!    text does no harm, because the text of a digest never changes.
//!
//! A configuration file can define a table with `lua(union)` before any library is loaded. That
//! policy names no text yet, so a restore completes it with the digest from the backup.

use crate::node::Node;
use std::collections::BTreeSet;
use tombolo_core::{Policy, TableConfig};
use tombolo_data::saved::{CollectionSaver, Piece};
use tombolo_wire::BackupTable;

/// Name of the table of the assigned database numbers. Its keys are decimal numbers, and its values
/// are table names.
pub const DATABASE_NUMBERS: &str = "tombolo:databases";

/// Name of the system table that stores the source code of the Lua libraries that conflict policies
/// use. Each key is the digest of a library's source, as in the policy `lua(NAME@DIGEST)`.
pub const FUNCTION_TEXTS: &str = "tombolo:policies";

/// Returns what a backup of the single table `table` must include for its Redis database numbers:
/// the configuration of [`DATABASE_NUMBERS`], and each of its records that names `table`, encoded
/// as in a backup. `None` if the table has no number.
pub(super) fn saved_numbers(node: &Node, table: &str) -> Option<(TableConfig, Vec<Vec<u8>>)> {
    let numbers = node.raw_table(DATABASE_NUMBERS).filter(|_| table != DATABASE_NUMBERS)?;
    let mut keys = Vec::new();
    numbers.for_each(|key, record| {
        if record.value == table.as_bytes() {
            keys.push(key.to_vec());
        }
    });
    let save = |key: &Vec<u8>| {
        numbers.read_transaction(|at| {
            at.value(key, |name| {
                let mut piece = Vec::new();
                CollectionSaver::begin(key, name, &mut piece);
                piece
            })
        })
    };
    (!keys.is_empty()).then(|| (numbers.config(), keys.iter().map(save).collect()))
}

/// Returns the number and the table's name from a saved record of [`DATABASE_NUMBERS`].
pub(super) fn parse_number<'a>(piece: &Piece<'a>) -> Option<(u8, &'a [u8])> {
    Some((str::from_utf8(piece.key).ok()?.parse().ok()?, piece.string()?))
}

/// Returns what a backup must include for a Lua `policy`: the configuration of [`FUNCTION_TEXTS`],
/// and its record with the source of the policy's library, encoded as in a backup. `None` if the
/// policy names no library by its digest, or if this node lacks that source.
pub(super) fn saved_text(node: &Node, policy: &Policy) -> Option<(TableConfig, Vec<u8>)> {
    let digest = policy.lua_digest()?.as_bytes();
    let texts = node.raw_table(FUNCTION_TEXTS)?;
    let piece = texts.read_transaction(|at| {
        at.value(digest, |text| {
            let mut piece = Vec::new();
            let exists = !text.is_missing();
            CollectionSaver::begin(digest, text, &mut piece);
            exists.then_some(piece)
        })
    })?;
    Some((texts.config(), piece))
}

/// Returns true if the backup's policy `saved` is `lua(NAME@DIGEST)`, and the table's current
/// policy `known` is the same `lua(NAME)` without a digest. The restore can then add the digest.
pub(super) fn completes(saved: &Policy, known: &Policy) -> bool {
    let (Policy::Lua(saved), Policy::Lua(known)) = (saved, known) else { return false };
    saved.split_once('@').is_some_and(|(name, _)| name == known)
}

/// Tracks which *texts* (sources of Lua libraries) the conflict policies of the restored tables
/// need, and which of them the backup contains.
#[derive(Default)]
pub(super) struct RestoredTexts {
    /// The backup's table [`FUNCTION_TEXTS`] and its position in the backup, until the restore
    /// opens that table. It is opened only after all other tables are known, because their policies
    /// decide which Lua sources are needed.
    pub(super) unopened: Option<(usize, BackupTable)>,
    /// The digests of the Lua libraries that the policies of the restored tables name.
    needed: BTreeSet<Vec<u8>>,
    /// The digests among `needed` for which the backup has the library's source.
    found: BTreeSet<Vec<u8>>,
}

impl RestoredTexts {
    /// Notes that a restored table has this policy, in the backup or in the cluster. If the policy
    /// names a Lua library, the restore needs that library's source.
    pub(super) fn note_policy(&mut self, policy: &Policy) {
        self.needed.extend(policy.lua_digest().map(|digest| digest.as_bytes().to_vec()));
    }

    /// Returns true if the policy of some restored table names a Lua library.
    pub(super) fn needs_any(&self) -> bool {
        !self.needed.is_empty()
    }

    /// Notes that the backup has the source of the Lua library with this `digest`. Returns true if
    /// the policy of a restored table names that library.
    pub(super) fn note_text(&mut self, digest: &[u8]) -> bool {
        let is_needed = self.needed.contains(digest);
        if is_needed {
            self.found.insert(digest.to_vec());
        }
        is_needed
    }

    /// Returns true if the backup or the node has the source of the Lua library that `policy`
    /// names.
    pub(super) fn has_text(&self, node: &Node, policy: &Policy) -> bool {
        let is_found = |digest: &str| self.found.contains(digest.as_bytes());
        policy.lua_digest().is_some_and(is_found) || saved_text(node, policy).is_some()
    }
}
