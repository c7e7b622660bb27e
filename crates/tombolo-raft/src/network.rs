//! The messages between the nodes of a Raft group, and the RPCs of `openraft` on top of them.
//!
//! The host provides only one-way messages to a node name. This module builds two things from them:
//!
//! - **Hellos.** Each node sends its peers a [`Hello`] with its member id, its group and its
//!   health. Hellos work without any Raft group, so the bootstrap uses them. They also tell which
//!   node currently has which member id.
//! - **RPCs.** `openraft` addresses a member id. [`Network::call`] finds the node whose hello has
//!   that id, and sends it a numbered request. The response has the same number. If the link ends,
//!   its open calls fail.
//!
//! A request also names the member id that it is meant for. For example, n2 may have restarted with
//! an empty disk and a new id. It then rejects the requests for its former self.
//!
//! All types that derive `Serialize` are encoded with `postcard`, so the order of their fields and
//! variants is part of the protocol.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tombolo_io::random;

use crate::bootstrap::NodeState;
use crate::directory::blocking;
use crate::host::Host;
use crate::state_machine::Snapshot;
use crate::timeouts::HELLO_MAX_AGE;
use crate::types::{LogId, MemberId, TypeConfig, Vote};

/// Number of bytes of a snapshot that one request carries.
const SNAPSHOT_CHUNK_BYTES: u64 = 256 << 10;

#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Hello(Box<Hello>),
    /// A request, with its number and the member id that it is meant for.
    RpcRequest(u64, MemberId, RpcRequest),
    /// The response to the request with this number. `None` if the node could not execute the
    /// request.
    RpcResponse(u64, Option<RpcResponse>),
}

/// The status message that a node sends to its peers: its member id, its group and its health. It
/// is sent on each new link and after each change. A leader also repeats it about every 100 ms.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) node_state: NodeState,
    /// The group's members, if the node is the leader and has a majority.
    pub(crate) leads: Option<Vec<MemberStatus>>,
    pub(crate) has_leader: bool,
    /// The last entry of the node's log, but only while the node has no leader. If the majority is
    /// lost, the group should be recovered on the node with the longest log, and this field tells
    /// which node that is.
    pub(crate) last_entry: Option<LogId>,
    pub(crate) condition: NodeCondition,
}

/// One member of the group, as the leader lists it in its [`Hello`]. Only the leader knows a
/// member's lag, and followers show it in their status.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct MemberStatus {
    pub(crate) name: String,
    pub(crate) votes: bool,
    pub(crate) up: bool,
    pub(crate) lag: Option<u64>,
}

/// The part of a node's [`Hello`] about its health. The leader uses it to choose voters, and
/// followers use the leader's to see whether they keep up.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeCondition {
    /// True if the node should lose its vote to a learner, because it is leaving or its disk hangs.
    pub(crate) wants_successor: bool,
    /// The names of the nodes that are down, and whose votes an operator has asked this node to
    /// take away; see `Group::dismiss`.
    pub(crate) dismissed: BTreeSet<String>,
    /// If the node is the leader: the index that a follower must reach to have caught up.
    pub(crate) applied: u64,
    /// True if the node was configured with a zone (its location). Such a node may be far away, so
    /// the leader pipelines its appends to it.
    pub(crate) has_zone: bool,
}

impl Message {
    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector takes any size")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Message> {
        postcard::from_bytes(bytes).ok()
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum RpcRequest {
    Append(AppendEntriesRequest<TypeConfig>),
    PreVote(WireVoteRequest),
    Vote(WireVoteRequest),
    Transfer(TransferLeaderRequest<TypeConfig>),
    /// A chunk of a snapshot, with the random number of the transfer and the chunk's offset.
    Piece(u64, u64, Bytes),
    /// Ends the transfer with this number, and installs its snapshot.
    Install(u64, Vote),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum RpcResponse {
    Append(WireAppendResult),
    Vote(VoteResponse<TypeConfig>),
    Transfer(TransferLeaderResponse<TypeConfig>),
    Piece,
    Install(SnapshotResponse<TypeConfig>),
}

/// A linked node that has sent its status message, a [`Hello`].
pub(crate) struct Peer {
    pub(crate) link: u64,
    /// `None` if the node is built without strict tables.
    pub(crate) hello: Option<Hello>,
    pub(crate) hello_time: Instant,
    /// The open requests to the node, by number. They fail when the link ends, because this map is
    /// dropped.
    pub(crate) callers: BTreeMap<u64, oneshot::Sender<Option<RpcResponse>>>,
}

/// This node's peers and its open requests.
pub(crate) struct Network {
    pub(crate) host: Arc<dyn Host>,
    /// True if this node was configured with a zone (its location). Its peers may then be far away,
    /// so it uses longer election timeouts.
    pub(crate) has_zone: bool,
    pub(crate) peers: Mutex<BTreeMap<String, Peer>>,
    /// True while this node sends no Raft requests, not even heartbeats. A leader whose disk hangs
    /// sets this, so that the other nodes elect a new leader.
    pub(crate) is_muted: AtomicBool,
    calls: AtomicU64,
}

impl Network {
    pub(crate) fn new(host: Arc<dyn Host>, has_zone: bool) -> Network {
        // Request numbers begin at random, so that a late response to a previous process of this
        // node matches no new request.
        Network {
            host,
            has_zone,
            peers: Mutex::default(),
            is_muted: false.into(),
            calls: random().into(),
        }
    }

    /// Sends a small message that must not wait behind log entries.
    pub(crate) fn send(&self, to: &str, message: &Message) {
        self.host.send(to, true, &message.encode());
    }

    /// Records a peer's status message, which has arrived over the link with the number `link`. A
    /// message from an older link is ignored. If the link is newer than the known one, the
    /// unanswered requests on the old link fail.
    pub(crate) fn record_hello(&self, name: &str, link: u64, hello: Option<Hello>) {
        let mut peers = self.peers.lock();
        if peers.get(name).is_some_and(|known| known.link > link) {
            return;
        }
        let known = peers.remove(name).filter(|known| known.link == link);
        let callers = known.map(|known| known.callers).unwrap_or_default();
        peers.insert(name.to_owned(), Peer { link, hello, hello_time: Instant::now(), callers });
    }

    pub(crate) fn complete_call(&self, name: &str, number: u64, result: Option<RpcResponse>) {
        let caller = self.peers.lock().get_mut(name).and_then(|peer| peer.callers.remove(&number));
        // The caller may have timed out.
        caller.into_iter().zip([result]).for_each(|(caller, result)| _ = caller.send(result));
    }

    /// Forgets the peers that are not in `links`, and the requests whose callers have timed out.
    pub(crate) fn keep_links(&self, links: &BTreeMap<String, u64>) {
        // A peer may have sent its hello over a link that came up after `links` was read. Keep such
        // a peer, as long as its hello is recent.
        let newest = links.values().copied().max().unwrap_or(0);
        self.peers.lock().retain(|name, peer| {
            peer.callers.retain(|_, caller| !caller.is_closed());
            links.get(name) == Some(&peer.link) || peer.link > newest && peer.is_fresh()
        });
    }

    /// Returns true if the node with this member id has reported that it was configured with a
    /// zone, and so may be far away.
    pub(crate) fn is_in_zone(&self, member_id: MemberId) -> bool {
        let peers = self.peers.lock();
        let mut hellos = peers.values().filter_map(|peer| peer.hello.as_ref());
        hellos.any(|hello| hello.node_state.member_id == member_id && hello.condition.has_zone)
    }

    /// Sends a request to a member. The returned channel fails if the member is not linked, if its
    /// link ends, or if this node is muted.
    pub(crate) fn call(
        &self,
        member_id: MemberId,
        is_urgent: bool,
        call: RpcRequest,
    ) -> oneshot::Receiver<Option<RpcResponse>> {
        let (caller, result) = oneshot::channel();
        let mut peers = self.peers.lock();
        let has_member_id = |peer: &Peer| {
            peer.hello.as_ref().is_some_and(|it| it.node_state.member_id == member_id)
        };
        let found = peers.iter_mut().find(|(_, peer)| has_member_id(peer));
        if let Some((name, peer)) = found.filter(|_| !self.is_muted.load(Relaxed)) {
            let number = self.calls.fetch_add(1, Relaxed);
            peer.callers.insert(number, caller);
            let name = name.clone();
            drop(peers);
            self.host.send(
                &name,
                is_urgent,
                &Message::RpcRequest(number, member_id, call).encode(),
            );
        }
        result
    }
}

impl Peer {
    /// Returns true if the peer's last status message is recent. A working leader sends one about
    /// every 100 ms, so an old message means that it may have failed.
    pub(crate) fn is_fresh(&self) -> bool {
        self.hello_time.elapsed() < HELLO_MAX_AGE
    }
}

/// The connection to one member, as `openraft` sees it.
pub(crate) struct MemberClient(Arc<Network>, MemberId);

pub(crate) struct ClientFactory(pub(crate) Arc<Network>);

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = MemberClient;

    async fn new_client(&mut self, member_id: MemberId, _: &String) -> MemberClient {
        MemberClient(Arc::clone(&self.0), member_id)
    }
}

pub(crate) type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

pub(crate) fn unreachable<T, E: From<Unreachable<TypeConfig>>>() -> Result<T, E> {
    Err(Unreachable::new(&io::Error::from(io::ErrorKind::NotConnected)).into())
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let results = append(&self.0, self.1, stream::iter([request]));
        pin!(results).next().await.expect("a request has a result")
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let results: BoxStream<'s, _> = Box::pin(append(&self.0, self.1, requests));
        Box::pin(std::future::ready(Ok(results)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let result = self.call_within(&option, RpcRequest::Vote(request.into())).await;
        if let Some(RpcResponse::Vote(it)) = result { Ok(it) } else { unreachable() }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let result = self.call_within(&option, RpcRequest::PreVote(request.into())).await;
        if let Some(RpcResponse::Vote(it)) = result { Ok(it) } else { unreachable() }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let result = self.call_within(&option, RpcRequest::Transfer(request)).await;
        if let Some(RpcResponse::Transfer(it)) = result { Ok(it) } else { unreachable() }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, Snapshot>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            result = self.send_snapshot(vote, snapshot.snapshot) => {
                if let Some(RpcResponse::Install(it)) = result { Ok(it) } else { unreachable() }
            }
        }
    }
}

impl MemberClient {
    async fn call(&self, call: RpcRequest) -> Option<RpcResponse> {
        let is_urgent = !matches!(call, RpcRequest::Piece(..));
        self.0.call(self.1, is_urgent, call).await.ok()?
    }

    /// Sends a request with the timeout in `option`. `openraft` repeats such requests without
    /// waiting for earlier ones, so they would otherwise pile up at a node whose disk hangs.
    async fn call_within(&self, option: &RPCOption, call: RpcRequest) -> Option<RpcResponse> {
        timeout(option.hard_ttl(), self.call(call)).await.ok()?
    }

    async fn send_snapshot(&self, vote: Vote, mut snapshot: Snapshot) -> Option<RpcResponse> {
        let number = random();
        let mut offset = 0;
        loop {
            let read =
                blocking(move || Ok((snapshot.piece(offset, SNAPSHOT_CHUNK_BYTES)?, snapshot)));
            let (piece, rest) = read.await.ok()?;
            if piece.is_empty() {
                return self.call(RpcRequest::Install(number, vote)).await;
            }
            self.call(RpcRequest::Piece(number, offset, piece.into())).await?;
            snapshot = rest;
            offset += SNAPSHOT_CHUNK_BYTES;
        }
    }
}

// ---- Wire forms of `openraft`'s messages --------------------------------------------------------
//
// These messages of `openraft` cannot be serialized, or have another form than Tombolo's protocol.

/// A request for a vote, or for a pre-vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    vote: Vote,
    last_entry: Option<LogId>,
    /// True if a leader has requested that the candidate takes over.
    is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> WireVoteRequest {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        WireVoteRequest {
            vote,
            last_entry: last_log_id,
            is_transfer: leadership_transfer_from.is_some(),
        }
    }
}

impl WireVoteRequest {
    /// Converts the request for a voter whose current vote is `own`.
    ///
    /// In a leadership transfer, `openraft` wants to know which leader is handing over, but the
    /// wire format does not say. So this assumes the voter's current leader. A delayed request may
    /// then name the wrong leader, and depose it. That costs an election, but cannot make a read
    /// stale, because no read relies on Raft's time-based leader lease.
    pub(crate) fn to(self, own: Vote) -> VoteRequest<TypeConfig> {
        let leadership_transfer_from = self.is_transfer.then_some(own);
        VoteRequest { vote: self.vote, last_log_id: self.last_entry, leadership_transfer_from }
    }
}

/// The range of entries in an append request. Both sides know it, so the response need not repeat
/// it.
#[derive(Clone, Copy)]
pub(crate) struct AppendRange {
    /// The entry that the follower must already have.
    previous: Option<LogId>,
    /// The last entry that the follower has if the append succeeds.
    pub(crate) last: Option<LogId>,
}

impl AppendRange {
    pub(crate) fn of(request: &AppendEntriesRequest<TypeConfig>) -> AppendRange {
        let previous = request.prev_log_id;
        AppendRange {
            previous,
            last: request.entries.last().map(|entry| entry.log_id).or(previous),
        }
    }
}

/// The response to an append request.
#[derive(Serialize, Deserialize)]
pub(crate) enum WireAppendResult {
    All,
    /// The follower has accepted only the entries up to this one.
    UpTo(Option<LogId>),
    /// The follower lacks the previous entry.
    Conflict,
    HigherVote(Vote),
}

impl WireAppendResult {
    pub(crate) fn new(
        requested: AppendRange,
        result: AppendResult<TypeConfig>,
    ) -> WireAppendResult {
        match result {
            Ok(last) if last == requested.last => WireAppendResult::All,
            Ok(last) => WireAppendResult::UpTo(last),
            Err(AppendError::Conflict { log_id: _, hint: _ }) => WireAppendResult::Conflict,
            Err(AppendError::HigherVote(vote)) => WireAppendResult::HigherVote(vote),
        }
    }

    /// Reverses [`WireAppendResult::new`]. Returns `None` for a conflict although the request had
    /// no previous entry, which a correct follower never sends.
    pub(crate) fn result(self, requested: AppendRange) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            WireAppendResult::All => Ok(requested.last),
            WireAppendResult::UpTo(last) => Ok(last),
            WireAppendResult::Conflict => {
                Err(AppendError::Conflict { log_id: requested.previous?, hint: None })
            }
            WireAppendResult::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

// ---- Pipelined appends --------------------------------------------------------------------------
//
// With one append at a time, a distant follower learns of a commit a round trip late, because the
// append of the entry itself is still unacknowledged. So the leader sends several appends without
// waiting.

/// Maximum number of unacknowledged appends to one follower.
const MAX_IN_FLIGHT_APPENDS: usize = 64;

/// No further append is sent once the commands in unacknowledged appends reach this size, in bytes.
const MAX_IN_FLIGHT_BYTES: usize = 256 << 10;

/// An append that was sent, and has no response yet.
struct InFlightAppend {
    requested: AppendRange,
    bytes: usize,
    result: oneshot::Receiver<Option<RpcResponse>>,
}

struct Pipeline<'n, S> {
    network: &'n Network,
    member_id: MemberId,
    /// `None` after the last request.
    requests: Option<S>,
    sent: VecDeque<InFlightAppend>,
}

/// Sends `requests` to a member, and returns their results in the same order. The stream ends after
/// the first request that the follower has not accepted entirely.
pub(crate) fn append<S>(
    network: &Network,
    member_id: MemberId,
    requests: S,
) -> impl Stream<Item = RpcResult<AppendResult<TypeConfig>>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let pipeline = Pipeline { network, member_id, requests: Some(requests), sent: VecDeque::new() };
    stream::unfold(pipeline, |mut it| async move { Some((it.next_result().await?, it)) })
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> Pipeline<'_, S> {
    async fn next_result(&mut self) -> Option<RpcResult<AppendResult<TypeConfig>>> {
        loop {
            let may_send = self.may_send();
            let result = OptionFuture::from(self.sent.front_mut().map(|it| &mut it.result));
            let requests = self.requests.as_mut().filter(|_| may_send);
            let request = OptionFuture::from(requests.map(StreamExt::next));
            tokio::select! {
                biased;
                Some(result) = result => return Some(self.take_result(result.ok().flatten())),
                Some(request) = request => match request {
                    Some(request) => self.send(request),
                    None => self.requests = None,
                },
                else => return None,
            }
        }
    }

    /// Returns true if another append may be sent now.
    ///
    /// Only followers that were configured with a zone (a location) get pipelined appends, because
    /// they may be far away. A follower without a zone is assumed to be near, so its response comes
    /// quickly. Waiting for that response lets all entries that arrive meanwhile share the next
    /// message.
    fn may_send(&self) -> bool {
        let bytes: usize = self.sent.iter().map(|it| it.bytes).sum();
        let is_small = self.sent.len() < MAX_IN_FLIGHT_APPENDS && bytes < MAX_IN_FLIGHT_BYTES;
        self.sent.is_empty() || is_small && self.network.is_in_zone(self.member_id)
    }

    fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) {
        let commands = request.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => command.0.len(),
            _ => 0,
        });
        let bytes = commands.sum();
        let requested = AppendRange::of(&request);
        // An urgent message bypasses the queue of the link. So only a heartbeat with no append
        // ahead of it may be urgent. Otherwise it would overtake the entries whose commit it
        // announces.
        let is_urgent = request.entries.is_empty() && self.sent.is_empty();
        let result = self.network.call(self.member_id, is_urgent, RpcRequest::Append(request));
        self.sent.push_back(InFlightAppend { requested, bytes, result });
    }

    fn take_result(
        &mut self,
        returned: Option<RpcResponse>,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let InFlightAppend { requested, .. } =
            self.sent.pop_front().expect("a result has its append");
        let appended = if let Some(RpcResponse::Append(it)) = returned { Some(it) } else { None };
        let result = appended.and_then(|appended| appended.result(requested));
        if !matches!(result, Some(Ok(last)) if last == requested.last) {
            self.requests = None;
            self.sent.clear();
        }
        result.map_or_else(unreachable, Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::ClusterId;
    use crate::types::{Command, Entry};
    use openraft::Membership;
    use openraft::testing::log_id;

    include!("../frozen/check.rs");

    #[test]
    fn the_hello_is_frozen() {
        // Over the three samples, each flag has another sequence of values than its neighbours.
        for sample in 0..3 {
            let initial_voters = [(4, "n1".into())].into();
            let node_state = NodeState {
                member_id: 1,
                cluster_id: Some(ClusterId { id: 2, recoveries: 3, initial_voters }),
                can_vote: sample == 0,
                has_fault: sample == 1,
                has_entries: sample == 2,
                wants_group: sample != 0,
                bootstrapper: Some(5),
            };
            let member = MemberStatus { name: "n1".into(), votes: true, up: false, lag: Some(6) };
            let condition = NodeCondition {
                wants_successor: true,
                dismissed: ["n2".to_owned()].into(),
                applied: 10,
                has_zone: false,
            };
            let hello = Hello {
                node_state,
                leads: Some(vec![member]),
                has_leader: true,
                last_entry: Some(log_id::<TypeConfig>(7, 8, 9)),
                condition,
            };
            let message = Message::Hello(Box::new(hello));
            assert_frozen(&format!("raft-hello-{sample}"), &message.encode());
        }
    }

    /// Most of these types belong to `openraft`, so an update of that crate can change them too.
    #[test]
    fn requests_and_responses_are_frozen() {
        let vote = Vote::new(1, 2);
        let id = log_id::<TypeConfig>(3, 4, 5);
        let nodes = BTreeMap::from([(4, "n1".to_owned())]);
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(Command(Bytes::from_static(b"command"))),
            EntryPayload::Membership(Membership::new(vec![[4].into()], nodes).unwrap()),
        ];
        let entries = payloads.map(|payload| Entry { log_id: id, payload }).into();
        let last = Some(id);
        let append = AppendEntriesRequest { vote, prev_log_id: last, entries, leader_commit: None };
        for (name, request) in [
            ("append", RpcRequest::Append(append)),
            ("pre-vote", RpcRequest::PreVote(VoteRequest::new(vote, last).into())),
            ("vote", RpcRequest::Vote(VoteRequest::new(vote, last).into())),
            ("transfer", RpcRequest::Transfer(TransferLeaderRequest::new(vote, 6, last))),
            ("piece", RpcRequest::Piece(6, 7, Bytes::from_static(b"piece"))),
            ("install", RpcRequest::Install(6, vote)),
        ] {
            let message = Message::RpcRequest(8, 9, request);
            assert_frozen(&format!("raft-request-{name}"), &message.encode());
        }
        for (name, response) in [
            ("all", RpcResponse::Append(WireAppendResult::All)),
            ("up-to", RpcResponse::Append(WireAppendResult::UpTo(last))),
            ("conflict", RpcResponse::Append(WireAppendResult::Conflict)),
            ("higher-vote", RpcResponse::Append(WireAppendResult::HigherVote(vote))),
            ("vote", RpcResponse::Vote(VoteResponse::new(vote, last, true))),
            ("transfer", RpcResponse::Transfer(Ok(()))),
            ("piece", RpcResponse::Piece),
            ("install", RpcResponse::Install(SnapshotResponse::new(vote))),
        ] {
            let message = Message::RpcResponse(8, Some(response));
            assert_frozen(&format!("raft-response-{name}"), &message.encode());
        }
    }
}
