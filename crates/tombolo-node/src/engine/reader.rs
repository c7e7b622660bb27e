//! Reads the three connections of a link, and dispatches their *frames*, the encoded messages.
//!
//! The data connection carries ops, requests and syncs. The control connection carries small urgent
//! messages, and the topics connection carries pub/sub. A *piece* is a `Chunk` or the `End` of a
//! sync response.
//!
//! The data connection is the hot path. Suppose that one read brings 100 ops of the table `rooms`
//! from node A. [`process_frames`] applies them directly to the table, several under each lock, and
//! sends A one acknowledgement for all. The node machine is involved only if the ops reveal a gap,
//! and for other messages, such as those of a sync.
//!
//! # From bytes to frames
//!
//! Frames arrive in *packets*, which are checksummed groups of frames. [`InputBuffer`] reads from
//! the socket, decrypts the bytes if the link is encrypted, and keeps an incomplete packet until
//! its rest arrives.
//!
//! A large packet arrives in [`Fragment`]s, so that it does not delay other tables. Suppose that
//! node A sends a large value of the table `cache`, and a small write to `rooms` between its
//! fragments. Node B applies the small write at once, and collects the fragments in a
//! [`Reassembly`]. The frames of the large packet then take the place of its last fragment.
//!
//! Invariant: memory for a packet is allocated only as its bytes arrive, so a peer cannot exhaust
//! memory by announcing a size. Each packet is limited by [`max_packet_size`], whether or not it is
//! fragmented. All incomplete packets together have a limit as well.
//!
//! # The backlog
//!
//! A large transaction can lock `rooms` for seconds. If the reader waited for it, the ops of all
//! other tables would wait too. So [`Backlog`] diverts large frames, and the frames of a locked
//! table, to blocking tasks, while the reader goes on with the other tables.
//!
//! Invariant: the frames of one table are processed in the order of their arrival. Frames of
//! different tables may overtake each other, as far as [`FrameOrdering`] allows.

use super::Engine;
use crate::clock::{millis, monotonic};
use crate::memory::{Account, Memory};
use crate::scheduling::TimeSlice;
use crate::table::RawTable;
use crate::transport::link::{Link, ReadingEnd};
use crate::transport::security::{Forged, MAX_CLEAR, Opener};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{AtomicMessage, Event, Message, OpArrival, OpRef, SyncBody, TableId};
use tombolo_io::net::Stream;
use tombolo_io::task::{self, TaskSet};
use tombolo_store::ConcurrentStore;
use tombolo_wire::{
    DecodeError, DecodeProblem, Fragment, Frame, FrameOrdering, LENGTH_BYTES, MAX_FRAME, OpsBuffer,
    OpsFrame, PacketError, decode_frame, decode_ops, packet_size, split_packet,
};

/// The initial capacity of the list of frames from one read.
const USUAL_FRAMES: usize = 64;

/// Size in bytes from which a frame with several records may take long to apply.
const LARGE_BYTES: usize = 32 << 10;

/// Number of records from which a frame may take long to apply, however small they are.
const LARGE_RECORDS: usize = 512;

/// The bytes of frames that may wait in the [`Backlog`]. Above this, the reader stops reading,
/// which delays all tables of the link.
const MAX_BACKLOG_BYTES: usize = 16 << 20;

/// Number of bytes that one read takes at most. A buffer returns to this size after a large frame.
const READ_BYTES: usize = 64 * 1024;

/// A read that yields no decrypted bytes yet must have at least this many bytes to count as
/// progress. See [`InputBuffer::read`].
const MIN_PROGRESS_BYTES: usize = 512;

/// The packet size that a node accepts however low its memory limit is. It fits a record of the
/// maximum size.
const MIN_PACKET_LIMIT: usize = MAX_FRAME + (1 << 20);

/// Bytes that are counted for each packet besides its buffer, so that tiny packets are limited too.
const PACKET_OVERHEAD: usize = 128;

/// Reads a link's data connection until it ends, and then waits until all received frames are
/// processed. Returns the reason for the end.
pub(crate) async fn run_data(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    end: ReadingEnd,
) -> ConnectionError {
    let mut backlog = Backlog::new(engine, link, process_frames);
    let ended = read_data(engine, link, end, &mut backlog).await;
    backlog.drain().await.err().unwrap_or(ended)
}

async fn read_data(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    end: ReadingEnd,
    backlog: &mut Backlog<'_>,
) -> ConnectionError {
    let mut input = InputBuffer::new(end, Arc::clone(engine.tables.memory()));
    let mut reassembly = Reassembly::new(Arc::clone(engine.tables.memory()));
    // The time at which the oldest incomplete packet began to arrive, or was last reported as slow.
    let mut arriving = None;
    let mut turn = TimeSlice::new(Duration::ZERO);
    loop {
        // Process before reading, because the first bytes may have arrived with the handshake.
        if link.is_closing() {
            // Another link has replaced this one. The unread ops must not be applied as the new
            // link's.
            return ConnectionError::Closed;
        }
        let pieces = link.pieces_in();
        link.set_applying(true);
        let oldest = reassembly.oldest_incomplete();
        let consumed = async {
            let (mut frames, consumed) = frames(input.unread())?;
            let complete = reassembly.collect(&mut frames)?;
            backlog.process(splice(frames, &complete)?).await.map(|()| consumed)
        };
        let consumed = consumed.await;
        reassembly.release();
        link.set_applying(false);
        match consumed {
            Ok(0) => {}
            Ok(consumed) => {
                input.consume(consumed);
                if oldest.is_none() || oldest != reassembly.oldest_incomplete() {
                    arriving = None;
                }
            }
            Err(error) => return error,
        }
        // Tokio makes this task yield now and then by itself. But the chunks of a sync take so long
        // to apply that the task also yields after a read that contained one.
        if link.pieces_in() != pieces {
            turn.yield_if_over().await;
        }
        match input.read(link).await {
            Ok(true) => {}
            Ok(false) => continue,
            Err(error) => return error,
        }
        let now = link.activity().received();
        link.note_data_received(now);
        if now.since(*arriving.get_or_insert(now))
            >= millis(engine.links.timeouts().heartbeat_interval())
        {
            arriving = Some(now);
            link.send_busy();
            note_busy(engine, link);
        }
    }
}

/// Notes that the messages of a link are late because one of its nodes is busy, so that the delay
/// does not count as a failure.
fn note_busy(engine: &Arc<Engine>, link: &Link) {
    engine.links.extend_grace(link);
    let event = Event::Arriving { from: link.incarnation() };
    // Use another task, because locking the node machine may have to wait for a large transaction.
    let node = Arc::clone(engine);
    engine.lifecycle.runtime().spawn(async move { node.handle(event) });
}

/// Processes frames of the data connection in order, and then acknowledges their ops.
fn process_frames(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    frames: &[&[u8]],
) -> Result<(), ConnectionError> {
    let began = Instant::now();
    let mut touched: Vec<RawTable> = Vec::new();
    let mut has_pongs = false;
    let mut buffer = OpsBuffer::default();
    let mut rest = frames;
    while let Some((first, later)) = rest.split_first() {
        rest = later;
        let taken = match decode_frame(first)? {
            Frame::Ops(ops) => {
                let similar = gather_ops(ops, &mut rest);
                apply_ops(engine, link, &similar, &mut buffer)?
            }
            Frame::Ping { sent } => {
                // A peer whose process was suspended pings this node, and serves clients again once
                // it has the reply. From then on it must miss no acknowledged write.
                // `may_reply_to_ping` therefore makes this node's writers wait for the peer again
                // before the reply is sent.
                if engine.may_reply_to_ping(link) {
                    link.data().push_pong(sent);
                    has_pongs = true;
                }
                continue;
            }
            Frame::Pong { sent } => {
                link.on_data_pong(sent);
                continue;
            }
            other => {
                on_frame(engine, link, other, first.len())?;
                continue;
            }
        };
        let Some(table) = taken else { continue };
        if !touched.iter().any(|known| known.is_same_table(&table)) {
            touched.push(table);
        }
    }
    // Acknowledgements are cumulative, so one for each table covers all of its ops.
    for table in &touched {
        if let Some(seq) = table.with_core(|core| core.ack_for(link.incarnation())) {
            link.send(&Message::Ack { table: table.id(), seq });
        }
    }
    if !touched.is_empty() {
        engine.links.applied().add(began.elapsed());
    }
    if has_pongs || !touched.is_empty() {
        engine.mesh().flush_data(link);
    }
    Ok(())
}

/// Returns `first`, together with the frames at the front of `rest` that can be applied under the
/// same lock of the table, and removes those frames from `rest`. This saves much locking if clients
/// do not pipeline, because each of their commands then arrives in a frame of its own.
fn gather_ops<'f>(first: OpsFrame<'f>, rest: &mut &[&'f [u8]]) -> Vec<OpsFrame<'f>> {
    let mut gathered = Vec::with_capacity(RawTable::RECORDS_PER_LOCK.min(1 + rest.len()));
    gathered.push(first);
    let mut records = first.records();
    while let Some((frame, later)) = rest.split_first()
        && let Ok(Some(next)) = OpsFrame::parse(frame)
        && (next.table(), next.relayed_for()) == (first.table(), first.relayed_for())
        && records + next.records() <= RawTable::RECORDS_PER_LOCK
    {
        records += next.records();
        gathered.push(next);
        *rest = later;
    }
    gathered
}

/// Validates and applies `frames`, which have the same table and origin. Returns that table.
fn apply_ops(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    frames: &[OpsFrame<'_>],
    buffer: &mut OpsBuffer,
) -> Result<Option<RawTable>, ConnectionError> {
    let origin = frames[0].relayed_for().unwrap_or(link.incarnation());
    // This node already has all of its own writes, so it ignores relayed copies of them.
    if origin == engine.me().incarnation() {
        return Ok(None);
    }
    // The table was dropped here while the ops were on their way.
    let Some(table) = engine.table(frames[0].table()) else { return Ok(None) };
    let limit = max_packet_size(engine.tables.memory());
    let decoded = decode_ops(frames, link.incarnation(), limit, buffer)?;
    link.note_ops_in(decoded.records().len() as u64);
    let apply = |transactions: &[&[OpRef<'_>]]| {
        sync_if_gap(
            engine,
            link,
            &table,
            table.apply_transactions((origin, link.incarnation()), transactions),
        );
    };
    let mut pending = Vec::with_capacity(RawTable::RECORDS_PER_LOCK.min(decoded.records().len()));
    let mut pending_records = 0;
    for records in decoded.transactions() {
        if pending_records > 0 && pending_records + records.len() > RawTable::RECORDS_PER_LOCK {
            apply(&pending);
            pending.clear();
            pending_records = 0;
        }
        pending.push(records);
        pending_records += records.len();
    }
    apply(&pending);
    Ok(Some(table))
}

/// Requests a sync from the peer if `arrival` shows a gap: the ops that were just applied depend on
/// a write that this node lacks.
fn sync_if_gap(engine: &Arc<Engine>, link: &Arc<Link>, table: &RawTable, arrival: OpArrival) {
    match arrival {
        OpArrival::InOrder => {}
        OpArrival::Gap => engine.handle(Event::Gap { from: link.incarnation(), table: table.id() }),
        // A paused table has discarded the ops. A sync fetches them after the pause.
        OpArrival::Paused => {}
    }
}

/// Handles a frame of `length` bytes that is not an op.
fn on_frame(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    decoded: Frame<'_>,
    length: usize,
) -> Result<(), ConnectionError> {
    if let Frame::Message(message) = &decoded {
        let table = message.table().map(|id| id.0);
        tracing::trace!(peer = link.peer().name, table, "receive: {message}");
    }
    match decoded {
        // Ops on the data connection are handled before this call, and no node sends ops on the
        // control connection.
        Frame::Ops(_) => {}
        // These frames belong on the topics connection.
        Frame::Published { .. } | Frame::Subscribers(_) | Frame::KeyUsage { .. } => {}
        Frame::Ping { sent } => link.pong(sent),
        Frame::Pong { sent } => link.on_pong(sent),
        Frame::Strict(message) => {
            if !engine.links.receive_strict(link, message) {
                return Err(ConnectionError::Unreadable(
                    "a message about strict tables".to_owned(),
                ));
            }
        }
        Frame::Releases(releases) => {
            engine.upgrade.on_releases(&engine.machine, &engine.links, link, releases)
        }
        Frame::Busy => note_busy(engine, link),
        Frame::Memory { used, limit } => link.set_peer_memory(used, limit),
        Frame::Functions(tables) => link.functions().receive(tables),
        Frame::DumpRequest(request) => link.dumps().on_request(request),
        Frame::DumpPart(part) => link.dumps().on_part(part),
        Frame::Message(Message::Ack { table, seq }) => {
            if let Some(table) = engine.table(table) {
                table.on_ack(link.incarnation(), seq);
            }
        }
        // A leader serves requests without the node machine, so that they do not wait for its
        // lock.
        Frame::Message(Message::Atomic { table, body: AtomicMessage::Request(request) })
            if engine.table(table).is_some_and(|table| table.access().leads()) =>
        {
            engine.serve(table, link.incarnation(), request);
        }
        Frame::SyncProcessed { bytes } => {
            if link.on_sync_processed(bytes) {
                engine.mesh().note_sync_capacity();
            }
        }
        Frame::Message(message) => {
            let is_piece = is_piece(&message);
            ConcurrentStore::check_pages(&message)
                .map_err(|_| ConnectionError::Unreadable("a page of a collection".to_owned()))?;
            prefetch_keys(engine, &message);
            engine.handle(Event::Received { from: link.incarnation(), message });
            if is_piece {
                link.note_piece_processed(LENGTH_BYTES + length);
            }
        }
    }
    Ok(())
}

/// Returns true if the message is a *piece* of a sync response: a `Chunk` of versions, or the final
/// `End`. The sender's flow control counts only these.
fn is_piece(message: &Message) -> bool {
    let Message::Sync { body, .. } = message else { return false };
    matches!(body, SyncBody::Chunk(_) | SyncBody::End(_))
}

/// If `message` is a chunk of a sync, prefetches this node's records for the chunk's keys into the
/// CPU cache, so that the merge is faster.
fn prefetch_keys(engine: &Arc<Engine>, message: &Message) {
    if let Message::Sync { table, body: SyncBody::Chunk(chunk), .. } = message
        && let Some(table) = engine.table(*table)
    {
        table.records().prefetch_keys(chunk.keys.iter().map(|found| &*found.key));
    }
}

/// Reads the control connection until it ends. Returns the reason.
pub(crate) async fn run_control(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    end: ReadingEnd,
) -> ConnectionError {
    let process = |frame: &[u8]| match decode_frame(frame)? {
        // A pub/sub frame on the control connection is an extra copy that is meant to arrive early.
        // The original follows on the topics connection.
        envelope @ Frame::Published { .. } => {
            engine.links.topics().on_frame(link, &envelope);
            Ok(())
        }
        other => on_frame(engine, link, other, frame.len()),
    };
    run_frames(engine, link, end, process).await
}

/// Reads the topics connection until it ends. Returns the reason.
pub(crate) async fn run_topics(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    end: ReadingEnd,
) -> ConnectionError {
    let on_frame = |frame: &[u8]| match decode_frame(frame)? {
        Frame::KeyUsage { table, uses } => {
            engine.table(table).iter().for_each(|table| table.records().add_uses(&uses));
            Ok(())
        }
        other => engine.links.topics().on_frame(link, &other).ok_or_else(|| {
            ConnectionError::Unreadable(
                "a frame that belongs on another connection, or a damaged frame header".to_owned(),
            )
        }),
    };
    run_frames(engine, link, end, on_frame).await
}

/// Passes every frame of a connection to `process`, until the connection ends or a frame is
/// refused.
async fn run_frames(
    engine: &Engine,
    link: &Arc<Link>,
    end: ReadingEnd,
    mut process: impl FnMut(&[u8]) -> Result<(), ConnectionError>,
) -> ConnectionError {
    let mut input = InputBuffer::new(end, Arc::clone(engine.tables.memory()));
    loop {
        // A read may end within a frame. The partial frame stays buffered for the next read.
        let consumed = match frames(input.unread()) {
            Ok((frames, consumed)) => {
                for frame in frames {
                    if let Err(error) = process(frame) {
                        return error;
                    }
                }
                consumed
            }
            Err(error) => return error,
        };
        input.consume(consumed);
        // The replies to all pings of one read share a packet.
        link.flush_control();
        if let Err(error) = input.read(link).await {
            return error;
        }
    }
}

/// Returns the encoded messages (*frames*) in all complete packets at the front of `bytes`, and the
/// length of these packets. A *packet* is a group of frames with one checksum.
fn frames(bytes: &[u8]) -> Result<(Vec<&[u8]>, usize), ConnectionError> {
    let mut frames = Vec::with_capacity(USUAL_FRAMES);
    let mut consumed = 0;
    while let Some((packet, length)) = tombolo_wire::split_packet(&bytes[consumed..])? {
        tombolo_wire::frames(packet, |frame| frames.push(frame))?;
        consumed += length;
    }
    Ok((frames, consumed))
}

type ProcessResult = Result<(), ConnectionError>;

/// Processes frames of a link.
type ProcessFrames = fn(&Arc<Engine>, &Arc<Link>, &[&[u8]]) -> ProcessResult;

/// The frames that blocking tasks process instead of the reader, by their table. The frames under
/// `None`, such as pongs, must wait for the earlier ops of all tables.
type DivertedFrames = BTreeMap<Option<TableId>, Vec<Vec<u8>>>;

/// The frames of one link that blocking tasks process, so that the reader need not wait for them.
struct Backlog<'a> {
    engine: &'a Arc<Engine>,
    link: &'a Arc<Link>,
    process: ProcessFrames,
    /// Each task returns the size of its frames.
    tasks: TaskSet<Result<usize, ConnectionError>>,
    /// For each table, a token that is cancelled when the latest task with that table's frames has
    /// finished. The table's next task waits for the token, which keeps the frames in order. The
    /// key `None` is for frames that must follow the ops of all tables.
    ends: BTreeMap<Option<TableId>, CancellationToken>,
    /// The size of the frames of all tasks that have not been joined yet.
    bytes: usize,
    /// The bytes of frames in the largest task since the backlog was last empty. This is added to
    /// [`MAX_BACKLOG_BYTES`], so that one huge transaction does not stop the reader.
    largest: usize,
}

impl<'a> Backlog<'a> {
    fn new(engine: &'a Arc<Engine>, link: &'a Arc<Link>, process: ProcessFrames) -> Self {
        let tasks = TaskSet::default();
        Backlog { engine, link, process, tasks, ends: BTreeMap::new(), bytes: 0, largest: 0 }
    }

    /// Processes `frames` on the reader's task, except those that would block the reader. Those go
    /// to blocking tasks; see [`Backlog::divert`].
    async fn process(&mut self, mut frames: Vec<&[u8]>) -> ProcessResult {
        let diverted = self.divert(&mut frames).await?;
        (self.process)(self.engine, self.link, &frames)?;
        // Start the tasks only now, because their frames may have to follow frames that were just
        // processed. The key `None` has the frames that must follow the ops of all tables. In
        // reverse order it comes last, so its task waits for all the others.
        diverted.into_iter().rev().for_each(|(table, frames)| self.push(table, frames));
        Ok(())
    }

    /// Removes and returns the frames that a blocking task must process: large frames, and the
    /// frames of a table that is locked or whose earlier frames still wait. If the backlog is full,
    /// waits first until it has shrunk.
    async fn divert(&mut self, frames: &mut Vec<&[u8]>) -> Result<DivertedFrames, ConnectionError> {
        self.ends.retain(|_, end| !end.is_cancelled());
        if self.ends.is_empty() {
            self.drain().await?;
        }
        // Wait only until the backlog is below its limit. Emptying it may take seconds, and all
        // tables wait meanwhile.
        while self.bytes > MAX_BACKLOG_BYTES + self.largest
            && let Some(task) = self.tasks.join_next().await
        {
            let size = task_result(task)?;
            assert!(size <= self.bytes, "the frames of every task were counted");
            self.bytes -= size;
        }
        let mut diverted = DivertedFrames::default();
        let is_unblocked = self.ends.is_empty() && !self.engine.tables.has_long_lock();
        if is_unblocked && !frames.iter().any(|frame| is_large(frame)) {
            return Ok(diverted);
        }
        if frames.iter().any(|frame| FrameOrdering::of(frame) == FrameOrdering::Everything) {
            return self.drain().await.map(|()| diverted);
        }
        let is_locked = |id| self.engine.table(id).is_some_and(|it| it.congestion().is_contended());
        frames.retain(|frame| {
            let has_queue = |id| self.ends.contains_key(&id) || diverted.contains_key(&id);
            let queue = match FrameOrdering::of(frame) {
                FrameOrdering::Table(id)
                    if has_queue(Some(id)) || is_large(frame) || is_locked(id) =>
                {
                    Some(id)
                }
                FrameOrdering::Ops => None,
                FrameOrdering::Table(_) | FrameOrdering::Nothing | FrameOrdering::Everything => {
                    return true;
                }
            };
            diverted.entry(queue).or_default().push(frame.to_vec());
            false
        });
        Ok(diverted)
    }

    /// Starts a task that processes `frames` after the earlier tasks of `table`, or of all tables
    /// for `None`.
    fn push(&mut self, table: Option<TableId>, frames: Vec<Vec<u8>>) {
        assert!(!frames.is_empty(), "a task has frames to process");
        let size = frames.iter().map(|frame| size_of_val(frame) + frame.len()).sum();
        self.bytes += size;
        self.largest = self.largest.max(size);
        let Backlog { engine, link, process, .. } = *self;
        let account = Account::of_peers(engine.tables.memory());
        let _ = account.set_usage(size);
        let engine = Arc::clone(engine);
        let link = Arc::clone(link);
        let work = move || {
            let _account = account;
            // The ops of a link that was replaced must not be applied as the new link's.
            if link.is_closing() {
                return Err(ConnectionError::Closed);
            }
            process(&engine, &link, &frames.iter().map(Vec::as_slice).collect::<Vec<_>>())
        };
        let earlier = self.ends.iter().filter(|(queue, _)| table.is_none() || **queue == table);
        let earlier: Vec<CancellationToken> = earlier.map(|(_, end)| end.clone()).collect();
        let end = CancellationToken::new();
        self.ends.insert(table, end.clone());
        self.tasks.spawn(async move {
            let _end = end.drop_guard();
            for end in earlier {
                end.cancelled().await;
            }
            task_result(task::spawn_blocking(work).await).map(|()| size)
        });
    }

    /// Waits until all frames are processed.
    async fn drain(&mut self) -> ProcessResult {
        self.ends.clear();
        self.bytes = 0;
        self.largest = 0;
        while let Some(task) = self.tasks.join_next().await {
            task_result(task)?;
        }
        Ok(())
    }
}

fn is_large(frame: &[u8]) -> bool {
    // An invalid frame is refused when it is processed.
    let records = OpsFrame::parse(frame).ok().flatten().map_or(0, |ops| ops.records());
    records >= LARGE_RECORDS || records > 1 && frame.len() >= LARGE_BYTES
}

/// Returns the result of a task, and passes its panic on.
fn task_result<T>(
    task: Result<Result<T, ConnectionError>, JoinError>,
) -> Result<T, ConnectionError> {
    task.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(ConnectionError::Closed),
    })
}

/// The reason why reading from a connection has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("the peer closed the connection")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Packet(#[from] PacketError),
    #[error(transparent)]
    Forged(#[from] Forged),
    #[error("the peer sent a message that this release cannot read: {0}")]
    Unreadable(String),
    #[error(
        "the peer sent {0} bytes in one transaction, request or reply, which is more than fits \
         into this node's memory; a sync will copy the writes one by one instead. Give all nodes \
         the same memory limit"
    )]
    TooLarge(usize),
}

impl From<DecodeError> for ConnectionError {
    fn from(error: DecodeError) -> ConnectionError {
        match error.problem {
            DecodeProblem::Expands { size } => ConnectionError::TooLarge(size),
            _ => ConnectionError::Unreadable(error.to_string()),
        }
    }
}

impl ConnectionError {
    /// Returns true if the peer has sent invalid data, and so should be banned. These errors occur
    /// behind a valid checksum, so neither the network nor a timeout can have caused them.
    pub(crate) fn is_fault(&self) -> bool {
        matches!(
            self,
            ConnectionError::Unreadable(_) | ConnectionError::Packet(PacketError::Frames)
        )
    }
}

/// Returns the size in bytes of the largest packet that this node accepts. The same limit applies
/// to the decoded records of a frame of ops.
fn max_packet_size(memory: &Memory) -> usize {
    let limit = memory.limit().and_then(|limit| usize::try_from(limit).ok());
    limit.unwrap_or(usize::MAX).max(MIN_PACKET_LIMIT)
}

/// Fails if a packet of `size` bytes is too large for the memory limit of this node.
fn check_packet_size(size: usize, memory: &Memory) -> Result<(), ConnectionError> {
    if size > max_packet_size(memory) {
        return Err(ConnectionError::TooLarge(size));
    }
    Ok(())
}

/// Buffer for the bytes of a connection that were received but not processed yet.
pub(crate) struct InputBuffer {
    stream: Stream,
    /// Decryption, if the link is encrypted.
    decryption: Option<Decryption>,
    /// The memory limit of the node, which is also the limit of a packet.
    memory: Arc<Memory>,
    /// Counts the buffer of a large packet, and the copy that is decoded from it, against the
    /// node's memory limit.
    account: Account,
    bytes: Vec<u8>,
    /// Normal size of the buffer, to which it shrinks after a large packet.
    normal_size: usize,
    /// Invariant: `start <= end <= bytes.len()`. The unread bytes are those from `start` to `end`.
    start: usize,
    end: usize,
}

/// Decryption state, with the bytes of an incomplete encrypted record.
struct Decryption {
    opener: Opener,
    ciphertext: Vec<u8>,
}

impl InputBuffer {
    pub(crate) fn new((stream, opener): ReadingEnd, memory: Arc<Memory>) -> InputBuffer {
        // Leave extra space for decryption, which works in blocks of up to `MAX_CLEAR` bytes. One
        // read may complete a block that began earlier, and bring further blocks.
        let normal_size = if opener.is_some() { READ_BYTES + 2 * MAX_CLEAR } else { READ_BYTES };
        let mut bytes = vec![0; normal_size];
        let mut end = 0;
        let decryption = opener.map(|mut opener| {
            // TLS may have buffered data beyond the handshake. Any error shows up again at the next
            // read.
            _ = opener.open(&[], &mut bytes, &mut end);
            Decryption { opener, ciphertext: Vec::new() }
        });
        let account = Account::of_peers(&memory);
        InputBuffer { stream, decryption, memory, account, bytes, normal_size, start: 0, end }
    }

    /// Reads once from the socket. The buffer grows only for a packet that does not fit.
    ///
    /// Returns false if only a few bytes arrived, and they cannot be decrypted yet. The caller must
    /// not count such a read as a sign that the connection works. If the length of an encrypted
    /// block was corrupted in transit, this node may wait for the end of that block for minutes.
    pub(crate) async fn read(&mut self, link: &Link) -> Result<bool, ConnectionError> {
        let before = self.unread().len();
        let read = self.read_some(link).await;
        match &read {
            Err(ConnectionError::Closed) => {
                link.data().note_error(&io::ErrorKind::UnexpectedEof.into())
            }
            Err(ConnectionError::Io(error)) => link.data().note_error(error),
            _ => {}
        }
        Ok(read? >= MIN_PROGRESS_BYTES || self.unread().len() > before)
    }

    async fn read_some(&mut self, link: &Link) -> Result<usize, ConnectionError> {
        // A packet must be contiguous, so move the unread bytes to the front to make space for the
        // rest.
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            if self.bytes.len() > self.normal_size && self.end < self.normal_size {
                self.bytes.truncate(self.normal_size);
                self.bytes.shrink_to_fit();
                let _ = self.account.set_usage(0);
            }
        }
        // Grow early, so that the decrypted bytes fit. Otherwise decryption would grow the buffer
        // by itself, without the checks in `grow`.
        if self.bytes.len() - self.end <= self.normal_size - READ_BYTES {
            self.grow()?;
        }
        let count = match &mut self.decryption {
            None => {
                let count = self.stream.read(&mut self.bytes[self.end..]).await?;
                self.end += count;
                count
            }
            Some(decryption) => {
                let count = decryption.read(&mut self.stream).await?;
                decryption.open(&mut self.bytes, &mut self.end)?;
                count
            }
        };
        if count == 0 {
            return Err(ConnectionError::Closed);
        }
        link.note_bytes_in(count as u64);
        link.activity().note_received(monotonic());
        Ok(count)
    }

    /// Grows the buffer for more of an incomplete packet. The buffer at most doubles, so that a
    /// peer cannot reserve memory by announcing a size.
    fn grow(&mut self) -> Result<(), ConnectionError> {
        let size = packet_size(self.unread())?.unwrap_or_default();
        check_packet_size(size, &self.memory)?;
        let grown = size.saturating_add(self.normal_size).min(2 * self.bytes.len());
        let more = grown.saturating_sub(self.bytes.len());
        let _ = self.account.set_usage_and_promise(grown, grown);
        self.bytes.try_reserve_exact(more).map_err(|_| ConnectionError::TooLarge(size))?;
        self.bytes.resize(self.bytes.len() + more, 0);
        Ok(())
    }

    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Marks `count` of the unread bytes as processed.
    pub(crate) fn consume(&mut self, count: usize) {
        debug_assert!(count <= self.end - self.start, "only bytes that were read are consumed");
        self.start += count;
    }
}

impl Decryption {
    async fn read(&mut self, stream: &mut Stream) -> io::Result<usize> {
        self.ciphertext.reserve(READ_BYTES);
        stream.take(READ_BYTES as u64).read_buf(&mut self.ciphertext).await
    }

    /// Decrypts all complete records, and appends them to the first `end` bytes of `clear`.
    fn open(&mut self, clear: &mut Vec<u8>, end: &mut usize) -> Result<(), ConnectionError> {
        let opened = self.opener.open(&self.ciphertext, clear, end)?;
        self.ciphertext.drain(..opened);
        Ok(())
    }
}

/// A large packet that was sent in several parts (*fragments*), and whose last fragment has
/// arrived.
struct CompletePacket {
    /// The index at which [`splice`] inserts this packet's frames among the other frames of the
    /// same read. It is the number of ordinary frames, not fragments, that came before the packet's
    /// last fragment.
    position: usize,
    bytes: Vec<u8>,
}

/// Collects the *fragments* on one connection until their packets are complete. A sender cuts a
/// large packet into fragments, so that the messages of other tables can pass between them.
struct Reassembly {
    memory: Arc<Memory>,
    account: Account,
    /// The bytes that have arrived, by the number of their packet.
    incomplete: BTreeMap<u64, Vec<u8>>,
    /// The memory of `incomplete`.
    incomplete_bytes: usize,
    /// The bytes that `account` counts against the memory limit: `incomplete_bytes`, plus the
    /// complete packets whose frames are being applied.
    accounted_bytes: usize,
}

impl Reassembly {
    fn new(memory: Arc<Memory>) -> Reassembly {
        let account = Account::of_peers(&memory);
        let incomplete = BTreeMap::new();
        Reassembly { memory, account, incomplete, incomplete_bytes: 0, accounted_bytes: 0 }
    }

    /// Returns the number of the packet that has been arriving for the longest time.
    fn oldest_incomplete(&self) -> Option<u64> {
        self.incomplete.keys().next().copied()
    }

    /// Removes the fragments from `frames`, and returns the packets that they complete. Pass both
    /// to [`splice`], and call [`Reassembly::release`] once the frames are applied.
    fn collect(&mut self, frames: &mut Vec<&[u8]>) -> Result<Vec<CompletePacket>, ConnectionError> {
        let mut complete = Vec::new();
        let mut kept = 0;
        for index in 0..frames.len() {
            if let Some(fragment) = Fragment::decode(frames[index])? {
                let packet = self.add(fragment)?;
                complete.extend(packet.map(|bytes| CompletePacket { position: kept, bytes }));
            } else {
                frames[kept] = frames[index];
                kept += 1;
            }
        }
        frames.truncate(kept);
        Ok(complete)
    }

    /// Stops counting the memory of the complete packets.
    fn release(&mut self) {
        if self.accounted_bytes != self.incomplete_bytes {
            self.set_accounted(self.incomplete_bytes);
        }
    }

    fn set_accounted(&mut self, bytes: usize) {
        self.accounted_bytes = bytes;
        // The second argument reserves as many bytes again, for the copy that will be decoded. The
        // call cannot fail: only the accounts of clients are closed when memory runs out.
        let _ = self.account.set_usage_and_promise(bytes, bytes);
    }

    /// Adds a fragment, and returns its packet if that is complete now.
    fn add(&mut self, fragment: Fragment<'_>) -> Result<Option<Vec<u8>>, ConnectionError> {
        let mut bytes = self.incomplete.remove(&fragment.packet).unwrap_or_default();
        let header = if bytes.is_empty() { fragment.bytes } else { &bytes };
        // The packet that carried this fragment had a valid checksum, so an invalid header is the
        // sender's fault, and not the network's.
        let size = packet_size(header).ok().flatten().ok_or(PacketError::Frames)?;
        let length = bytes.len() + fragment.bytes.len();
        if length > size {
            return Err(PacketError::Frames.into());
        }
        if length > bytes.capacity() {
            self.grow(&mut bytes, size.min(2 * length), size)?;
        }
        bytes.extend_from_slice(fragment.bytes);
        if length < size {
            self.incomplete.insert(fragment.packet, bytes);
            return Ok(None);
        }
        self.incomplete_bytes -= memory_of(&bytes);
        Ok(Some(bytes))
    }

    /// Raises the `capacity` of the buffer for a packet of `size` bytes.
    fn grow(
        &mut self,
        bytes: &mut Vec<u8>,
        capacity: usize,
        size: usize,
    ) -> Result<(), ConnectionError> {
        check_packet_size(size, &self.memory)?;
        let before = memory_of(bytes);
        bytes
            .try_reserve_exact(capacity - bytes.len())
            .map_err(|_| ConnectionError::TooLarge(size))?;
        let growth = memory_of(bytes) - before;
        self.incomplete_bytes += growth;
        self.set_accounted(self.accounted_bytes + growth);
        // Limit all incomplete packets together too. Allow `MIN_PACKET_LIMIT` bytes extra, because
        // one packet may reach the limit by itself, and the packets of other tables must still fit.
        check_packet_size(self.incomplete_bytes.saturating_sub(MIN_PACKET_LIMIT), &self.memory)
    }
}

fn memory_of(packet: &Vec<u8>) -> usize {
    if packet.capacity() == 0 { 0 } else { packet.capacity() + PACKET_OVERHEAD }
}

/// Inserts the frames of each `complete` packet into `frames`, where its last fragment was.
fn splice<'a>(
    frames: Vec<&'a [u8]>,
    complete: &'a [CompletePacket],
) -> Result<Vec<&'a [u8]>, ConnectionError> {
    if complete.is_empty() {
        return Ok(frames);
    }
    let mut spliced = Vec::with_capacity(frames.len() + complete.len());
    let mut copied = 0;
    for packet in complete {
        spliced.extend_from_slice(&frames[copied..packet.position]);
        copied = packet.position;
        let (content, _) = split_packet(&packet.bytes)?.expect("the packet is complete");
        tombolo_wire::frames(content, |frame| spliced.push(frame))?;
    }
    spliced.extend_from_slice(&frames[copied..]);
    Ok(spliced)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tombolo_wire::{LENGTH_BYTES, encode_ping};

    fn ping(sent: u64) -> Vec<u8> {
        let mut frame = Vec::new();
        encode_ping(&mut frame, sent);
        frame.split_off(LENGTH_BYTES)
    }

    /// Returns a packet with two pings.
    fn packet(first: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        let write = |out: &mut Vec<u8>| (first..first + 2).for_each(|sent| encode_ping(out, sent));
        tombolo_wire::packet(&mut bytes, write);
        bytes
    }

    fn fragment(packet: u64, bytes: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        Fragment { packet, bytes }.encode(&mut frame);
        frame.split_off(LENGTH_BYTES)
    }

    fn read(
        reassembly: &mut Reassembly,
        frames: &[Vec<u8>],
    ) -> Result<Vec<Vec<u8>>, ConnectionError> {
        let mut frames = frames.iter().map(Vec::as_slice).collect();
        let complete = reassembly.collect(&mut frames)?;
        reassembly.release();
        Ok(splice(frames, &complete)?.into_iter().map(<[u8]>::to_vec).collect())
    }

    #[test]
    fn the_frames_of_a_packet_replace_its_last_fragment() {
        let mut reassembly = Reassembly::new(Arc::new(Memory::new(None)));
        let [one, two] = [10, 20].map(packet);
        let first = [fragment(1, &one[..20]), ping(1), fragment(2, &two[..16])];
        assert_eq!(read(&mut reassembly, &first).unwrap(), [ping(1)]);
        assert_eq!(reassembly.oldest_incomplete(), Some(1));
        let second = [ping(2), fragment(2, &two[16..]), fragment(1, &one[20..]), ping(3)];
        assert_eq!(read(&mut reassembly, &second).unwrap(), [2, 20, 21, 10, 11, 3].map(ping));
        assert_eq!((reassembly.oldest_incomplete(), reassembly.accounted_bytes), (None, 0));
    }

    #[test]
    fn fragments_without_a_header_or_beyond_their_packet_are_the_fault_of_the_peer() {
        let too_long = [packet(1), vec![0]].concat();
        for bytes in [&too_long[..], &too_long[..15], &[7; 40]] {
            let mut reassembly = Reassembly::new(Arc::new(Memory::new(None)));
            assert!(read(&mut reassembly, &[fragment(1, bytes)]).unwrap_err().is_fault());
        }
    }
}
