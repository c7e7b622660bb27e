//! The messages between the nodes of a group, and the calls of `openraft` over them.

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
use tombolo_platform::random;

use crate::bootstrap::NodeState;
use crate::directory::blocking;
use crate::host::Host;
use crate::state_machine::Snapshot;
use crate::timeouts::HELLO_MAX_AGE;
use crate::types::{LogId, MemberId, TypeConfig, Vote};

/// Bytes of a snapshot in one call.
const SNAPSHOT_CHUNK_BYTES: u64 = 256 << 10;

#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Hello(Box<Hello>),
    /// A call with its number, for the node that has this seat.
    RpcRequest(u64, MemberId, RpcRequest),
    /// The result of the call with this number. `None` if the node could not take it.
    RpcResponse(u64, Option<RpcResponse>),
}

/// The news of a node. It is sent on each new link, after a change, and by a leader all the time.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) node_state: NodeState,
    /// The members, if the node leads and has a majority.
    pub(crate) leads: Option<Vec<MemberStatus>>,
    pub(crate) has_leader: bool,
    /// The last entry of the node's log, while it hears from no leader.
    pub(crate) last_entry: Option<LogId>,
    pub(crate) condition: NodeCondition,
}

/// A member, as its leader lists it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct MemberStatus {
    pub(crate) name: String,
    pub(crate) votes: bool,
    pub(crate) up: bool,
    pub(crate) lag: Option<u64>,
}

/// The part of a hello that says how fit the node is to lead.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeCondition {
    /// True if the node is leaving, or its disk hangs.
    pub(crate) wants_successor: bool,
    /// The absent members that an operator has given up on this node.
    pub(crate) dismissed: BTreeSet<String>,
    /// The index of the last applied entry, if the node leads.
    pub(crate) applied: u64,
    /// True if the node has a zone.
    pub(crate) has_zone: bool,
}

impl Message {
    fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("a vector takes any size")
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
    /// A piece of the snapshot with this random number, at this offset.
    Piece(u64, u64, Bytes),
    /// The end of the snapshot with this number.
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

/// A linked node that has said hello.
pub(crate) struct Peer {
    pub(crate) link: u64,
    /// `None` if the node is built without strict tables.
    pub(crate) hello: Option<Hello>,
    pub(crate) hello_time: Instant,
    /// The callers that wait for the node. They fail with its link.
    pub(crate) callers: BTreeMap<u64, oneshot::Sender<Option<RpcResponse>>>,
}

/// The other nodes, by their names.
pub(crate) struct Network {
    pub(crate) host: Arc<dyn Host>,
    /// True if this node has a zone.
    pub(crate) has_zone: bool,
    pub(crate) peers: Mutex<BTreeMap<String, Peer>>,
    /// True while this node makes no calls, so that the others elect another leader.
    pub(crate) is_muted: AtomicBool,
    calls: AtomicU64,
}

impl Network {
    pub(crate) fn new(host: Arc<dyn Host>, has_zone: bool) -> Network {
        // A late result for the process before this one must not pass for that of a new call.
        Network {
            host,
            has_zone,
            peers: Mutex::default(),
            is_muted: false.into(),
            calls: random().into(),
        }
    }

    /// Sends a message on the urgent lane.
    pub(crate) fn send(&self, to: &str, message: &Message) {
        self.host.send(to, true, &message.encode());
    }

    /// Notes the hello that has come over a link.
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
        // The caller may have given up.
        caller.into_iter().zip([result]).for_each(|(caller, result)| _ = caller.send(result));
    }

    /// Forgets the nodes whose links have ended, and the callers that have given up.
    pub(crate) fn keep_links(&self, links: &BTreeMap<String, u64>) {
        // A link that is newer than `links` has a higher number.
        let newest = links.values().copied().max().unwrap_or(0);
        self.peers.lock().retain(|name, peer| {
            peer.callers.retain(|_, caller| !caller.is_closed());
            links.get(name) == Some(&peer.link) || peer.link > newest && peer.is_fresh()
        });
    }

    /// Returns true if the node with this seat has said that it has a zone.
    pub(crate) fn is_in_zone(&self, member_id: MemberId) -> bool {
        let peers = self.peers.lock();
        let mut hellos = peers.values().filter_map(|peer| peer.hello.as_ref());
        hellos.any(|hello| hello.node_state.member_id == member_id && hello.condition.has_zone)
    }

    /// Sends a call at once. The receiver of its result fails if the seat cannot be reached.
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
    /// Returns true if the last hello is so recent that a leader would not have sent the next.
    pub(crate) fn is_fresh(&self) -> bool {
        self.hello_time.elapsed() < HELLO_MAX_AGE
    }
}

/// The calls to one seat.
pub(crate) struct Client(Arc<Network>, MemberId);

pub(crate) struct Clients(pub(crate) Arc<Network>);

impl RaftNetworkFactory<TypeConfig> for Clients {
    type Network = Client;

    async fn new_client(&mut self, member_id: MemberId, _: &String) -> Client {
        Client(Arc::clone(&self.0), member_id)
    }
}

pub(crate) type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

pub(crate) fn unreachable<T, E: From<Unreachable<TypeConfig>>>() -> Result<T, E> {
    Err(Unreachable::new(&io::Error::from(io::ErrorKind::NotConnected)).into())
}

impl RaftNetworkV2<TypeConfig> for Client {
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

impl Client {
    async fn call(&self, call: RpcRequest) -> Option<RpcResponse> {
        let is_urgent = !matches!(call, RpcRequest::Piece(..));
        self.0.call(self.1, is_urgent, call).await.ok()?
    }

    /// Makes a call that `openraft` repeats without waiting for its end. Such calls must not pile
    /// up before a node whose disk hangs.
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

// MERGED: Messages that `openraft` has in another form than the protocol, or in none that can be encoded.

/// A request for a vote, or for a pre-vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    vote: Vote,
    last_entry: Option<LogId>,
    /// True if a leader has asked the candidate to take over.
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
    /// Returns the request for a voter whose own vote is `own`.
    ///
    /// The protocol does not name the leader that hands over, so it counts as this voter's. A late
    /// request can then depose a later leader. That costs an election, and no read: none relies on
    /// a lease.
    pub(crate) fn to(self, own: Vote) -> VoteRequest<TypeConfig> {
        let leadership_transfer_from = self.is_transfer.then_some(own);
        VoteRequest { vote: self.vote, last_log_id: self.last_entry, leadership_transfer_from }
    }
}

/// The entries that a request to append asks for.
#[derive(Clone, Copy)]
pub(crate) struct AppendRange {
    /// The entry that the follower must have.
    previous: Option<LogId>,
    /// The last one that it has afterwards.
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

/// The result of a request to append.
#[derive(Serialize, Deserialize)]
pub(crate) enum WireAppendResult {
    All,
    /// The follower has the entries up to this one.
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

    /// Reverses [`WireAppendResult::new`]. `None` for a conflict with no previous entry, which cannot be.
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

// MERGED: Appends to one follower that do not wait for each other.
//
// With one append at a time, a far follower hears of a commit a whole round trip late: the
// append of the entry itself is still on its way.

/// Number of appends on their way from which no further one is sent.
const MAX_IN_FLIGHT_APPENDS: usize = 64;

/// Bytes of their commands from which none is.
const MAX_IN_FLIGHT_BYTES: usize = 256 << 10;

/// An append that is on its way.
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

/// Sends `requests` to a seat, and returns their results in the same order. The stream ends after
/// the first request that the follower has not taken in whole.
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

    /// Without zones an append returns at once, and what has gathered meanwhile shares a message.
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
        // On the urgent lane, a commit would overtake the entries that it follows.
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
