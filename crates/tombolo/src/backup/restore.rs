//! Restoring a backup.

use super::format::{self, Header, Item};
use super::report::{RestoreError, Restored, RestoredTable};
use super::target::Target;
use crate::model::debug_as;
use crate::node::Node;
use crate::patience::give_way;
use crate::snapshot::{Content, Reader, content};
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::time::Duration;
use tombolo_core::{Declaration, Dot, Incarnation, VersionVector};
use tombolo_platform::current;
use tombolo_platform::timer;
use tombolo_wire::BackupTable;

/// Time limit for the peers to confirm a restore, after its last write.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(30);

/// Time between two looks at what the peers have confirmed.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// The scope of a restore. By default it restores all tables of the backup, and deletes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreOptions {
    /// The only table to restore.
    pub only: Option<String>,
    /// Tables to leave as they are, unless `only` names one of them.
    pub spared: Vec<String>,
    /// True to write nothing, and to report what a restore would do.
    pub dry_run: bool,
    /// True to delete the keys that the backup lacks, or that have expired in it. With a backup of
    /// all tables, that empties the tables that it lacks. It takes about 30 bytes for each key.
    pub exact: bool,
}

/// A restore of a backup; from [`Node::restore`].
///
/// Each key that is missing or differs gets the saved type, value and expiry by new writes, which
/// reach every node. That replaces whatever was written after the backup. Readers see a key change
/// in one step, except that a collection of more than 1,024 members or 64 KiB fills in several. The
/// restore holds the saved form of one such collection in memory.
pub struct Restore {
    node: Node,
    options: RestoreOptions,
    reader: Reader,
    header: Option<Header>,
    /// The tables of the backup by their numbers. `None` for those that were not asked for.
    targets: Vec<Option<Target>>,
    /// Names of the nodes that were linked when the restore began.
    up: BTreeSet<String>,
    /// True while a call of `feed` has not succeeded. A part of its bytes may be left out.
    is_feeding: bool,
}

debug_as!(Restore, restore, options: restore.options);

impl Restore {
    /// Restores the next bytes of the file, any number of them. Waits from time to time until the
    /// peers have acknowledged the writes.
    ///
    /// # Errors
    ///
    /// [`RestoreError`]. All later calls fail then.
    ///
    /// # Cancel safety
    ///
    /// A dropped call ends the restore: later calls fail with [`RestoreError::Interrupted`].
    pub async fn feed(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        if std::mem::replace(&mut self.is_feeding, true) {
            return Err(RestoreError::Interrupted);
        }
        self.reader.push(bytes);
        while let Some(block) = self.reader.next()? {
            self.take_in(&block).await?;
            give_way().await;
        }
        self.is_feeding = false;
        Ok(())
    }

    /// Returns the number of bytes that the restore keeps until their block or key is complete.
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn held(&self) -> usize {
        self.reader.held() + self.targets.iter().flatten().map(Target::open_bytes).sum::<usize>()
    }

    /// Ends the restore after the last bytes. An exact restore deletes only here, once the file is
    /// known to be whole. Returns when every node that is up has the data, after 30 s at most.
    ///
    /// # Errors
    ///
    /// [`RestoreError`]; [`RestoreError::Damage`] if the file was cut off.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call, an exact restore may have deleted only some keys. Run it again.
    pub async fn finish(mut self) -> Result<Restored, RestoreError> {
        if self.is_feeding {
            return Err(RestoreError::Interrupted);
        }
        self.reader.end()?;
        let header = self.header.take().ok_or_else(|| content("it has no header"))?;
        let mut targets: Vec<Target> = self.targets.drain(..).flatten().collect();
        if targets.iter().any(|target| target.open_bytes() > 0) {
            return Err(content("a key has no last piece").into());
        }
        if self.options.exact && header.has_all_tables {
            let only = self.options.only.as_deref();
            self.node.look_up(only).await.map_err(RestoreError::TablesUnknown)?;
            for table in self.node.raw_tables() {
                let name = table.name().to_owned();
                if self.wants(&name) && targets.iter().all(|target| target.report.name != name) {
                    let report = RestoredTable { name, ..RestoredTable::default() };
                    targets.push(Target::new(report, Some(table), self.options.dry_run, true));
                }
            }
        }
        for target in &mut targets {
            target.caught_up().await?;
            target.delete_others().await?;
        }
        let down = if self.options.dry_run { Vec::new() } else { self.confirm(&targets).await? };
        Ok(Restored { tables: targets.into_iter().map(|target| target.report).collect(), down })
    }

    fn wants(&self, table: &str) -> bool {
        let RestoreOptions { only, spared, .. } = &self.options;
        only.as_ref().map_or_else(|| spared.iter().all(|it| it != table), |only| only == table)
    }

    async fn take_in(&mut self, block: &[u8]) -> Result<(), RestoreError> {
        let mut rest = block;
        if self.header.is_none() {
            let (header, after) = postcard::take_from_bytes(rest).map_err(content)?;
            self.header = Some(header);
            rest = after;
        }
        for target in self.targets.iter().flatten() {
            target.caught_up().await?;
        }
        while !rest.is_empty() {
            let (item, after) = format::read(rest)?;
            rest = after;
            match item {
                Item::Table(table) => {
                    let target = self.begin(table).await?;
                    self.targets.push(target);
                }
                Item::Piece(number, piece, encoded) => {
                    let target = self.targets.get_mut(number);
                    let target = target.ok_or_else(|| content("a key is of no table"))?;
                    if let Some(target) = target.as_mut().filter(|it| it.report.refused.is_none()) {
                        target.take(&piece, encoded).await?;
                    }
                }
            }
        }
        let mut open = 0;
        for target in self.targets.iter_mut().flatten() {
            target.flush().await?;
            open += target.open_bytes();
            if open > self.node.engine().tables().memory().room() {
                return Err(target.too_large());
            }
        }
        Ok(())
    }

    /// Opens a table of the backup, or creates it.
    async fn begin(&self, table: BackupTable) -> Result<Option<Target>, RestoreError> {
        let BackupTable { name, declaration: saved, had_fragments } = table;
        if !self.wants(&name) {
            return Ok(None);
        }
        // Any other run finds a table of the cluster when it tries to create it.
        if self.options.dry_run {
            self.node.look_up(Some(&name)).await.map_err(RestoreError::TablesUnknown)?;
        }
        let mut table = self.node.raw_table(&name);
        let mut report = RestoredTable { name, created: table.is_none(), ..Default::default() };
        match table.as_ref().map(|table| table.declaration()) {
            Some(known) if takes_keys_of(&known, &saved, had_fragments) => {}
            Some(known) => {
                report.refused = Some(format!("it is {known} here, and {saved} in the backup"));
                table = None;
            }
            None if self.options.dry_run => {}
            None => {
                let created = self.node.raw_table_with(&report.name, saved).await;
                let failed = |error| RestoreError::Create { table: report.name.clone(), error };
                table = Some(created.map_err(failed)?);
            }
        }
        let target = Target::new(report, table, self.options.dry_run, self.options.exact);
        target.caught_up().await?;
        Ok(Some(target))
    }

    /// Waits until the nodes that are up have all that this node has of the tables. That includes
    /// keys which an earlier restore wrote. Returns the other members that lack some.
    async fn confirm(&self, targets: &[Target]) -> Result<Vec<String>, RestoreError> {
        let tables = targets.iter().filter_map(|target| target.table.as_ref());
        // The writes to a strict table are on the disks of a majority already.
        let tables = tables.filter(|table| !table.is_strict());
        let wanted: Vec<_> =
            tables.map(|table| (table, table.peek(|table| table.seen()))).collect();
        let begun = current().steady();
        loop {
            let mut lacking = self.node.engine().driver().other_members();
            lacking
                .retain(|(peer, _)| wanted.iter().any(|(table, seen)| lacks(table, *peer, seen)));
            let names = lacking.into_iter().map(|(_, name)| name);
            let is_up = |name: &String| {
                self.up.contains(name) || self.node.engine().mesh().named(name).is_some()
            };
            let (nodes, down): (Vec<_>, Vec<_>) = names.partition(is_up);
            if nodes.is_empty() {
                return Ok(down);
            }
            if current().steady() - begun >= CONFIRMED_WITHIN {
                return Err(RestoreError::Late { nodes });
            }
            timer::sleep(LOOK_AGAIN).await;
        }
    }
}

/// Returns true if the keys of a table that was declared as `saved` mean the same in a table that
/// is declared as `known`.
fn takes_keys_of(known: &Declaration, saved: &Declaration, had_fragments: bool) -> bool {
    let mut expected = saved.clone();
    expected.evict = known.evict;
    expected.max_memory = known.max_memory;
    // A table with fragments had only strings, and may need another policy to take all of their
    // keys: see `RestoreError::ReservedKey`.
    if had_fragments && saved.takes_collections() {
        expected.policy = known.policy.clone();
    }
    *known == expected
}

/// Returns true unless `peer` is known to have every write of a table that `seen` covers.
fn lacks(table: &RawTable, peer: Incarnation, seen: &VersionVector) -> bool {
    table.peek(|table| seen.iter().any(|(origin, seq)| !table.peer_has(peer, Dot { origin, seq })))
}

impl Node {
    /// Begins a restore of a [backup](crate::backup).
    pub fn restore(&self, options: RestoreOptions) -> Restore {
        Restore {
            node: self.clone(),
            options,
            reader: Reader::new(Content::Backup),
            header: None,
            is_feeding: false,
            targets: Vec::new(),
            up: self.engine().mesh().links().iter().map(|link| link.peer.name.clone()).collect(),
        }
    }
}
