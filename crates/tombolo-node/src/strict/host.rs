//! Starts the strict tables, receives the calls of the Raft group and of the links, and applies the
//! log.
//!
//! `tombolo-raft` knows nothing about tables or sockets. It calls a [`Host`] to send a message, to
//! apply an entry, or to make a snapshot. The links know nothing about Raft, and pass its messages
//! to a [`StrictEndpoint`]. [`GroupHost`] implements both traits, and hands the calls on to
//! [`Strict`].
//!
//! # Applying entries
//!
//! The Raft group calls [`Strict::apply`] for each entry, on the leader and the followers alike. An
//! entry does one of three things:
//! - It begins a *leader epoch*, a span of the log in which one process executes all requests.
//! - It writes one *batch*, the results of several requests, to a table.
//! - It changes the *catalog*, the list of strict tables.
//!
//! The last two kinds are ignored if their epoch has ended. If an entry has the reply to a request
//! of this node, applying it wakes the caller.
//!
//! To *publish* the catalog is to show its tables to users. While a node replays old entries, it
//! does not publish each change, and relies on *hints* about the tables that it may lack. See
//! `catalog.rs`.
//!
//! # Snapshots
//!
//! A Raft snapshot is a sequence of blocks, each preceded by its length. The first block has the
//! leader epoch and the catalog, with the configurations of all tables. Then the tables follow in
//! the same order. Each has one block with its log position, and the blocks of a sync response with
//! its records.

use super::catalog::{Catalog, CatalogChange, CatalogData, LoggedTable, frame, malformed, parse};
use super::state::{
    LeaderEpoch, LogCommand, RequestRefusal, Strict, StrictMessage, clocks, encode, executed_reply,
};
use crate::clock::now;
use crate::engine::Engine;
use crate::error::{StartError, StopReason};
use crate::links::StrictEndpoint;
use crate::registry::RegistryHost;
use crate::sequencer::Job;
use crate::table::RawTable;
use crate::table::backend::TableBackend;
use crate::transport::link::Link;
use crate::transport::writer::FlowId;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tombolo_core::{
    ChunkKey, Dot, ExecutedReply, Incarnation, Message, Node, Reply, RequestId, SyncBody, TableId,
};
use tombolo_data::{LogEntry, LogPosition};
use tombolo_raft::{ClusterView, Directory, Group, Host, SnapshotWriter, Stage};
use tombolo_store::{ConcurrentStore, SnapshotStream};

/// The minimum number of sequence numbers that each table skips when an operator recovers the Raft
/// group after the loss of its majority. The lost nodes may have committed writes that this node
/// lacks, and their numbers must not be used again. There cannot be this many such writes.
const MIN_SKIPPED_SEQS: u64 = 1 << 32;

/// The subdirectory of the data directory that has the files of the Raft group.
const FOLDER: &str = "strict";

/// Checks that this release may open the group's files in the data directory `dir`.
pub(crate) fn check(dir: &Path) -> Result<(), StartError> {
    let unreadable = |(file, reason)| Err(StartError::Unreadable { file, reason });
    Group::unreadable_file(&dir.join(FOLDER)).map_or(Ok(()), unreadable)
}

/// Starts the strict tables of a node, with the tasks of its Raft group.
///
/// `dir` is the data directory, together with a value that keeps the directory locked. `names` are
/// the strict tables that have a snapshot file there.
pub(crate) fn start(
    engine: &Arc<Engine>,
    dir: Option<(PathBuf, impl Send + Sync + 'static)>,
    names: BTreeSet<String>,
) -> Arc<Strict> {
    let has_zone = engine.admission().local().profile.zone.is_some();
    let strict = Arc::new_cyclic(|strict| {
        let host = Arc::new(GroupHost(Weak::clone(strict)));
        Strict::new(engine, Group::new(engine.me().name.clone(), has_zone, host))
    });
    if !names.is_empty() {
        strict.visible().set_hints_from_files(names);
        strict.reserve_strict_names(&mut engine.machine().lock());
        strict.group().need();
    }
    engine.links().set_strict(Box::new(GroupHost(Arc::downgrade(&strict))));
    let running = Arc::clone(&strict);
    engine.runtime().spawn(async move {
        let _ends = running.end_guard();
        let stop = Box::pin(running.engine().lifecycle().ended());
        let dir = dir.map(|(dir, lock)| Directory::new(dir.join(FOLDER), Box::new(lock)));
        Arc::clone(running.group()).run(dir, stop).await;
    });
    let watched = Arc::clone(&strict);
    engine.spawn(async move {
        // The Raft group ends while its node still runs only if the group has panicked.
        watched.ended().await;
        watched.engine().stop(StopReason::Panicked);
    });
    let group = Arc::clone(strict.group());
    let had_strict = engine.tables().had_strict();
    engine.spawn(async move {
        had_strict.await;
        group.need();
    });
    engine.spawn_vital(Arc::clone(&strict).maintain_epoch());
    engine.spawn_vital(Arc::clone(&strict).run_periodic_tasks());
    strict
}

impl Strict {
    /// Handles a message from a peer. Returns false if the message is malformed.
    fn receive(self: &Arc<Self>, link: &Link, message: &[u8]) -> bool {
        let Ok((head, rest)) = postcard::take_from_bytes(message) else {
            return message.is_empty()
                && self.group().receive(&link.peer().name, link.number(), &[]);
        };
        match head {
            StrictMessage::Group => {
                return self.group().receive(&link.peer().name, link.number(), rest);
            }
            StrictMessage::Request { epoch, table, number } => {
                let id = RequestId { origin: link.incarnation(), number };
                self.accept_request(
                    TableId(table),
                    Job { id, term: epoch, call: rest.into(), ticket: () },
                );
            }
            StrictMessage::Reply { number, index, refusal } => {
                let Some(reply) = RequestRefusal::reply(refusal, rest) else { return false };
                self.reply_to_caller(number, reply, index);
            }
            StrictMessage::Change { epoch, number } => {
                return self.propose_change(
                    RequestId { origin: link.incarnation(), number },
                    epoch,
                    rest,
                );
            }
            StrictMessage::Await { number, version } => {
                self.reply_when_visible(version, RequestId { origin: link.incarnation(), number });
            }
            StrictMessage::Hints { names, numbers } => self.receive_hints(names, numbers),
            StrictMessage::Time(report) => self.receive_time_report(&link.peer().name, report),
            StrictMessage::Removed => self.note_removed(),
        }
        true
    }

    /// Sends a peer the names and database numbers of the strict tables, so that the peer gives
    /// them to no other table. Does nothing if this node knows of no Raft group.
    ///
    /// Even empty lists are useful. They tell the peer that a group exists, and the peer then
    /// assigns no database number until it has caught up with the log.
    fn send_hints(&self, link: &Link) {
        let is_bound = self.group().is_bound();
        let names = self.visible_names();
        let visible = self.visible().borrow();
        let knows_of_group = is_bound || visible.hinted_names().is_some();
        if visible.catalog().is_none() && !knows_of_group {
            return;
        }
        let names = names.union(visible.names_from_peers()).cloned().collect();
        let logged = visible.catalog().into_iter().flat_map(|catalog| catalog.data.numbers.keys());
        let numbers = logged.chain(visible.hinted_numbers()).copied().collect();
        drop(visible);
        link.send_strict(false, &[&encode(&StrictMessage::Hints { names, numbers })]);
    }
}

/// Applying committed log entries and Raft snapshots.
impl Strict {
    /// Applies a committed entry. Fails only if the entry is malformed, or if this node's state
    /// differs from the leader's.
    pub(super) fn apply(&self, command: &[u8]) -> io::Result<()> {
        let (command, rest) = postcard::take_from_bytes(command).or(Err(malformed()))?;
        let is_present = |epoch: u64| epoch == self.epochs().applied().id;
        match command {
            LogCommand::Begin(epoch) => {
                if self.applied_catalog().is_none() {
                    self.replace_catalog(CatalogData::default(), &[])?;
                    self.publish_if_current();
                }
                self.begin_epoch(epoch, &Reply::Retry);
                Ok(())
            }
            LogCommand::Batch { epoch, table } if is_present(epoch) => {
                self.table(TableId(table)).map_or(Ok(()), |table| self.apply_batch(&table, rest))
            }
            LogCommand::Change { epoch, request } if is_present(epoch) => {
                self.apply_change(postcard::from_bytes(rest).or(Err(malformed()))?, request)
            }
            LogCommand::Batch { .. } | LogCommand::Change { .. } => Ok(()),
        }
    }

    /// Makes `epoch` the current leader epoch of this node. All requests that still wait were sent
    /// in the previous epoch, and their callers get `reply`.
    fn begin_epoch(&self, epoch: LeaderEpoch, reply: &Reply) {
        self.epochs().begin(epoch, || self.requests().callers().reply_to_all(reply, 0));
    }

    /// Applies the writes of a batch, and then passes the logged replies to this node's callers.
    fn apply_batch(&self, table: &RawTable, entry: &[u8]) -> io::Result<()> {
        assert!(table.is_strict(), "the log writes to no table that merges");
        let me = self.me();
        let mut own = Vec::new();
        let collect_reply = |id: RequestId, payload: &[u8], seq| {
            if id.origin == me {
                let dot = Some(Dot { origin: Incarnation::LOG, seq });
                own.push((
                    id.number,
                    ExecutedReply {
                        dot,
                        payload: Some(payload.into()),
                        ..ExecutedReply::default()
                    },
                ));
            }
        };
        let applied = LogEntry::parse(entry)
            .and_then(|parsed| table.apply(parsed, entry.len(), collect_reply));
        self.timeline().note_entry(table.now().0 as i64);
        own.into_iter()
            .for_each(|(number, done)| self.reply_to_caller(number, Reply::Executed(done), 0));
        // Ignore an error in a table that was dropped. Its records are gone, so the error does not
        // mean that this node's state differs from the leader's.
        applied.or_else(|error| table.is_dropped().then_some(()).ok_or(io::Error::other(error)))
    }

    fn apply_change(&self, change: CatalogChange, (origin, number): (u64, u64)) -> io::Result<()> {
        let mut node = self.engine().machine().lock();
        let mut catalog = Arc::unwrap_or_clone(self.applied_catalog().ok_or_else(malformed)?);
        let altered = match &change {
            CatalogChange::Alter(table) => Some(LoggedTable::parse(table)?.as_new().id),
            _ => None,
        };
        let result = catalog.change(change, |named| node.tables().open_strict(named.as_new()))?;
        self.set_applied_catalog(Some(catalog));
        if self.is_current() {
            self.publish(&mut node);
            let altered = altered.filter(|_| result.is_ok()).and_then(|id| self.table(id));
            altered.inspect(|table| self.engine().notify_altered(&node, table));
        }
        drop(node);
        if origin == self.me().0 {
            self.reply_to_caller(number, executed_reply(&encode(&result)), 0);
        }
        Ok(())
    }

    /// Replaces the list of strict tables, for example from a Raft snapshot. Each of `tables` is an
    /// encoded [`LoggedTable`]. A table that this node already has keeps its records. Returns the
    /// tables in the order of `tables`.
    fn replace_catalog(&self, data: CatalogData, tables: &[&[u8]]) -> io::Result<Vec<RawTable>> {
        let node = self.engine().machine().lock();
        let mut catalog = Catalog { data, ..Catalog::default() };
        let mut opened = Vec::new();
        for frame in tables {
            let table = node.tables().open_strict(LoggedTable::parse(frame)?.as_new());
            catalog.insert(table.clone());
            opened.push(table);
        }
        self.set_applied_catalog(Some(catalog));
        Ok(opened)
    }

    fn publish_if_current(&self) {
        let mut node = self.engine().machine().lock();
        if self.is_current() {
            self.publish(&mut node);
        }
    }

    /// Makes the strict tables that exist as of the last applied entry available to users, and
    /// drops all other strict tables.
    fn publish(&self, node: &mut Node<RegistryHost>) {
        let Some(catalog) = self.applied_catalog() else { return };
        self.engine().publish_strict_tables(node, &catalog.tables.values().collect::<Vec<_>>());
        self.visible().publish(catalog);
    }

    /// Records how far this node has caught up with the Raft log. Shows the strict tables to users
    /// once when the node's own files are loaded, and again when the node has caught up with a
    /// leader.
    pub(super) fn set_stage(&self, stage: Stage) {
        let mut node = self.engine().machine().lock();
        let is_first = self.visible().borrow().catalog().is_none();
        let is_published = stage == Stage::Current || stage == Stage::Loaded && is_first;
        if is_published {
            self.publish(&mut node);
        }
        if stage == Stage::Current {
            // Set the clock of the strict tables only now, because the cluster time of a new
            // process can jump when it first compares its clock with its peers.
            self.timeline().resume(clocks(), self.offset());
        }
        let hinted = self.visible().set_stage(stage);
        // Send the names of the strict tables to the peers that linked before this node knew them.
        if is_published && is_first {
            self.send_hints_to_all();
        }
        let catalog = self.applied_catalog().unwrap_or_default();
        // If a snapshot file or a peer has named a table that the log lacks, that table was dropped
        // while this node was down. Have its snapshot file removed.
        if hinted.is_some_and(|names| names.iter().any(|name| catalog.named(name).is_none())) {
            self.engine().tables().note_dropped();
        }
        self.reserve_strict_names(&mut node);
    }

    /// Handles a peer's *hints*: the names and database numbers of the strict tables that the peer
    /// knows. Until this node has caught up with the log, it gives them to no other table.
    fn receive_hints(&self, names: Vec<String>, numbers: Vec<u8>) {
        let mut node = self.engine().machine().lock();
        if !self.is_current() {
            if self.visible().add_peer_hints(names, numbers) {
                // Pass the hints on, because a peer may have no link with their sender.
                self.send_hints_to_all();
            }
            self.reserve_strict_names(&mut node);
        }
    }

    fn send_hints_to_all(&self) {
        self.engine().mesh().links().iter().for_each(|link| self.send_hints(link));
    }

    /// Keeps tables that are not strict from using the name of a strict table. That includes names
    /// that this node knows only from its peers or its snapshot files so far.
    pub(super) fn reserve_strict_names(&self, node: &mut Node<RegistryHost>) {
        let mut names = self.visible_names();
        names.extend(self.visible().borrow().hinted_names().into_iter().flatten().cloned());
        self.engine().reserve_strict_names(node, names);
    }

    fn visible_names(&self) -> BTreeSet<String> {
        let visible = self.visible().borrow();
        let tables = visible.catalog().into_iter().flat_map(|catalog| catalog.tables.values());
        tables.map(|table| table.name().to_owned()).collect()
    }

    /// Begins a copy-on-write snapshot of all strict tables. The returned function writes the
    /// snapshot, while further entries are applied.
    pub(super) fn snapshot(&self) -> SnapshotWriter {
        let begin = |table: RawTable| {
            // The snapshot keeps a copy of each record that is overwritten meanwhile. These copies
            // need no memory limit, because they cannot exceed the table's present size.
            let (position, records) = table.with_writer(|writer| {
                (writer.position(), SnapshotStream::begin(writer.table, usize::MAX))
            });
            (frame(&table.config_message()), position, records)
        };
        let tables: Vec<_> = self.tables().into_iter().map(begin).collect();
        let configs: Vec<&[u8]> = tables.iter().map(|(config, ..)| &config[..]).collect();
        let catalog = self.applied_catalog();
        let head =
            encode(&(*self.epochs().applied(), catalog.as_ref().map(|it| (&it.data, configs))));
        Box::new(move |out| {
            write_block(out, &head)?;
            for (_, position, records) in tables {
                write_block(out, &encode(&position))?;
                for body in records {
                    let body = body.or(Err(io::ErrorKind::OutOfMemory))?;
                    write_block(
                        out,
                        &frame(&Message::Sync { table: TableId(0), session: 0, body }),
                    )?;
                }
            }
            Ok(())
        })
    }

    /// Replaces the state by a Raft snapshot, or by the empty state if `snapshot` is `None`.
    fn install(&self, snapshot: Option<&mut dyn Read>) -> io::Result<()> {
        // Send no request until the new state is complete. The waiting callers cannot learn their
        // results, because the snapshot skips the entries that have their replies.
        self.begin_epoch(LeaderEpoch::default(), &Reply::Uncertain);
        self.set_applied_index(0);
        let before = self.engine().tables().of_backend(TableBackend::Raft);
        let mut installed = BTreeSet::new();
        let mut epoch = LeaderEpoch::default();
        if let Some(from) = snapshot {
            let tables;
            (epoch, tables) = self.install_catalog(from)?;
            for table in tables {
                install_table(&table, from)?;
                self.timeline().note_entry(table.now().0 as i64);
                installed.insert(table.id());
            }
        } else {
            self.set_applied_catalog(None);
        }
        // Tables that the snapshot lacks are emptied, not dropped: later entries may create them
        // again.
        for table in before.iter().filter(|table| !installed.contains(&table.id())) {
            let nothing = table.begin_install();
            table.end_install(&nothing, LogPosition::default());
        }
        self.publish_if_current();
        self.begin_epoch(epoch, &Reply::Uncertain);
        Ok(())
    }

    /// Reads the first block of a snapshot. Returns its leader epoch, and the tables whose records
    /// follow.
    fn install_catalog(&self, from: &mut dyn Read) -> io::Result<(LeaderEpoch, Vec<RawTable>)> {
        let block = read_block(from)?;
        let (epoch, catalog): (LeaderEpoch, Option<SavedCatalog<'_>>) =
            postcard::from_bytes(&block).or(Err(malformed()))?;
        let Some((data, configs)) = catalog else {
            self.set_applied_catalog(None);
            return Ok((epoch, Vec::new()));
        };
        Ok((epoch, self.replace_catalog(data, &configs)?))
    }
}

/// Passes the calls of the Raft group and of the links to [`Strict`]. The reference is weak,
/// because [`Strict`] owns the group. Once the node is gone, calls do nothing or fail.
struct GroupHost(Weak<Strict>);

impl GroupHost {
    fn strict(&self) -> io::Result<Arc<Strict>> {
        self.0.upgrade().ok_or_else(|| io::Error::other("the node has stopped"))
    }
}

impl StrictEndpoint for GroupHost {
    fn greet(&self, link: &Link) {
        self.0.upgrade().inspect(|strict| strict.send_hints(link));
    }

    fn receive(&self, link: &Link, message: &[u8]) -> bool {
        self.0.upgrade().is_none_or(|strict| strict.receive(link, message))
    }
}

impl Host for GroupHost {
    fn cluster_view(&self) -> ClusterView {
        let Some(strict) = self.0.upgrade() else { return ClusterView::default() };
        let engine = strict.engine();
        // Reading the membership uses no table, so it need not wait for a large transaction.
        let node = engine.machine().lock_for(None);
        let nodes = node.nodes();
        // Count the nodes that have shut down too, if they can keep a log. Otherwise they could
        // form a second majority when they return.
        let counted = nodes.others().filter(|known| {
            !known.node.left || engine.membership().can_keep_log(&known.node.id.name)
        });
        let ended = nodes.others().filter(|known| node.liveness().has_surely_ended(&known.node.id));
        let catalog = strict.applied_catalog();
        ClusterView {
            links: engine
                .mesh()
                .links()
                .iter()
                .map(|it| (it.peer().name.clone(), it.number()))
                .collect(),
            expected: engine.membership().expected().min_nodes.max(1 + counted.count()),
            is_fully_linked: nodes.others().all(|known| node.liveness().is_linked(&known.node.id)),
            ended: ended.map(|known| known.node.id.name.clone()).collect(),
            zones: engine.membership().zones(),
            retired: catalog.iter().flat_map(|it| &it.data.retired).copied().collect(),
        }
    }

    fn send(&self, to: &str, urgent: bool, message: &[u8]) {
        let Some(strict) = self.0.upgrade() else { return };
        let Some(link) = strict.engine().mesh().named(to) else { return };
        let head = encode(&StrictMessage::Group);
        if urgent {
            link.send_strict(true, &[&head, message]);
        } else {
            link.send_strict_in_flow(FlowId::RaftLog, &[&head, message]);
            strict.engine().mesh().flush_data(&link);
        }
    }

    fn apply(&self, command: &[u8]) -> io::Result<()> {
        self.strict()?.apply(command)
    }

    fn retires(&self, command: &[u8], member_id: u64) -> bool {
        let Ok((LogCommand::Change { .. }, change)) = postcard::take_from_bytes(command) else {
            return false;
        };
        let change = postcard::from_bytes(change);
        matches!(
            change,
            Ok(CatalogChange::Retire { member_ids, .. }) if member_ids.contains(&member_id)
        )
    }

    fn applied(&self, index: u64) {
        self.0.upgrade().inspect(|strict| strict.set_applied_index(index));
    }

    fn set_stage(&self, stage: Stage) {
        self.0.upgrade().inspect(|strict| strict.set_stage(stage));
    }

    fn skip_lost(&self) -> io::Result<()> {
        let strict = self.strict()?;
        // Sequence numbers serve as fencing tokens, so none may be used twice. Skip at least to the
        // current time in microseconds. That also skips the numbers that were used after an earlier
        // recovery, which this node may not know of.
        let least = now().0 * 1_000;
        for table in strict.engine().tables().of_backend(TableBackend::Raft) {
            table.peek_core(|it| {
                it.skip_log_seqs(least.saturating_sub(it.last_log_seq()).max(MIN_SKIPPED_SEQS))
            });
        }
        Ok(())
    }

    fn state_bytes(&self) -> u64 {
        let Some(strict) = self.0.upgrade() else { return 0 };
        let tables = strict.engine().tables().of_backend(TableBackend::Raft);
        tables.iter().map(|it| it.records().bytes() as u64).sum()
    }

    fn begin_snapshot(&self) -> SnapshotWriter {
        self.strict().map_or_else(
            |error| Box::new(|_: &mut dyn io::Write| Err(error)) as SnapshotWriter,
            |it| it.snapshot(),
        )
    }

    fn install(&self, snapshot: Option<&mut dyn Read>) -> io::Result<()> {
        self.strict()?.install(snapshot)
    }
}

/// The list of strict tables as a Raft snapshot stores it: the metadata, and each table's name and
/// configuration as an encoded `TableConfig` message.
type SavedCatalog<'a> = (CatalogData, Vec<&'a [u8]>);

/// Reads one table's log position and records from a snapshot, and installs them in `table`.
fn install_table(table: &RawTable, from: &mut dyn Read) -> io::Result<()> {
    let position = postcard::from_bytes(&read_block(from)?).or(Err(malformed()))?;
    let mut installed = table.begin_install();
    loop {
        let message = parse(&read_block(from)?)?;
        ConcurrentStore::check_pages(&message).or(Err(malformed()))?;
        let Message::Sync { body, .. } = message else {
            return Err(malformed());
        };
        match body {
            SyncBody::End(_) => break,
            SyncBody::Chunk(chunk) => {
                let chunk = chunk.without_pages::<ConcurrentStore>().or(Err(malformed()))?;
                table.peek_core(|core| {
                    for ChunkKey { key, entries, .. } in &chunk.keys {
                        entries
                            .iter()
                            .for_each(|it| core.install(&mut installed, key, it.as_ref()));
                    }
                });
            }
            _ => {}
        }
    }
    table.end_install(&installed, position);
    Ok(())
}

fn write_block(out: &mut dyn Write, block: &[u8]) -> io::Result<()> {
    out.write_all(&(block.len() as u64).to_le_bytes())?;
    out.write_all(block)
}

fn read_block(from: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let mut block = Vec::new();
    from.take(u64::from_le_bytes(length)).read_to_end(&mut block)?;
    Ok(block)
}
