//! Starts the strict tables, and receives the calls of the Raft group and of the links.
//!
//! `tombolo-raft` knows nothing about tables or sockets. It calls a [`Host`] to send a message, to
//! apply an entry, or to make a snapshot. The links know nothing about Raft, and pass its messages
//! to a [`StrictEndpoint`]. [`GroupHost`] implements both traits, and hands the calls on to
//! [`Strict`].

use super::catalog::CatalogChange;
use super::state::{LogCommand, RequestRefusal, Strict, StrictMessage, encode};
use crate::clock::now;
use crate::engine::Engine;
use crate::error::{StartError, StopReason};
use crate::leader::Job;
use crate::links::StrictEndpoint;
use crate::table::backend::TableBackend;
use crate::transport::link::Link;
use crate::transport::send_queue::FlowId;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tombolo_core::{RequestId, TableId};
use tombolo_raft::{ClusterView, Directory, Group, Host, SnapshotWriter, Stage};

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
    pub(super) fn send_hints(&self, link: &Link) {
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
