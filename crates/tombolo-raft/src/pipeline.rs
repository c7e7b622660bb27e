//! Appends to one follower that do not wait for each other.
//!
//! With one append at a time, a far follower hears of a commit a whole round trip late: the
//! append of the entry itself is still on its way.

use crate::formats::AppendRange;
use crate::network::{Network, RpcRequest, RpcResponse, RpcResult, unreachable};
use crate::types::{MemberId, TypeConfig};
use futures_util::future::OptionFuture;
use futures_util::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use std::collections::VecDeque;
use tokio::sync::oneshot;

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
