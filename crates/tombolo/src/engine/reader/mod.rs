//! Reading side of a link's lanes.

mod backlog;
pub(super) mod input;
mod reassembly;

use crate::clock::millis;
use crate::engine::Engine;
use crate::mesh::link::{Link, ReadingEnd};
use crate::patience::give_way;
use crate::table::RawTable;
use backlog::Backlog;
use input::{Input, LaneError};
use reassembly::Reassembly;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;
use tombolo_core::{
    Arrival, AtomicMessage, Dot, Event, Incarnation, Message, OpRef, SyncBody, TableId,
};
use tombolo_wire::{Frame, LENGTH_BYTES};

/// Largest number of ops that are applied under one hold of a table's lock.
const BATCH: usize = 64;

/// Returns the frames of all complete packets at the front of `bytes`, and the length of these
/// packets.
fn frames(bytes: &[u8]) -> Result<(Vec<&[u8]>, usize), LaneError> {
    let mut frames = Vec::with_capacity(BATCH);
    let mut consumed = 0;
    while let Some((packet, length)) = tombolo_wire::split_packet(&bytes[consumed..])? {
        tombolo_wire::frames(packet, |frame| frames.push(frame))?;
        consumed += length;
    }
    Ok((frames, consumed))
}

/// Reads the data lane until it ends. Returns the reason.
pub(super) async fn run_data(engine: &Arc<Engine>, link: &Arc<Link>, end: ReadingEnd) -> LaneError {
    let mut backlog = Backlog::new(engine, link, take_in);
    let ended = read_data(engine, link, end, &mut backlog).await;
    backlog.drain().await.err().unwrap_or(ended)
}

async fn read_data(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    end: ReadingEnd,
    backlog: &mut Backlog<'_>,
) -> LaneError {
    let mut input = Input::new(end, Arc::clone(engine.tables.memory()));
    let mut reassembly = Reassembly::new(Arc::clone(engine.tables.memory()));
    // Time at which the oldest incomplete packet began to arrive, or was last reported.
    let mut arriving = None;
    loop {
        // Process before reading, because the first bytes may have arrived with the handshake.
        if link.closed.is_cancelled() {
            // Another link has replaced this one. The unread ops must not be applied as the new
            // link's.
            return LaneError::Closed;
        }
        let pieces = link.counters.pieces_in.load(Relaxed);
        link.counters.applying.store(true, Relaxed);
        let oldest = reassembly.oldest_incomplete();
        let consumed = async {
            let (mut frames, consumed) = frames(input.unread())?;
            let complete = reassembly.collect(&mut frames)?;
            backlog.take_in(reassembly::splice(frames, &complete)?).await.map(|()| consumed)
        };
        let consumed = consumed.await;
        reassembly.release();
        link.counters.applying.store(false, Relaxed);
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
        // The runtime makes this task yield now and then by itself. Pieces of syncs take so long to
        // apply that the task also yields after each read that had some.
        if link.counters.pieces_in.load(Relaxed) != pieces {
            give_way().await;
        }
        match input.read(link).await {
            Ok(true) => {}
            Ok(false) => continue,
            Err(error) => return error,
        }
        let now = link.activity.received();
        link.note_data_received(now);
        if now.since(*arriving.get_or_insert(now))
            >= millis(engine.links.timeouts().heartbeat_interval())
        {
            arriving = Some(now);
            link.say_busy();
            excuse(engine, link);
        }
    }
}

/// Notes that the messages of a link are late, because one of its nodes is busy.
fn excuse(engine: &Arc<Engine>, link: &Link) {
    engine.links.excuse(link);
    let event = Event::Arriving { from: link.incarnation };
    // On a task of its own, because the node machine may wait for a large transaction.
    let node = Arc::clone(engine);
    engine.life.runtime().spawn(async move { node.handle(event) });
}

/// Processes frames of the data lane.
fn take_in(engine: &Arc<Engine>, link: &Arc<Link>, frames: &[&[u8]]) -> Result<(), LaneError> {
    let began = Instant::now();
    let mut touched: Vec<RawTable> = Vec::new();
    let mut answers = false;
    let mut rest = frames;
    // The leader whose ops the peer passes on, and the number of their frames that are left.
    let mut relayed = (link.incarnation, 0);
    while let Some(first) = rest.first() {
        let (origin, most) = if relayed.1 > 0 { relayed } else { (link.incarnation, u64::MAX) };
        let table_of = |frame: &[u8]| tombolo_wire::op_key(frame).map(|(table, _)| table);
        let same = |table: TableId| {
            let ops = rest.iter().take(most.min(BATCH as u64) as usize);
            ops.take_while(|frame| table_of(frame) == Some(table)).count()
        };
        let count = table_of(first).map_or(0, same);
        // A frame that is not an op is processed on its own.
        let (ops, after) = rest.split_at(count.max(1));
        rest = after;
        relayed.1 = relayed.1.saturating_sub(ops.len() as u64);
        let taken = if count > 0 {
            take_in_ops(engine, link, origin, ops)?
        } else {
            let mut replaces = Vec::new();
            match tombolo_wire::decode_frame(first, origin, &mut replaces)? {
                Frame::Batch { table, ops } => {
                    take_in_batch(engine, link, (table, origin), &ops, first)
                }
                Frame::Relayed { origin, frames } if origin != engine.me().incarnation() => {
                    relayed = (origin, frames);
                    continue;
                }
                Frame::Ping { sent } => {
                    // A peer that has paused serves clients once it has the answer. So writers
                    // must wait for it again by then.
                    if engine.may_answer_ping(link) {
                        link.data.push_pong(sent);
                        answers = true;
                    }
                    continue;
                }
                Frame::Pong { sent } => {
                    link.on_fresh(sent);
                    continue;
                }
                other => {
                    on_frame(engine, link, other, first.len())?;
                    continue;
                }
            }
        };
        let Some(table) = taken else { continue };
        if !touched.iter().any(|known| known.is_same_table(&table)) {
            touched.push(table);
        }
    }
    // Acknowledgements are cumulative, so one for each table covers all of its ops.
    for table in &touched {
        if let Some(seq) = table.with(|machine| machine.ack_for(link.incarnation)) {
            link.send(&Message::Ack { table: table.id(), seq });
        }
    }
    if !touched.is_empty() {
        engine.links.applied().add(began.elapsed());
    }
    if answers || !touched.is_empty() {
        engine.mesh().flush_data(link);
    }
    Ok(())
}

/// Takes in ops of one table under one hold of its lock.
fn take_in_ops(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    origin: Incarnation,
    frames: &[&[u8]],
) -> Result<Option<RawTable>, LaneError> {
    let Some((id, _)) = tombolo_wire::op_key(frames[0]) else { return Ok(None) };
    // The table was dropped here while the ops were on their way.
    let Some(table) = engine.table(id) else { return Ok(None) };
    link.counters.ops_in.fetch_add(frames.len() as u64, Relaxed);
    // Load the keys' records into the CPU cache first, all at once and without the lock. This makes
    // the time under the lock a third shorter.
    let keys = frames.iter().filter_map(|frame| tombolo_wire::op_key(frame));
    table.records().touch(keys.map(|(_, key)| key));
    let arrival = table.take_in((origin, link.incarnation), frames)?;
    arrived(engine, link, &table, arrival);
    Ok(Some(table))
}

/// Takes in a batch: ops that readers see together.
fn take_in_batch(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    (table, origin): (TableId, Incarnation),
    ops: &[OpRef<'_>],
    frame: &[u8],
) -> Option<RawTable> {
    let table = engine.table(table)?;
    link.counters.ops_in.fetch_add(ops.len() as u64, Relaxed);
    // More records would displace each other from the cache before they are used.
    table.records().touch(ops.iter().take(BATCH).map(|op| op.key));
    let bytes = ops.iter().map(|op| op.key.len() + op.entry.value.map_or(0, <[u8]>::len)).sum();
    let arrival = table.hold(ops.len(), bytes, || {
        // Within the hold, or the node machine would wait for these steps with its lock held.
        if !table.records().collections().is_empty() {
            let make_room = |some: &[_]| table.peek(|machine| machine.make_room_for(some.len()));
            _ = ops.chunks(BATCH).all(make_room);
        }
        table.take_in_batch((origin, link.incarnation), ops, frame)
    });
    arrived(engine, link, &table, arrival);
    Some(table)
}

/// Requests a sync if ops of this link are missing.
fn arrived(engine: &Arc<Engine>, link: &Arc<Link>, table: &RawTable, arrival: Arrival) {
    match arrival {
        Arrival::InOrder => {}
        Arrival::Gap => engine.handle(Event::Gap { from: link.incarnation, table: table.id() }),
        // The ops that a paused table did not take are fetched by a sync after the pause.
        Arrival::Paused => {}
    }
}

fn decode<'a>(
    link: &Link,
    frame: &'a [u8],
    replaces: &'a mut Vec<Dot>,
) -> Result<Frame<'a>, LaneError> {
    Ok(tombolo_wire::decode_frame(frame, link.incarnation, replaces)?)
}

/// Handles a frame of `length` bytes that is not an op.
fn on_frame(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    decoded: Frame<'_>,
    length: usize,
) -> Result<(), LaneError> {
    if let Frame::Message(message) = &decoded {
        let table = message.table().map(|id| id.0);
        tracing::trace!(peer = link.peer.name, table, "receive: {message}");
    }
    match decoded {
        // The data lane handles ops and batches earlier, and no node sends them on the control
        // lane.
        Frame::Op { .. } | Frame::Batch { .. } | Frame::Relayed { .. } => {}
        // These frames belong on the lane for topics.
        Frame::Published { .. } | Frame::Subscribers(_) | Frame::Used { .. } => {}
        Frame::Ping { sent } => link.pong(sent),
        Frame::Pong { sent } => link.on_pong(sent),
        Frame::Strict(message) => {
            if !engine.links.receive_strict(link, message) {
                return Err(LaneError::Unreadable("a message about strict tables".to_owned()));
            }
        }
        Frame::Releases(told) => {
            engine.upgrade.on_releases(&engine.driver, &engine.links, link, told)
        }
        Frame::Busy => excuse(engine, link),
        Frame::Memory { used, limit } => *link.counters.memory.lock() = Some((used, limit)),
        Frame::Functions(tables) => link.functions.receive(tables),
        Frame::DumpAsk(ask) => link.dumps.on_ask(ask),
        Frame::DumpPart(part) => link.dumps.on_part(part),
        Frame::Message(Message::Ack { table, seq }) => {
            if let Some(table) = engine.table(table) {
                table.on_ack(link.incarnation, seq);
            }
        }
        // A leader serves requests without the node machine, so that they do not wait for its lock.
        Frame::Message(Message::Atomic { table, body: AtomicMessage::Request(request) })
            if engine.table(table).is_some_and(|table| table.access().leads()) =>
        {
            engine.serve(table, link.incarnation, request);
        }
        Frame::Taken { bytes } => {
            if link.on_taken(bytes) {
                engine.mesh().note_room();
            }
        }
        Frame::Message(message) => {
            let is_piece = is_piece(&message);
            touch(engine, &message);
            engine.handle(Event::Received { from: link.incarnation, message });
            if is_piece {
                link.took_piece(LENGTH_BYTES + length);
            }
        }
    }
    Ok(())
}

/// Returns true if the message is a piece of a sync's response.
fn is_piece(message: &Message) -> bool {
    let Message::Sync { body, .. } = message else { return false };
    matches!(body, SyncBody::Chunk(_) | SyncBody::Done(_))
}

/// Loads the records of a sync piece's keys into the CPU cache, as [`take_in_ops`] does for ops.
fn touch(engine: &Arc<Engine>, message: &Message) {
    if let Message::Sync { table, body: SyncBody::Chunk(chunk), .. } = message
        && let Some(table) = engine.table(*table)
    {
        table.records().touch(chunk.keys.iter().map(|found| &*found.key));
    }
}

/// Reads the control lane until it ends. Returns the reason.
pub(super) async fn run_control(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    end: ReadingEnd,
) -> LaneError {
    let take_in = |frame: &[u8]| match decode(link, frame, &mut Vec::new())? {
        // The envelope has an early copy of an item. The item itself comes on the topics lane.
        envelope @ Frame::Published { .. } => {
            engine.links.topics().on_frame(link, &envelope);
            Ok(())
        }
        other => on_frame(engine, link, other, frame.len()),
    };
    run_frames(engine, link, end, take_in).await
}

/// Reads the topics lane until it ends. Returns the reason.
pub(super) async fn run_topics(
    engine: &Arc<Engine>,
    link: &Arc<Link>,
    end: ReadingEnd,
) -> LaneError {
    let on_frame = |frame: &[u8]| match decode(link, frame, &mut Vec::new())? {
        Frame::Used { table, uses } => {
            engine.table(table).iter().for_each(|table| table.records().add_uses(&uses));
            Ok(())
        }
        other => engine.links.topics().on_frame(link, &other).ok_or_else(|| {
            LaneError::Unreadable(
                "a frame that belongs on another connection, or a damaged frame header".to_owned(),
            )
        }),
    };
    run_frames(engine, link, end, on_frame).await
}

/// Passes every frame of a lane to `take_in`, until the lane ends or a frame is refused.
async fn run_frames(
    engine: &Engine,
    link: &Arc<Link>,
    end: ReadingEnd,
    mut take_in: impl FnMut(&[u8]) -> Result<(), LaneError>,
) -> LaneError {
    let mut input = Input::new(end, Arc::clone(engine.tables.memory()));
    loop {
        // A read may end within a frame. The partial frame stays buffered for the next read.
        let consumed = match frames(input.unread()) {
            Ok((frames, consumed)) => {
                for frame in frames {
                    if let Err(error) = take_in(frame) {
                        return error;
                    }
                }
                consumed
            }
            Err(error) => return error,
        };
        input.consume(consumed);
        // The answers to all pings of one read share a packet.
        link.flush_control();
        if let Err(error) = input.read(link).await {
            return error;
        }
    }
}
