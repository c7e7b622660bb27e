//! Accepting links that other nodes dial.

use super::strangers::Strangers;
use crate::engine::Engine;
use crate::engine::parts::life::Life;
use crate::mesh::handshake::{HandshakeError, Peer};
use crate::mesh::link::{Connections, Link};
use crate::mesh::security::{self, Connection};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::DropGuard;
use tombolo_core::Incarnation;
use tombolo_platform::net::{Listener, Stream};
use tombolo_wire::hello::{Hello, Lane, Refusal};

/// Largest number of connections that have not sent a byte yet: in total, and from one address.
const SILENT: (usize, usize) = (256, 64);

/// Time limit for the first byte of a connection.
const FIRST_BYTES: Duration = Duration::from_millis(500);

/// Largest number of handshakes under way: in total, and from one address.
const HANDSHAKES: (usize, usize) = (128, 64);

/// Time after a link's first lane within which its last lane must connect.
const LAST_LANE: Duration = Duration::from_secs(5);

/// Lanes that wait for the other lanes of their link, by peer and link number.
type Parts = Mutex<BTreeMap<(Incarnation, u64), BTreeMap<Lane, (Connection, Peer)>>>;

/// The port for other nodes. Fields are dropped in their order, so it is free when that is told.
pub(in crate::engine) struct Port {
    listener: Listener,
    _freed: DropGuard,
}

impl Port {
    pub(in crate::engine) fn new(life: &Life, listener: Listener) -> Port {
        Port { listener, _freed: life.hold_port() }
    }
}

/// Accepts links until the node ends.
pub(in crate::engine) async fn accept_links(engine: Arc<Engine>, port: Port) {
    let silent = Strangers::new(SILENT.0, SILENT.1);
    let speaking = Arc::new(Strangers::new(HANDSHAKES.0, HANDSHAKES.1));
    let parts = Arc::new(Parts::default());
    loop {
        let (stream, address) = match port.listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                let reason = format!(
                    "cannot accept a connection from a node: {error}. If this continues, raise \
                     the limit of open files (ulimit -Hn)"
                );
                // `refused` logs only the first of a series of equal errors.
                engine.admission.refused("any node", &reason);
                // The usual cause is a lack of file descriptors. Other connections will close and
                // free some. Until then, the next attempt would fail at once.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let engine = Arc::clone(&engine);
        let parts = Arc::clone(&parts);
        let speaking = Arc::clone(&speaking);
        let runtime = engine.life.runtime().clone();
        let waits = runtime.clone().spawn(async move {
            // A node sends its hello at once. A port scan sends nothing, and must not use up a
            // handshake slot.
            let spoke = tokio::time::timeout(FIRST_BYTES, stream.peek()).await;
            if !matches!(spoke, Ok(Ok(_))) {
                tracing::debug!(%address, "closed a connection that sent nothing in time");
                return;
            }
            let handshake = runtime.spawn(handshake(engine, parts, stream, address));
            speaking.admit(address.ip(), handshake.abort_handle());
        });
        silent.admit(address.ip(), waits.abort_handle());
    }
}

async fn handshake(engine: Arc<Engine>, parts: Arc<Parts>, stream: Stream, address: SocketAddr) {
    let Err(error) = lane(&engine, &parts, stream).await else { return };
    // These cases are normal and not worth a warning: a node dialled itself, a drill cut the link,
    // two dialled each other at once, or a port check closed the connection.
    let is_normal = match error.refusal() {
        None => !matches!(error, HandshakeError::Tls(_)),
        Some(refusal) => {
            matches!(refusal, Refusal::OneSelf | Refusal::Cut | Refusal::AlreadyLinked)
        }
    };
    if is_normal {
        tracing::debug!(%address, %error, "no link");
    } else {
        engine.admission.refused(&address.to_string(), &error.to_string());
    }
}

/// Does the handshake of one lane. The last lane of a link completes the link.
async fn lane(
    engine: &Arc<Engine>,
    parts: &Arc<Parts>,
    stream: Stream,
) -> Result<(), HandshakeError> {
    crate::mesh::tune(&stream, engine.links.timeouts().tcp_timeout());
    let admit = |hello: &Hello| engine.admission.admit(&engine.driver, &engine.links, hello);
    let (connection, peer) = security::accept(stream, engine.admission.local(), admit).await?;
    let key = (peer.id.incarnation(), peer.link);
    let mut waiting = parts.lock();
    // The lanes can complete in any order: the dialer does not wait for an answer to its
    // confirmation, and a lost packet can delay the first lane.
    let lanes = waiting.entry(key).or_default();
    let is_first = lanes.is_empty();
    lanes.insert(peer.lane, (connection, peer));
    if lanes.len() == Lane::ALL.len() {
        let lanes = waiting.remove(&key).unwrap_or_default();
        drop(waiting);
        link(engine, key.0, lanes);
    } else if is_first {
        let parts = Arc::clone(parts);
        engine.life.runtime().spawn(async move {
            tokio::time::sleep(LAST_LANE).await;
            // A completed link has already left the map. Link numbers are random, so this removes
            // no other link.
            parts.lock().remove(&key);
        });
    }
    Ok(())
}

/// Assembles a link from its lanes.
fn link(
    engine: &Arc<Engine>,
    dialled_by: Incarnation,
    mut lanes: BTreeMap<Lane, (Connection, Peer)>,
) {
    let mut take = |lane| lanes.remove(&lane);
    let (Some((data, peer)), Some((control, _)), Some((topics, _))) =
        (take(Lane::Data), take(Lane::Control), take(Lane::Topics))
    else {
        return;
    };
    let connections = Connections { data, control, topics };
    let (link, incoming) = Link::new(peer.id.clone(), dialled_by, connections, peer.outdated);
    engine.link_up(link, incoming, peer);
}
