//! A running member of the Raft group: an instance of `openraft`, with its log and state machine.
//!
//! A [`Replica`] belongs to one member id, and is not reused after it stops. The manager starts a
//! new one when the node joins another group, recovers from a lost majority, or moves between its
//! files and memory after a disk fault. A replica without a directory keeps its log in memory, and
//! is only ever a learner.

use std::io;
use std::sync::{Arc, OnceLock};

use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftLogStorage;
use openraft::type_config::alias::SnapshotOf;
use openraft::{
    Config, EntryPayload, Instant as _, Membership, Raft, RaftLogReader, SnapshotPolicy,
    StoredMembership, TokioInstant,
};
use parking_lot::Mutex;

use crate::bootstrap::ClusterId;
use crate::directory::{Directory, blocking};
use crate::host::Host;
use crate::log::Log;
use crate::network::{
    AppendRange, ClientFactory, Network, RpcRequest, RpcResponse, WireAppendResult,
};
use crate::state_machine::{Snapshot, StateMachine};
use crate::timeouts::{HEARTBEAT_INTERVAL, leader_lease, min_election_timeout};
use crate::types::{LogId, MemberId, Metrics, SnapshotMeta, TypeConfig, Vote};

pub(crate) struct Replica {
    pub(crate) member_id: MemberId,
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) log: Log,
    pub(crate) state_machine: StateMachine,
    /// The part of the leader's snapshot that has arrived so far, with the number of its transfer.
    arriving: Mutex<Option<(u64, Snapshot)>>,
    /// The disk error that occurred while a snapshot was arriving. The manager treats it as a
    /// fault.
    failed: OnceLock<String>,
    /// The highest reading of the monotonic clock so far, with which `is_clock_monotonic` detects a
    /// clock that runs backwards.
    latest: Mutex<TokioInstant>,
}

/// Returns the configuration of `openraft`, whose times are in milliseconds. The module `timeouts`
/// explains them.
fn config(has_zone: bool) -> Config {
    let leader_lease = leader_lease(has_zone).as_millis() as u64;
    Config {
        heartbeat_interval: HEARTBEAT_INTERVAL.as_millis() as u64,
        election_timeout_min: min_election_timeout(has_zone).as_millis() as u64,
        election_timeout_max: leader_lease,
        // A leader that can send but not receive would keep its followers from electing another.
        // With this setting, it pauses its heartbeats.
        quorum_loss_probe_interval: Some(2 * leader_lease),
        enable_pre_vote: Some(true),
        // A leader that has restarted must be elected again.
        enable_leader_restore: Some(false),
        // Without this, a follower whose files were restored from an older copy would never catch
        // up.
        allow_log_reversion: Some(true),
        // Send entries before the leader's own flush has finished, so that all nodes flush in
        // parallel.
        broadcast_submitted_on_append: Some(true),
        backoff: Some("50ms ...200ms".to_owned()),
        // `openraft` would count entries. The manager compacts the log by its size in bytes
        // instead.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX / 2,
        ..Config::default()
    }
}

impl Replica {
    /// Starts the member `member_id` from its files in `directory`, or with an empty log in memory.
    pub(crate) async fn start(
        network: &Arc<Network>,
        directory: Option<Arc<Directory>>,
        member_id: MemberId,
    ) -> io::Result<Replica> {
        let host = Arc::clone(&network.host);
        let (log, state_machine) = blocking(move || {
            let dir = directory.as_ref().map(|directory| directory.open(member_id)).transpose()?;
            let log = dir.as_deref().map_or_else(|| Ok(Log::in_memory()), Log::open)?;
            Ok((log, StateMachine::open(&host, dir)?))
        })
        .await?;
        let config = Arc::new(config(network.has_zone).validate().expect("the times are in order"));
        let clients = ClientFactory(Arc::clone(network));
        let raft = Raft::new(member_id, config, clients, log.clone(), state_machine.clone()).await;
        let raft = raft.map_err(io::Error::other)?;
        Ok(Replica {
            member_id,
            raft,
            log,
            state_machine,
            arriving: Mutex::default(),
            failed: OnceLock::new(),
            latest: Mutex::new(TokioInstant::now()),
        })
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns false while the monotonic clock is behind an earlier reading, as on a faulty virtual
    /// machine. `openraft` could then mistake an old acknowledgement for a recent one.
    pub(crate) fn is_clock_monotonic(&self) -> bool {
        let acked = self.raft.metrics().borrow_watched().last_quorum_acked;
        let mut latest = self.latest.lock();
        let now = TokioInstant::now();
        *latest = acked.map_or(now, |at| now.max(*at)).max(*latest);
        *latest == now
    }

    /// Returns the error that has made the replica unusable, if there is one.
    pub(crate) fn fault(&self) -> Option<String> {
        let running = self.raft.metrics().borrow_watched().running_state.clone();
        running.err().map(|error| error.to_string()).or_else(|| self.failed.get().cloned())
    }

    /// Stops this Raft instance and closes its log. The host keeps its tables as they are. Returns
    /// the last log entry and the membership that those tables reflect, or `None` if the instance
    /// was stopped before.
    pub(crate) async fn stop(&self) -> Option<SnapshotMeta> {
        // An error only means that `openraft` has stopped already.
        let _ = self.raft.shutdown().await;
        self.log.close().await;
        self.state_machine.release().await
    }

    /// Executes the request of another node. Returns `None` if that fails.
    pub(crate) async fn serve(&self, call: RpcRequest) -> Option<RpcResponse> {
        let raft = &self.raft;
        Some(match call {
            RpcRequest::Append(request) => {
                let requested = AppendRange::of(&request);
                RpcResponse::Append(WireAppendResult::new(
                    requested,
                    raft.append_entries(request).await.ok()?,
                ))
            }
            RpcRequest::PreVote(it) => {
                RpcResponse::Vote(raft.pre_vote(it.to(self.vote())).await.ok()?)
            }
            RpcRequest::Vote(it) => RpcResponse::Vote(raft.vote(it.to(self.vote())).await.ok()?),
            RpcRequest::Transfer(it) => {
                RpcResponse::Transfer(raft.handle_transfer_leader(it).await.ok()?)
            }
            RpcRequest::Piece(number, offset, piece) => {
                let begun = if offset == 0 { None } else { Some(self.take_arriving(number)?) };
                let state_machine = self.state_machine.clone();
                let written = blocking(move || {
                    let mut snapshot =
                        begun.map_or_else(|| Snapshot::create(state_machine.dir()), Ok)?;
                    snapshot.append(&piece).map(|()| snapshot)
                });
                let written = written.await.map_err(|error| self.failed.set(error.to_string()));
                *self.arriving.lock() = Some((number, written.ok()?));
                RpcResponse::Piece
            }
            RpcRequest::Install(number, vote) => {
                let mut snapshot = self.take_arriving(number)?;
                let checked = blocking(move || {
                    Ok(SnapshotOf::<TypeConfig, _> { meta: snapshot.check()?, snapshot })
                });
                RpcResponse::Install(
                    raft.install_full_snapshot(vote, checked.await.ok()?).await.ok()?,
                )
            }
        })
    }

    fn vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    fn take_arriving(&self, number: u64) -> Option<Snapshot> {
        self.arriving.lock().take_if(|(known, _)| *known == number).map(|(_, snapshot)| snapshot)
    }

    /// Returns true if this member is *retired*, which means that an operator has removed it and it
    /// must never vote again. Also returns true if its log has an unapplied entry that would retire
    /// it, because that entry may have been committed elsewhere.
    pub(crate) async fn may_be_retired(&self, host: &dyn Host) -> io::Result<bool> {
        let metrics = self.metrics();
        let first = metrics.last_applied.map_or(0, |last| last.index + 1);
        let mut log = self.log.clone();
        for index in first..metrics.last_log_index.map_or(0, |last| last + 1) {
            for entry in log.try_get_log_entries(index..=index).await? {
                if let EntryPayload::Normal(command) = entry.payload
                    && host.retires(&command.0, self.member_id)
                {
                    return Ok(true);
                }
            }
        }
        Ok(host.cluster_view().retired.contains(&self.member_id))
    }

    /// Stops this Raft instance, and applies all remaining entries of its log to the host. This
    /// prepares a recovery from a lost majority. This node does not know these entries to be
    /// committed, but a leader may have acknowledged them to clients.
    pub(crate) async fn stop_at_the_end(&self, host: &dyn Host) -> io::Result<()> {
        let position = self.stop().await.and_then(|position| position.last_log_id);
        let dir = self.state_machine.dir().expect("only a voter recovers").to_owned();
        let mut log = blocking(move || Log::open(&dir)).await?;
        let end = log.get_log_state().await?.last_log_id.map_or(0, |last| last.index + 1);
        for index in position.map_or(0, |position| position.index + 1)..end {
            for entry in log.try_get_log_entries(index..=index).await? {
                if let EntryPayload::Normal(command) = entry.payload {
                    host.apply(&command.0)?;
                }
            }
        }
        log.close().await;
        Ok(())
    }
}

/// Creates the log files of a new member id, and then saves that id and `cluster_id` as the node's
/// identity.
///
/// Without a `host`, the member starts with an empty log. With a `host`, this is a recovery from a
/// lost majority: the member is the only voter, and begins with a snapshot of the host's state.
pub(crate) async fn create_member_files(
    directory: Arc<Directory>,
    member_id: MemberId,
    cluster_id: ClusterId,
    host: Option<&dyn Host>,
) -> io::Result<()> {
    let is_alone = cluster_id.initial_voters.keys().eq([&member_id]);
    assert!(host.is_none() || is_alone, "a member that brings its own state is the only voter");
    let within = Arc::clone(&directory);
    let mut log = blocking(move || Log::create(&within.create(member_id)?)).await?;
    let vote = Vote::new(1, member_id);
    let last_log_id = Some(LogId::new(vote.leader_id, 1));
    if host.is_some() {
        log.save_vote(&vote).await?;
    }
    log.close().await;
    let write_state = host.map(Host::begin_snapshot);
    blocking(move || {
        if let Some(write_state) = write_state {
            let members =
                Membership::new(vec![[member_id].into()], cluster_id.initial_voters.clone());
            let members = members.map_err(io::Error::other)?;
            let last_membership = StoredMembership::new(last_log_id, members);
            let mut snapshot = Snapshot::create(Some(&directory.of(member_id)))?;
            snapshot.write_content(&SnapshotMeta { last_log_id, last_membership }, write_state)?;
            snapshot.keep()?;
        }
        directory.bind(member_id, &cluster_id)
    })
    .await
}
