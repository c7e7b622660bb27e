//! Dialling of links to other nodes.

use crate::engine::Engine;
use crate::engine::parts::discovery::names;
use crate::mesh::handshake::{HandshakeError, Peer};
use crate::mesh::link::{Connections, Link};
use crate::mesh::security::{self, Connection};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tombolo_core::{Event, Member, Met, NodeId};
use tombolo_platform::net::Stream;
use tombolo_platform::random;
use tombolo_platform::task::TaskSet;
use tombolo_wire::hello::{Lane, Refusal};

/// The time limit for the lookup of a name, and for a connection to each of its addresses.
const CONNECT: Duration = Duration::from_secs(3);

/// Pause between two attempts while the other side refuses this node's name.
const NAME_PAUSE: Duration = Duration::from_millis(250);

/// Time after which a handshake no longer counts as under way: the peer may be frozen.
const STRAGGLING: Duration = Duration::from_secs(1);

/// Result of an attempt: the node that answered, which may be this node itself, or the error.
type Dialled = Result<NodeId, HandshakeError>;

/// Tries once to link with each address that the node machine asks for, and reports the results.
pub(in crate::engine) async fn dial_addresses(
    engine: Arc<Engine>,
    mut addresses: UnboundedReceiver<String>,
) {
    while let Some(address) = addresses.recv().await {
        let dialler = Arc::clone(&engine);
        engine.spawn(async move {
            let dialled = dial_name(&dialler, &address).await;
            dialler.discovery.dialled(&address, &dialled);
            dialler.handle(Event::Dialled { address, met: met(dialled) });
        });
    }
}

/// Dials all addresses of a name at the same time. Returns the most informative result. From best
/// to worst: another node, a refusal, silence, a closed port, this node itself.
async fn dial_name(engine: &Arc<Engine>, name: &str) -> Dialled {
    let late = || unreachable("the DNS lookup timed out".to_owned());
    let found = tokio::time::timeout(CONNECT, names::addresses(name)).await;
    let found = found.map_err(|_| late())?.map_err(|error| unreachable(error.to_string()))?;
    let mut dials = TaskSet::default();
    for address in found {
        let dialler = Arc::clone(engine);
        dials.spawn(async move { dial_until_told(&dialler, address).await });
    }
    let weight = |dialled: &Dialled| match dialled {
        Ok(peer) if peer == engine.me() => 0,
        Ok(_) => 5,
        Err(HandshakeError::Closed(_)) => 1,
        Err(HandshakeError::Unreachable(_)) => 2,
        Err(error) if is_refusal(error) => 4,
        Err(_) => 3,
    };
    let mut results = Vec::new();
    while let Some(ended) = dials.join_next().await {
        results.extend(ended);
    }
    let best = results.into_iter().max_by_key(weight);
    best.unwrap_or_else(|| Err(unreachable("the host name has no address in DNS".to_owned())))
}

fn unreachable(cause: String) -> HandshakeError {
    HandshakeError::Unreachable(cause)
}

/// Translates the outcome of an attempt for the node machine.
fn met(dialled: Dialled) -> Met {
    match dialled {
        Ok(peer) => Met::Node(peer),
        Err(HandshakeError::Closed(_)) => Met::Closed,
        Err(HandshakeError::Unreachable(_)) => Met::Silence,
        Err(error) if matches!(error.refusal(), Some(Refusal::NotTombolo)) => Met::Stranger,
        Err(error) if is_refusal(&error) => Met::Refusal,
        Err(_) => Met::Process,
    }
}

/// Returns true if a handshake failed because of the set-up of two nodes, and not the network.
fn is_refusal(error: &HandshakeError) -> bool {
    match error.refusal() {
        // Fault injection stands for a broken network.
        Some(Refusal::Cut | Refusal::Damaged | Refusal::NotTombolo) => false,
        Some(_) => true,
        None => matches!(error, HandshakeError::Tls(_)),
    }
}

/// Dials an address, and retries while the refusal is temporary. That is the case if the other side
/// still counts an earlier process of this node as alive.
async fn dial_until_told(engine: &Arc<Engine>, address: SocketAddr) -> Dialled {
    loop {
        let offset = engine.driver.lock_for(None).clock().ahead();
        let dialled = match dial(engine, address).await {
            Err(HandshakeError::Refused { refusal: Refusal::OneSelf, .. }) => {
                Ok(engine.me().clone())
            }
            dialled => dialled,
        };
        engine.discovery.dialled(&address.to_string(), &dialled);
        let Err(error) = &dialled else { return dialled };
        explain(engine, address, error);
        if let Some(ahead) = time_ahead(error) {
            engine.handle(Event::TimeRefused { address: address.to_string(), ahead, offset });
        }
        let HandshakeError::RefusedByPeer { refusal, proved: true, .. } = error else {
            return dialled;
        };
        let Refusal::NameTaken { .. } = refusal else { return dialled };
        tokio::time::sleep(NAME_PAUSE).await;
    }
}

/// Logs why an attempt failed.
fn explain(engine: &Arc<Engine>, address: SocketAddr, error: &HandshakeError) {
    match (error.refusal(), error) {
        (_, HandshakeError::Tls(_) | HandshakeError::LargePackets) => {
            engine.admission.refused(&address.to_string(), &error.to_string());
        }
        (None | Some(Refusal::Cut), _) => {
            tracing::debug!(%address, %error, "no link");
        }
        (Some(refusal), _) => {
            engine.admission.refused(&address.to_string(), &error.to_string());
            // A refusal may stop this node, so it must come from a node that knows the secret.
            if matches!(error, HandshakeError::RefusedByPeer { proved: true, .. }) {
                on_refused(engine, refusal);
            }
        }
    }
}

/// Handles a refusal by a peer, which may stop this node.
fn on_refused(engine: &Arc<Engine>, refusal: &Refusal) {
    if let Refusal::NameTaken { .. } = refusal {
        engine.handle(Event::NameTaken { taken: true });
    }
    if let Some(reason) = engine.admission.refused_by_peer(&engine.driver, &engine.links, refusal) {
        engine.stop(reason);
    }
}

/// Returns the lead of the other side's clock over this node's, in milliseconds, if the clocks are
/// the reason for the refusal.
fn time_ahead(error: &HandshakeError) -> Option<i64> {
    // `ahead` describes the clock of the refused side. That is the peer's if this node refused.
    let (refusal, theirs) = match error {
        HandshakeError::Refused { refusal, .. } => (refusal, true),
        // This node adjusts its time by the result, so only an authenticated peer may be trusted.
        HandshakeError::RefusedByPeer { refusal, proved: true, .. } => (refusal, false),
        _ => return None,
    };
    let Refusal::ClockDrift { millis, ahead, .. } = refusal else { return None };
    let millis = i64::try_from(*millis).ok()?;
    Some(if *ahead == theirs { millis } else { -millis })
}

async fn connect(engine: &Engine, address: SocketAddr) -> Result<Stream, HandshakeError> {
    let connected =
        tokio::time::timeout(CONNECT, tombolo_platform::current().connect(address)).await;
    let late = |_| unreachable(format!("no reply within {} s", CONNECT.as_secs()));
    let stream = connected.map_err(late)?.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => HandshakeError::Closed(error),
        _ => unreachable(error.to_string()),
    })?;
    crate::mesh::tune(&stream, engine.links.timeouts().tcp_timeout());
    Ok(stream)
}

/// Dials a link as soon as few enough handshakes are under way.
async fn dial(engine: &Arc<Engine>, address: SocketAddr) -> Dialled {
    // Connect first, so that silent addresses never hold up the others.
    let first = connect(engine, address).await?;
    let (first, permit) = match engine.admission.gate().try_permit() {
        Some(permit) => (first, permit),
        None => {
            // The other side would close a connection that stays silent during the wait.
            drop(first);
            let permit = engine.admission.gate().permit().await;
            if let Some(peer) = engine.driver.linked_at(address) {
                return Ok(peer);
            }
            (connect(engine, address).await?, permit)
        }
    };
    let mut dialling = pin!(dial_link(engine, address, first));
    let early = tokio::time::timeout(STRAGGLING, &mut dialling).await;
    drop(permit);
    match early {
        Ok(dialled) => dialled,
        Err(_) => dialling.await,
    }
}

/// Makes all lanes of a link. `first` is the connection for the data lane.
async fn dial_link(engine: &Arc<Engine>, address: SocketAddr, first: Stream) -> Dialled {
    // The number tells the other side which lanes make up one link.
    let number: u64 = random();
    let members = |lane| move || Ok(engine.driver.members_for(lane));
    let (data, peer) =
        security::dial(first, engine.admission.local(), Lane::Data, number, members(Lane::Data))
            .await?;
    let is_linked = || engine.mesh().link(peer.id.incarnation()).is_some();
    if is_linked() {
        // The peer is already linked under another address. Returning its id maps this address to
        // it, too.
        return Ok(peer.id);
    }
    // This refusal depends on the peer's name, which is known only after the first handshake.
    engine.admission.gate().admit(&peer.id.name)?;
    let Some(turn) = engine.admission.gate().turn(peer.id.incarnation()) else {
        // Another task is making a link to the same process under another address.
        return Ok(peer.id);
    };
    let (control, second) =
        dial_lane(engine, address, Lane::Control, number, members(Lane::Control)).await?;
    let confirm = || turn.confirm(is_linked).map(|()| engine.driver.members_for(Lane::Topics));
    let last = dial_lane(engine, address, Lane::Topics, number, confirm).await;
    let (topics, third) = match last {
        Err(error) if matches!(error.refusal(), Some(Refusal::AlreadyLinked)) => {
            return Ok(peer.id);
        }
        last => last?,
    };
    if second.id != peer.id || third.id != peer.id {
        // The process behind the address was replaced between two lanes. The next attempt meets
        // only the new one.
        return Err(HandshakeError::Timeout);
    }
    let connections = Connections { data, control, topics };
    let me = engine.me().incarnation();
    let (link, incoming) = Link::new(peer.id.clone(), me, connections, peer.outdated);
    let id = peer.id.clone();
    engine.link_up(link, incoming, peer);
    Ok(id)
}

async fn dial_lane(
    engine: &Arc<Engine>,
    address: SocketAddr,
    lane: Lane,
    number: u64,
    confirm: impl FnOnce() -> Result<Vec<Member>, Refusal>,
) -> Result<(Connection, Peer), HandshakeError> {
    let stream = connect(engine, address).await?;
    security::dial(stream, engine.admission.local(), lane, number, confirm).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_knows_the_secret_can_tell_the_time() {
        let refusal = Refusal::ClockDrift { millis: 5_000, ahead: false, max: 1_000 };
        let told = |proved| {
            let refusal = refusal.clone();
            time_ahead(&HandshakeError::RefusedByPeer { refusal, peer: None, proved })
        };
        assert_eq!(told(true), Some(5_000));
        assert_eq!(told(false), None);
        assert_eq!(time_ahead(&refusal.clone().into()), Some(-5_000), "this node refused");
    }
}
