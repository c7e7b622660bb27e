//! Restores a backup while its bytes arrive.
//!
//! A backup has the configurations of its tables first, and then their keys in *pieces*: a string
//! is one piece, and a large collection is many. For each table, [`Restore`] opens or creates the
//! table, and starts a [`TableRestore`]. A `TableRestore` compares each saved key with the table,
//! and writes the keys that differ. An *exact* restore also deletes the keys that the backup lacks.
//! Those deletes wait until the entire file has arrived, so that a truncated file deletes nothing.
//!
//! Three kinds of tables are special:
//!
//! - The records of a table with `owner_down=hide` are left alone; see
//!   [`RestoreOptions::adopt_owned`].
//! - The *texts*, the sources of Lua conflict functions, are restored with the tables whose
//!   policies name them; see `format.rs`.
//! - The Redis database numbers are saved with their tables too; see `format.rs`.

use super::format::{
    self, BackupHeader, BackupItem, DATABASE_NUMBERS, FUNCTION_TEXTS, RestoredTexts, completes,
    parse_number,
};
use crate::acknowledgement::Ack;
use crate::callback::policy::{describe_missing_function, registered_name};
use crate::clock::now;
use crate::debug_as;
use crate::error::WriteError;
use crate::node::{CreateError, Node};
use crate::persistence::container::{ContainerKind, ContainerReader, Damage};
use crate::persistence::snapshot::invalid_content;
use crate::scheduling::yield_cpu;
use crate::table::RawTable;
use crate::timeouts::{
    RESTORE_ACK_POLL_INTERVAL, RESTORE_ACK_TIMEOUT, RESTORE_CATCH_UP_POLL_INTERVAL,
    RESTORE_CATCH_UP_TIMEOUT, RESTORE_WRITE_TIMEOUT,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashSet};
use tombolo_core::{Dot, Incarnation, LeaseId, OwnerDown, Policy, TableConfig, VersionVector};
use tombolo_data::Value;
use tombolo_data::saved::{CollectionSaver, Comparison, KeyState, Piece};
use tombolo_io::{current, timer};
use tombolo_wire::BackupTable;
use xxhash_rust::xxh3::xxh3_128;

/// The number of writes at which a transaction is committed. A transaction locks the table on every
/// node, so it must stay short.
const MAX_TRANSACTION_WRITES: usize = 1_024;

/// The number of bytes of backup data at which a transaction is committed, even if it has few
/// writes.
const MAX_TRANSACTION_BYTES: usize = 256 << 10;

/// Options for [`Node::restore`]. By default, a restore writes all tables of the backup, and
/// deletes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreOptions {
    /// Restore only the table with this name. `None` restores all tables.
    pub only: Option<String>,
    /// The names of tables to skip. A table that `only` names is restored even if it is listed
    /// here.
    pub protected: Vec<String>,
    /// If true, nothing is written, and the result reports what a restore would do.
    pub dry_run: bool,
    /// If true, the restore is *exact*: it also deletes the keys that are not in the backup, or
    /// that have expired in it. With a backup of all tables, this empties the tables that are not
    /// in the backup. It needs about 30 bytes of memory for each key.
    pub exact: bool,
    /// True to restore the records of tables with [`OwnerDown::Hide`] too. They then belong to the
    /// restoring node, and stay until that node restarts.
    ///
    /// By default a restore creates such a table, but neither writes nor deletes its records. Such
    /// records describe live clients and processes, and a backup does not store which node or lease
    /// owned them. For example, Ada was online at the time of the backup, and has left since. If
    /// her record were restored, no lease would ever remove it.
    pub adopt_owned: bool,
}

impl Node {
    /// Starts to restore a [backup](crate::backup). Nothing is written until you call
    /// [`Restore::feed`].
    pub fn restore(&self, options: RestoreOptions) -> Restore {
        Restore {
            node: self.clone(),
            options,
            reader: ContainerReader::new(ContainerKind::Backup),
            header: None,
            is_feeding: false,
            targets: Vec::new(),
            texts: RestoredTexts::default(),
            reported_numbers: None,
            protected_keys: Vec::new(),
            up: self.engine().mesh().links().iter().map(|link| link.peer().name.clone()).collect(),
        }
    }
}

/// A restore in progress, from [`Node::restore`]. Pass it the bytes of the backup file with
/// [`Restore::feed`], and then call [`Restore::finish`].
pub struct Restore {
    node: Node,
    options: RestoreOptions,
    reader: ContainerReader,
    header: Option<BackupHeader>,
    /// The tables of the backup by their numbers. `None` for those that are not being restored.
    targets: Vec<Option<TableRestore>>,
    texts: RestoredTexts,
    /// The position of the table [`DATABASE_NUMBERS`] in the backup, if its records are not to be
    /// written. When a single table is restored, its database numbers are only listed in its
    /// report.
    reported_numbers: Option<usize>,
    /// Keys, each with its table's name, that the restore does not delete although the backup lacks
    /// them. Only a restore with [`RestoreOptions::exact`] deletes keys.
    protected_keys: Vec<(String, Vec<u8>)>,
    /// Names of the nodes that were linked when the restore began.
    up: BTreeSet<String>,
    /// True from the start of a call of `feed` until it succeeds. If it is still true when the next
    /// call begins, the previous call failed or was cancelled. Some bytes may then have been
    /// skipped, so the restore must not continue.
    is_feeding: bool,
}

debug_as!(Restore, restore, options: restore.options);

impl Restore {
    /// Restores the next chunk of the backup file. A chunk can have any size. The call occasionally
    /// waits until the other nodes have acknowledged the writes.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future ends the restore. Later calls fail with [`RestoreError::Interrupted`].
    pub async fn feed(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        if std::mem::replace(&mut self.is_feeding, true) {
            return Err(RestoreError::Interrupted);
        }
        self.reader.push(bytes);
        while let Some(block) = self.reader.next()? {
            self.restore_block(&block).await?;
            yield_cpu().await;
        }
        self.is_feeding = false;
        Ok(())
    }

    /// Returns the number of bytes that the restore buffers, because their block or key is not
    /// complete yet.
    pub fn buffered_bytes(&self) -> usize {
        self.reader.buffered_bytes()
            + self.targets.iter().flatten().map(TableRestore::partial_key_bytes).sum::<usize>()
    }

    /// Returns the report so far about a table, or `None` if the table is not being restored.
    pub fn report_of(&self, table: &str) -> Option<&RestoredTable> {
        self.targets.iter().flatten().map(|target| &target.report).find(|it| it.name == table)
    }

    /// Keeps a restore with [`RestoreOptions::exact`] from deleting `key` of `table`, even if the
    /// backup lacks the key. If the backup has the key, it is still restored.
    pub fn protect_key(&mut self, table: &str, key: &[u8]) {
        self.protected_keys.push((table.to_owned(), key.to_vec()));
    }

    /// Finishes the restore after the last chunk, and waits up to 30 s until every node that is up
    /// has the data. An exact restore deletes keys only in this step, once the file is known to be
    /// complete.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, an exact restore may have deleted only some of the keys. Repeat
    /// the restore.
    pub async fn finish(mut self) -> Result<Restored, RestoreError> {
        if self.is_feeding {
            return Err(RestoreError::Interrupted);
        }
        self.reader.end()?;
        let header = self.header.take().ok_or_else(|| invalid_content("it has no header"))?;
        self.open_texts().await?;
        let mut targets: Vec<TableRestore> = self.targets.drain(..).flatten().collect();
        if targets.iter().any(|target| target.partial_key_bytes() > 0) {
            return Err(invalid_content("the end of a key's data is missing").into());
        }
        if self.options.exact && header.has_all_tables {
            let only = self.options.only.as_deref();
            self.node.wait_until_table_known(only).await.map_err(RestoreError::TablesUnknown)?;
            for table in self.node.raw_tables() {
                let name = table.name().to_owned();
                let config = table.config();
                let mode = self.mode_of(&name, &config);
                let is_saved = targets.iter().any(|target| target.report.name == name);
                if self.wants(&name) && mode == RestoreMode::Exact && !is_saved {
                    let report = RestoredTable { name, ..RestoredTable::default() };
                    let dry_run = self.options.dry_run;
                    targets.push(TableRestore::new(
                        report,
                        config.policy,
                        Some(table),
                        dry_run,
                        mode,
                    ));
                }
            }
        }
        for target in &mut targets {
            target.caught_up().await?;
            target.protect_keys(&self.protected_keys);
            target.delete_others().await?;
            self.complete_policy(target).await;
            self.report_missing_function(target);
        }
        let down = if self.options.dry_run { Vec::new() } else { self.confirm(&targets).await? };
        Ok(Restored { tables: targets.into_iter().map(|target| target.report).collect(), down })
    }

    /// Returns true if the options select this table.
    fn wants(&self, table: &str) -> bool {
        let RestoreOptions { only, protected, .. } = &self.options;
        only.as_ref().map_or_else(|| protected.iter().all(|it| it != table), |only| only == table)
    }

    fn mode_of(&self, table: &str, config: &TableConfig) -> RestoreMode {
        if config.owner_down == OwnerDown::Hide && !self.options.adopt_owned {
            RestoreMode::SkipOwned
        } else if self.options.exact && table != FUNCTION_TEXTS {
            RestoreMode::Exact
        } else {
            RestoreMode::Write
        }
    }

    /// Processes one block of the backup file: opens the tables that it lists, and writes each key
    /// whose last part is in this block.
    async fn restore_block(&mut self, block: &[u8]) -> Result<(), RestoreError> {
        let mut rest = block;
        if self.header.is_none() {
            let (header, after) = postcard::take_from_bytes(rest).map_err(invalid_content)?;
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
                BackupItem::Table(table) if table.name == FUNCTION_TEXTS => {
                    self.texts.unopened = Some((self.targets.len(), table));
                    self.targets.push(None);
                }
                BackupItem::Table(table)
                    if table.name == DATABASE_NUMBERS && self.is_of_other_table() =>
                {
                    self.reported_numbers = Some(self.targets.len());
                    self.targets.push(None);
                }
                BackupItem::Table(table) if self.wants(&table.name) => {
                    let target = self.open(table).await?;
                    self.targets.push(Some(target));
                }
                BackupItem::Table(_) => self.targets.push(None),
                BackupItem::Piece(number, piece, _) if self.reported_numbers == Some(number) => {
                    self.report_number(&piece);
                }
                BackupItem::Piece(number, piece, encoded) => {
                    self.open_texts().await?;
                    self.take_piece(number, &piece, encoded).await?;
                }
            }
        }
        let mut open = 0;
        for target in self.targets.iter_mut().flatten() {
            target.flush().await?;
            open += target.partial_key_bytes();
            if open > self.node.engine().tables().memory().max_request_bytes() {
                return Err(target.too_large());
            }
        }
        Ok(())
    }

    /// Returns true if the backup's records of [`DATABASE_NUMBERS`] must only be reported, and not
    /// written. That is the case if the restore or the backup is of a single table other than
    /// [`DATABASE_NUMBERS`]. Call this when the configuration of [`DATABASE_NUMBERS`] is read from
    /// the backup.
    fn is_of_other_table(&self) -> bool {
        let has_one_table = self.header.as_ref().is_some_and(|header| !header.has_all_tables);
        has_one_table && !self.targets.is_empty()
            || self.options.only.as_ref().is_some_and(|only| only != DATABASE_NUMBERS)
    }

    /// Adds a saved database number to the report of its table, if that table is being restored.
    fn report_number(&mut self, piece: &Piece<'_>) {
        let Some((number, name)) = parse_number(piece) else { return };
        let mut reports = self.targets.iter_mut().flatten().map(|target| &mut target.report);
        if let Some(report) = reports.find(|report| report.name.as_bytes() == name) {
            report.numbers.push(number);
        }
    }

    /// Passes a *piece* (a saved key, or one part of a large collection) to the restore of the
    /// table at position `number` in the backup. Skips the piece if that table is not being
    /// restored, or if the piece is a Lua source that is not needed.
    async fn take_piece(
        &mut self,
        number: usize,
        piece: &Piece<'_>,
        encoded: &[u8],
    ) -> Result<(), RestoreError> {
        let wants_all_texts = self.wants(FUNCTION_TEXTS);
        let target = self
            .targets
            .get_mut(number)
            .ok_or_else(|| invalid_content("a key belongs to no table"))?;
        let Some(target) = target.as_mut().filter(|it| it.report.refused.is_none()) else {
            return Ok(());
        };
        if target.report.name == FUNCTION_TEXTS {
            let is_needed = self.texts.note_text(piece.key);
            if !is_needed && !wants_all_texts {
                return Ok(());
            }
        }
        target.take(piece, encoded).await
    }

    /// Opens the backup's table of Lua sources, [`FUNCTION_TEXTS`], if the options select it or the
    /// policy of a restored table needs it. Call this after the configurations of all tables have
    /// been read. Further calls do nothing.
    async fn open_texts(&mut self) -> Result<(), RestoreError> {
        let Some((number, table)) = self.texts.unopened.take() else { return Ok(()) };
        if self.wants(FUNCTION_TEXTS) || self.texts.needs_any() {
            self.targets[number] = Some(self.open(table).await?);
        }
        Ok(())
    }

    /// Opens a table of the backup, or creates it.
    async fn open(&mut self, table: BackupTable) -> Result<TableRestore, RestoreError> {
        let BackupTable { name, config: saved, had_fragments } = table;
        // This node may not know all tables yet. A real restore finds that out when it creates the
        // table, but a dry run creates nothing.
        if self.options.dry_run {
            self.node
                .wait_until_table_known(Some(&name))
                .await
                .map_err(RestoreError::TablesUnknown)?;
        }
        let mode = self.mode_of(&name, &saved);
        let mut policy = saved.policy.clone();
        let mut table = self.node.raw_table(&name);
        let mut report = RestoredTable { name, created: table.is_none(), ..Default::default() };
        match table.as_ref().map(|table| table.config()) {
            Some(known) if takes_keys_of(&known, &saved, had_fragments) => {
                report.kept_settings = describe_kept_settings(&known, &saved);
                policy = known.policy;
                report.kept_policy = (policy != saved.policy)
                    .then(|| format!("it is {policy} here, and {} in the backup", saved.policy));
            }
            Some(known) => {
                report.refused = Some(format!("it is {known} here, and {saved} in the backup"));
                return Ok(TableRestore::new(report, policy, None, self.options.dry_run, mode));
            }
            None if self.options.dry_run => {}
            None => {
                let created = self.node.raw_table_with(&report.name, saved.clone()).await;
                let failed = |error| RestoreError::Create { table: report.name.clone(), error };
                table = Some(created.map_err(failed)?);
            }
        }
        // Restore the Lua source for the saved policy even if the table keeps another policy, so
        // that an operator can switch back to the saved one.
        self.texts.note_policy(&saved.policy);
        self.texts.note_policy(&policy);
        let mut target = TableRestore::new(report, policy, table, self.options.dry_run, mode);
        target.completed_policy = Some(saved.policy).filter(|it| completes(it, &target.policy));
        target.caught_up().await?;
        Ok(target)
    }

    /// If a table's policy is `lua(NAME)` without a digest, changes it to the backup's
    /// `lua(NAME@DIGEST)`, provided that the source of that Lua library is available now.
    async fn complete_policy(&self, target: &mut TableRestore) {
        let completed = target.completed_policy.take();
        let Some(saved) = completed.filter(|it| self.texts.has_text(&self.node, it)) else {
            return;
        };
        // Check again: a server may have added a digest to the policy meanwhile, because a client
        // has loaded the library.
        let complete = |mut config: TableConfig| {
            if completes(&saved, &config.policy) {
                config.policy = saved.clone();
            }
            config
        };
        let name = &target.report.name;
        if !self.options.dry_run
            && let Err(error) = self.node.admin().alter_with(name, complete).await
        {
            // The report then says that the table lacks its function.
            return tracing::warn!(
                table = name,
                "the table is restored, but its policy could not be set to {saved}: {error}"
            );
        }
        target.policy = saved;
        target.report.kept_policy = None;
    }

    /// Notes in the report of a restored table that the cluster lacks its conflict function.
    fn report_missing_function(&self, target: &mut TableRestore) {
        let TableRestore { report, policy, table, .. } = target;
        if report.refused.is_some() {
            return;
        }
        let engine = self.node.engine();
        report.lacks_lua_text =
            matches!(policy, Policy::Lua(_)) && !self.texts.has_text(&self.node, policy);
        // For a table that was just created, the peers have not yet announced whether they have its
        // function. But each peer's handshake has listed the resolvers that were registered with
        // its `NodeBuilder`.
        let lacks_rust_function = registered_name(policy).is_some_and(|name| {
            !table.as_ref().is_some_and(|table| engine.has_function_of(table))
                && !engine.membership().has_function(name)
        });
        if report.lacks_lua_text || lacks_rust_function {
            report.missing_function = Some(describe_missing_function(&report.name, policy));
        }
    }

    /// Waits until the nodes that are up have every write that this node has of the restored
    /// tables, including the writes of an earlier restore. Returns the names of the nodes that are
    /// down and lack some of these writes.
    async fn confirm(&self, targets: &[TableRestore]) -> Result<Vec<String>, RestoreError> {
        let tables = targets.iter().filter_map(|target| target.table.as_ref());
        // The writes to a strict table are on the disks of a majority already.
        let tables = tables.filter(|table| !table.backend().has_durable_writes());
        let wanted: Vec<_> =
            tables.map(|table| (table, table.peek_core(|table| table.seen()))).collect();
        let begun = current().monotonic();
        loop {
            let mut lacking = self.node.engine().machine().other_nodes();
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
            if current().monotonic() - begun >= RESTORE_ACK_TIMEOUT {
                return Err(self.unconfirmed(targets, nodes));
            }
            timer::sleep(RESTORE_ACK_POLL_INTERVAL).await;
        }
    }

    /// Returns the error for `nodes` that are up, but have not confirmed the restore in time.
    fn unconfirmed(&self, targets: &[TableRestore], nodes: Vec<String>) -> RestoreError {
        for table in self.node.status().tables {
            let is_target = |target: &TableRestore| target.report.name == table.name;
            let blocked = table.pending_merges.iter().find(|merge| nodes.contains(&merge.peer));
            if let Some(merge) = blocked.filter(|_| targets.iter().any(is_target)) {
                return RestoreError::MergeBlocked { table: table.name, node: merge.peer.clone() };
            }
        }
        RestoreError::Late { nodes }
    }
}

/// Names the settings, apart from the policy, that an existing table with the configuration `known`
/// keeps although the backup has others. `None` if there are none.
fn describe_kept_settings(known: &TableConfig, saved: &TableConfig) -> Option<String> {
    let settings = |config: &TableConfig| {
        let max_memory = config.max_memory.map_or_else(|| "none".into(), |it| it.to_string());
        [
            ("merge", config.merge.to_string()),
            ("max_memory", max_memory),
            ("evict", config.evict.to_string()),
        ]
    };
    let differences: Vec<_> = settings(known)
        .into_iter()
        .zip(settings(saved))
        .filter(|(here, saved)| here != saved)
        .map(|((name, here), (_, saved))| {
            format!("{name} is {here} here, and {saved} in the backup")
        })
        .collect();
    (!differences.is_empty()).then(|| differences.join("; "))
}

/// Returns true if keys from a table with the configuration `saved` mean the same in a table with
/// the configuration `known`.
///
/// A backup has no siblings, so the policy hardly matters. For example, a table whose Lua library
/// was edited after the backup has another digest, and must still be restored. A policy matters in
/// only two ways. Its option `per=` (a bag's secondary key) changes the keys under which the
/// records are stored. And Redis collections can exist only under the policy `newest`.
fn takes_keys_of(known: &TableConfig, saved: &TableConfig, had_fragments: bool) -> bool {
    let mut expected = saved.clone();
    expected.evict = known.evict;
    expected.max_memory = known.max_memory;
    expected.merge = known.merge;
    expected.policy = known.policy.clone();
    // Releases up to 0.3.0 could split a table into fragments. Such a table had only strings.
    let may_have_collections = saved.takes_collections() && !had_fragments;
    *known == expected
        && known.policy.per() == saved.policy.per()
        && (known.takes_collections() || !may_have_collections)
}

/// Returns true unless `peer` is known to have every write of a table that `seen` covers.
fn lacks(table: &RawTable, peer: Incarnation, seen: &VersionVector) -> bool {
    table.peek_core(|table| {
        seen.iter().any(|(origin, seq)| !table.peer_has(peer, Dot { origin, seq }))
    })
}

/// What a restore does to the records of one table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RestoreMode {
    /// The restore writes nothing, and only counts the saved records. This is for tables whose
    /// records belong to client leases or processes, which a backup cannot bring back.
    SkipOwned,
    /// It writes the saved keys, and leaves other keys alone.
    Write,
    /// It writes the saved keys, and deletes all other keys.
    Exact,
}

/// The restore of one table.
///
/// Suppose that the backup has `a = 1` and `b = 2`, and the table has `a = 1` and `c = 3`.
/// [`TableRestore`] skips `a`, because it is equal, and writes `b`. An *exact* restore, which
/// deletes the keys that the backup lacks, also remembers the hashes of `a` and `b`, and deletes
/// `c` at the end. So repeating a restore is safe and cheap.
///
/// The pieces of the keys are written by ordinary transactions of limited size, so a large
/// collection spans several transactions.
pub(super) struct TableRestore {
    pub(super) report: RestoredTable,
    /// The policy that the table has after the restore.
    pub(super) policy: Policy,
    /// The backup's policy `lua(NAME@DIGEST)`, if the table's own policy is `lua(NAME)` without a
    /// digest. The table gets this policy at the end of the restore, if the Lua source is
    /// available.
    completed_policy: Option<Policy>,
    /// `None` in a dry run, if a restore would create the table.
    pub(super) table: Option<RawTable>,
    dry_run: bool,
    mode: RestoreMode,
    /// Hashes of the keys that the backup has, if the others are to be deleted.
    saved: Option<HashSet<u128>>,
    /// The key whose parts (*pieces*) are still being read from the backup. The key is written only
    /// once all its parts are here, so that a file which ends early leaves no key half replaced.
    open: Option<PartialKey>,
    /// The encoded keys that the next transaction will write.
    unwritten: EncodedPieces,
    ack: Ack,
}

/// A large collection of which only some parts (*pieces*) have been read from the backup so far.
struct PartialKey {
    comparison: Comparison,
    pieces: Vec<EncodedPieces>,
    bytes: usize,
}

/// Saved keys, or parts of large keys, in the encoding of the backup, with the number of writes
/// that restoring them takes.
#[derive(Default)]
struct EncodedPieces {
    bytes: Vec<u8>,
    writes: usize,
}

impl TableRestore {
    pub(super) fn new(
        report: RestoredTable,
        policy: Policy,
        table: Option<RawTable>,
        dry_run: bool,
        mode: RestoreMode,
    ) -> TableRestore {
        TableRestore {
            report,
            policy,
            completed_policy: None,
            table,
            dry_run,
            mode,
            saved: (mode == RestoreMode::Exact).then(HashSet::new),
            open: None,
            unwritten: EncodedPieces::default(),
            ack: Ack::All,
        }
    }

    /// Returns the bytes that are buffered for a key whose last part has not been read from the
    /// backup yet.
    fn partial_key_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.bytes)
    }

    /// Takes the table's next *piece*: a saved key, or one part of a large collection. After the
    /// last piece of a key, the key is written, unless the table already has the same value.
    pub(super) async fn take(
        &mut self,
        piece: &Piece<'_>,
        encoded: &[u8],
    ) -> Result<(), RestoreError> {
        // Skip the internal records of client leases. An earlier release could save one while the
        // table was being altered.
        if piece.key.starts_with(&LeaseId::RECORDS) {
            return Ok(());
        }
        if self.mode == RestoreMode::SkipOwned {
            self.report.owned += u64::from(piece.is_first);
            return Ok(());
        }
        let is_reserved = |table: &RawTable| table.read_transaction(|at| at.is_reserved(piece.key));
        if piece.is_first && self.table.as_ref().is_some_and(is_reserved) {
            return Err(RestoreError::ReservedKey { table: self.report.name.clone() });
        }
        let mut open = match self.open.take() {
            None if piece.is_first => {
                PartialKey { comparison: self.compare(piece), pieces: Vec::new(), bytes: 0 }
            }
            Some(open) if !piece.is_first => open,
            _ => return Err(invalid_content("the parts of a key are out of order").into()),
        };
        if !open.comparison.add(piece) {
            return Err(invalid_content("the parts of two keys are mixed up").into());
        }
        open.bytes += encoded.len();
        if !self.dry_run {
            open.pieces.push(EncodedPieces { bytes: encoded.to_vec(), writes: piece.writes() });
        }
        if !piece.is_last {
            self.open = Some(open);
            return Ok(());
        }
        let found = open.comparison.state();
        *match found {
            KeyState::Same => &mut self.report.same,
            KeyState::Missing => &mut self.report.added,
            KeyState::Different => &mut self.report.changed,
            KeyState::Expired => &mut self.report.expired,
        } += 1;
        if let Some(saved) = self.saved.as_mut().filter(|_| found != KeyState::Expired) {
            saved.insert(xxh3_128(piece.key));
        }
        if matches!(found, KeyState::Missing | KeyState::Different) {
            for pieces in open.pieces {
                self.write(pieces).await?;
            }
        }
        Ok(())
    }

    /// Waits until this node's replica of the table is up to date. The restore skips keys that
    /// already have their saved value. On an outdated replica, a key could still have that value
    /// although the cluster has replaced it, and would wrongly be skipped.
    pub(super) async fn caught_up(&self) -> Result<(), RestoreError> {
        let Some(table) = &self.table else { return Ok(()) };
        let begun = current().monotonic();
        while !table.is_dropped() && (!table.is_writable() || table.is_catching_up()) {
            if current().monotonic() - begun >= RESTORE_CATCH_UP_TIMEOUT {
                return Err(self.failure(WriteError::NotReady));
            }
            timer::sleep(RESTORE_CATCH_UP_POLL_INTERVAL).await;
        }
        table.barrier(RESTORE_WRITE_TIMEOUT).await.map_err(|error| self.failure(error))
    }

    fn compare(&self, piece: &Piece<'_>) -> Comparison {
        let Some(table) = &self.table else {
            return Comparison::begin(piece, Value::Missing, now());
        };
        table.read_transaction(|at| {
            let now = tombolo_data::time::millis_at(at.now());
            at.value(piece.key, |current| Comparison::begin(piece, current, now))
        })
    }

    /// Keeps [`TableRestore::delete_others`] from deleting those of `keys` that belong to this
    /// table.
    fn protect_keys(&mut self, keys: &[(String, Vec<u8>)]) {
        let Some(saved) = &mut self.saved else { return };
        let own = keys.iter().filter(|(table, _)| *table == self.report.name);
        saved.extend(own.map(|(_, key)| xxh3_128(key)));
    }

    /// In a restore with the option `exact`, deletes the table's keys that the backup lacks.
    /// Otherwise does nothing.
    async fn delete_others(&mut self) -> Result<(), RestoreError> {
        let (Some(table), Some(mut known)) = (self.table.clone(), self.saved.take()) else {
            return Ok(());
        };
        let mut cursor = 0;
        loop {
            let (keys, next) = some_keys(&table, cursor);
            // A scan may show a key twice, and it must count once.
            for key in keys.into_iter().filter(|key| known.insert(xxh3_128(key))) {
                self.report.deleted += 1;
                let mut delete = EncodedPieces { bytes: Vec::new(), writes: 1 };
                CollectionSaver::begin(&key, Value::Missing, &mut delete.bytes);
                self.write(delete).await?;
            }
            cursor = next;
            if cursor == 0 {
                return self.flush().await;
            }
            yield_cpu().await;
        }
    }

    /// Adds encoded keys to the next transaction, and runs that transaction once it is full.
    async fn write(&mut self, pieces: EncodedPieces) -> Result<(), RestoreError> {
        if self.dry_run {
            return Ok(());
        }
        self.unwritten.bytes.extend(pieces.bytes);
        self.unwritten.writes += pieces.writes;
        if self.unwritten.writes >= MAX_TRANSACTION_WRITES
            || self.unwritten.bytes.len() >= MAX_TRANSACTION_BYTES
        {
            self.flush().await?;
        }
        Ok(())
    }

    /// Writes the buffered keys in one transaction.
    pub(super) async fn flush(&mut self) -> Result<(), RestoreError> {
        let EncodedPieces { bytes, .. } = std::mem::take(&mut self.unwritten);
        let Some(table) = self.table.as_ref().filter(|_| !bytes.is_empty()) else { return Ok(()) };
        match table.restore_pieces(&bytes, self.ack, RESTORE_WRITE_TIMEOUT).await {
            Ok(()) => {}
            // The restore waits for acknowledgements only to keep the send queues short. If a peer
            // is too slow, stop waiting. That peer gets the remaining writes by a sync, and the end
            // of the restore waits for that.
            Err(WriteError::Timeout(_)) => self.ack = Ack::Local,
            Err(error) => return Err(self.failure(error)),
        }
        Ok(())
    }

    /// The error for a key that is larger than the node's memory.
    fn too_large(&self) -> RestoreError {
        self.failure(WriteError::MemoryFull)
    }

    fn failure(&self, error: WriteError) -> RestoreError {
        RestoreError::Write { table: self.report.name.clone(), error: Box::new(error) }
    }
}

/// Continues a scan of a table's keys. Returns some of them, and the next cursor.
fn some_keys(table: &RawTable, cursor: u64) -> (Vec<Box<[u8]>>, u64) {
    let mut keys = Vec::new();
    let next = match table.takes_collections() {
        true => table.read_transaction(|at| {
            keys.clear();
            at.scan(cursor, MAX_TRANSACTION_WRITES, |key| keys.push(key.into()))
        }),
        false => table.scan(cursor, MAX_TRANSACTION_WRITES, |key, _| keys.push(key.into())),
    };
    (keys, next)
}

/// Result of a restore, or of its dry run.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The result for each table in the backup, followed by the tables that are not in the backup,
    /// and that the option `exact` has therefore emptied.
    pub tables: Vec<RestoredTable>,
    /// The names of the nodes that were down. They get the data when they return. All other nodes
    /// already have it.
    pub down: Vec<String>,
}

/// The result of a restore or dry run for one table. In the counts, a collection is one key, and
/// each value of a bag is one key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredTable {
    /// Name of the table.
    pub name: String,
    /// True if the table did not exist and was created.
    pub created: bool,
    /// The number of keys that did not exist, and were added.
    pub added: u64,
    /// The number of keys that were overwritten, because their type, value or expiry differed from
    /// the backup.
    pub changed: u64,
    /// The number of keys that already had the same type, value and expiry as in the backup.
    pub same: u64,
    /// The number of keys that were skipped, because they have expired since the backup was made.
    pub expired: u64,
    /// The number of keys that were deleted because they are not in the backup. Only a restore with
    /// the option `exact` deletes keys.
    pub deleted: u64,
    /// The number of records that were skipped, because they belonged to a lease or a node: see
    /// [`RestoreOptions::adopt_owned`].
    #[serde(default)]
    pub owned: u64,
    /// The database numbers (as in `SELECT 4`) that the table had in the backup. Set only if a
    /// single table is restored. The server assigns them when it restores a backup, but
    /// [`Node::restore`] does not.
    #[serde(default)]
    pub numbers: Vec<u8>,
    /// Set if the table was skipped, because it exists with an incompatible configuration. Contains
    /// the reason.
    pub refused: Option<String>,
    /// Set if the table's conflict policy differs from the one in the backup. The message names
    /// both. The table keeps its own policy.
    pub kept_policy: Option<String>,
    /// Set if the table's `merge` setting, memory limit or eviction policy differs from the backup.
    /// The message names both values of each. The table keeps its own settings.
    #[serde(default)]
    pub kept_settings: Option<String>,
    /// Set if the cluster still lacks the table's conflict function. The message says how to add
    /// it.
    pub missing_function: Option<String>,
    /// True if the missing function is a Lua function, which you have to load. A Rust function
    /// comes with its application, which may start after the restore.
    #[serde(default)]
    pub lacks_lua_text: bool,
}

/// An error that ended a restore. Some keys may already have been restored, unless it was a dry
/// run. It is safe to repeat the restore.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup file cannot be read. Each key is either completely restored or unchanged, and no
    /// key was deleted.
    #[error("the backup cannot be used: {0}; use an intact backup that this release can read")]
    Damage(#[from] Damage),
    /// The node has just started, and may not know all tables of its cluster yet. The message says
    /// why. No key was deleted.
    #[error("nothing was restored, because this node may not know all tables yet: {0}")]
    TablesUnknown(String),
    /// A table cannot be created.
    #[error("table {table:?} cannot be created: {error}")]
    Create {
        /// Name of the table.
        table: String,
        /// Reason why the table could not be created.
        error: CreateError,
    },
    /// A write to a table failed. One large collection may contain only some of its elements from
    /// the backup.
    #[error("table {table:?} is restored only in part: {error}; then run the restore again")]
    Write {
        /// Name of the table.
        table: String,
        /// Reason why the write failed.
        error: Box<WriteError>,
    },
    /// The backup has a key that starts with the bytes `FF 54 FF`, and the target table reserves
    /// such keys for collections. Change the table's policy to `last_writer_wins`, which reserves
    /// no keys, and repeat the restore.
    ///
    /// A backup can have such keys if its table had a policy other than `newest`. It can also have
    /// them if it comes from release 0.3.0 or earlier, and its table was divided into fragments, a
    /// feature that no longer exists.
    #[error(
        "table {table:?} is restored only in part: a key begins with the bytes FF 54 FF, which the \
         policy newest reserves for collections. Run `tombolo alter {table} --policy \
         last_writer_wins`, and then run the restore again"
    )]
    ReservedKey {
        /// Name of the table.
        table: String,
    },
    /// An earlier call of [`feed`](crate::backup::Restore::feed) failed or was cancelled. No key
    /// was deleted. One large collection may contain only some of its elements from the backup.
    #[error("the restore was interrupted, and is done only in part; run it again")]
    Interrupted,
    /// All keys were restored on this node, but a connected node cannot receive them. The table's
    /// merge with that node is blocked: after a network partition, the two keep separate data until
    /// an operator decides.
    #[error(
        "everything was restored on this node, but {node} does not get table {table:?} while \
         their merge is blocked; `tombolo preview` shows why. Unblock the merge, and run the \
         restore again"
    )]
    MergeBlocked {
        /// Name of the table.
        table: String,
        /// Name of the linked node.
        node: String,
    },
    /// Everything is restored on this node, but nodes that were up have not confirmed it in time.
    #[error(
        "everything was written, but {} did not confirm it in time; keep this node running, and \
         run the restore again to wait for that",
        nodes.join(", ")
    )]
    Late {
        /// Names of these nodes.
        nodes: Vec<String>,
    },
}
