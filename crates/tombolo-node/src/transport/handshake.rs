//! The handshake on a new connection. It identifies the process at the other end, and checks that
//! the process belongs to this cluster.
//!
//! Each of a link's three connections has its own handshake. If node A dials node B:
//!
//! 1. A sends `Hello`: its identity, cluster names, protocol version, clock and public key.
//! 2. B replies with `Welcome`, which has the same about B. All later messages of the handshake are
//!    encrypted, even if the link itself will not be.
//! 3. A sends `Prove`, which shows that it knows a secret. Only if that proof is valid does B send
//!    its own `Prove`.
//! 4. B sends `Accepted`, with the nodes that it knows.
//! 5. A sends `Confirm`, with the nodes that it knows.
//!
//! Either side may send `Refuse` instead of its next message.
//!
//! [`tombolo_wire::hello`] defines the messages and their checks. This module adds the socket. It
//! limits time and size, and allows for network delay when it compares the clocks. It also makes
//! sure that a refusal arrives, so that the logs of both nodes say what to do.
//!
//! Invariants:
//!
//! - No byte beyond the handshake is read, because later bytes belong to the link's reader.
//! - A client without the secret costs one task for [`HANDSHAKE_TIMEOUT`], and the bytes that it
//!   has sent. It gets neither a proof nor the list of nodes.

use super::security::{self, Cipher, Forged, KeyExchange};
use crate::timeouts::{HANDSHAKE_TIMEOUT, REFUSAL_LINGER};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use tombolo_core::{Millis, NodeId, NodeInfo};
use tombolo_status::FailoverScope;
use tombolo_wire::hello::{
    self, ConnectionKind, Handshake, Hello, Identity, Proof, Refusal, Role, Secret, Welcome,
};
use tombolo_wire::{LENGTH_BYTES, MAX_HELLO_FRAME, MAX_NODE_LIST_FRAME};

/// Maximum number of bytes that are read and discarded while waiting to close after a refusal.
const LINGER_BYTES: u64 = 256 << 10;

/// Size of the checksum after each frame, in bytes. The checksum covers the frame, and for the
/// first frame also the magic bytes.
const CHECKSUM_BYTES: usize = 4;

/// The size in bytes to which the handshake's `Prove` messages are padded on the data connection,
/// to test that the network passes large packets (MTU). It fills any usual IP packet, even a jumbo
/// frame.
const FULL_PACKET: usize = 9_000;

/// Bytes that a frame with a list of nodes leaves free for the overhead of encryption.
const SEALED_BYTES: usize = 1024;

/// A connection that a handshake takes place on.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Settings and identity of this node for handshakes.
#[derive(Clone, Debug)]
pub(crate) struct HandshakeConfig {
    /// Identity of this process.
    pub(crate) id: NodeId,
    /// The version of the protocol that this node writes.
    pub(crate) protocol: Arc<AtomicU16>,
    /// The protocol versions that this node reads. They include `protocol`.
    pub(crate) speaks: RangeInclusive<u16>,
    pub(crate) profile: NodeProfile,
    /// The cluster names that this node accepts, the preferred one first. There is at least one.
    pub(crate) clusters: Vec<String>,
    /// The address at which this node can be dialled.
    pub(crate) address: String,
    /// The secrets that this node accepts, the preferred one first. A node without a secret has the
    /// empty secret. The list is empty if the node accepts only certificates.
    pub(crate) secrets: Vec<Secret>,
    /// Certificate of this node for other nodes.
    #[cfg(feature = "tls")]
    pub(crate) certificate: Option<tombolo_io::tls::MutualTls>,
    /// True if this node wants its links encrypted. A link is encrypted if either side wants it.
    pub(crate) encrypts: bool,
    /// Largest allowed difference between this node's clock and a peer's, in milliseconds.
    pub(crate) max_drift: u64,
    /// The wall clock.
    pub(crate) clock: fn() -> Millis,
}

impl HandshakeConfig {
    /// The cluster name that the node prefers.
    pub(crate) fn cluster(&self) -> &str {
        self.clusters.first().map_or("", String::as_str)
    }

    fn identity(&self) -> Identity {
        Identity {
            protocol: self.protocol.load(Ordering::Acquire),
            speaks: self.speaks.clone(),
            clusters: self.clusters.clone(),
            id: self.id.clone(),
            address: self.address.clone(),
            encrypts: self.encrypts,
            extensions: self.profile.encode(),
        }
    }

    /// Returns whether a link had to use a secret or cluster name other than this node's preferred
    /// one. `secret` is the index in `secrets` of the secret that the peer has proved to know.
    fn outdated(&self, secret: usize, hello: &Hello, welcome: &Welcome) -> OutdatedSettings {
        let cluster = hello::common_cluster(&hello.clusters, &welcome.clusters);
        OutdatedSettings { secret: secret > 0, cluster_name: cluster != Some(self.cluster()) }
    }
}

/// The settings that a node tells its peers in the handshake. They are encoded in the field
/// `extensions` of a `Hello` or `Welcome`, so a later release can append fields.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeProfile {
    /// See [`NodeBuilder::zone`](crate::NodeBuilder::zone).
    pub(crate) zone: Option<String>,
    /// See [`NodeBuilder::strict_numbers`](crate::NodeBuilder::strict_numbers).
    pub(crate) strict_numbers: Vec<u8>,
    /// True if the node can store the Raft log: it has a data directory, and was built with strict
    /// tables.
    pub(crate) can_keep_log: bool,
    /// The [hashed names](NodeProfile::number_of) of the conflict functions that the node has
    /// registered for all tables.
    pub(crate) functions: Vec<u32>,
    /// True if the node has a data directory.
    pub(crate) has_data_dir: bool,
    /// True if the node uses discovery, and may start a new cluster without waiting for a minimum
    /// number of nodes, because [`expect`](crate::NodeBuilder::expect) is not set.
    pub(crate) lacks_expect: bool,
    /// See [`NodeBuilder::failover_scope`](crate::NodeBuilder::failover_scope).
    pub(crate) failover_scope: FailoverScope,
}

impl NodeProfile {
    /// Returns true if the node counts only the Raft voters when it decides whether it is on the
    /// majority side. That applies if database 0 is strict, because the node is then useless on a
    /// side without a majority of the voters.
    pub(crate) fn fails_over_with_voters(&self) -> bool {
        self.failover_scope == FailoverScope::Cluster && self.strict_numbers.contains(&0)
    }

    /// Returns the site, which is the part of the zone before the first `/`. For example, the zone
    /// `eu/a` is in the site `eu`. All nodes without a zone share the site with the empty name.
    pub(crate) fn site(&self) -> &str {
        self.zone.as_deref().and_then(|zone| zone.split('/').next()).unwrap_or_default()
    }

    /// Returns the hash that stands for the name of a conflict function in `functions`.
    pub(crate) fn number_of(function: &str) -> u32 {
        tombolo_core::TableId::of(function).0 as u32
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector takes any size")
    }

    /// Decodes a profile, and ignores the fields that a later release has added. Malformed bytes
    /// give the default profile.
    pub(crate) fn decode(bytes: &[u8]) -> NodeProfile {
        postcard::from_bytes(bytes).unwrap_or_default()
    }
}

/// Whether a link uses a secret or a cluster name that this node still accepts, but does not
/// prefer. That happens while a new secret or cluster name is rolled out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OutdatedSettings {
    pub(crate) secret: bool,
    pub(crate) cluster_name: bool,
}

/// The result of a successful handshake: what this node has learned about the other end.
#[derive(Debug)]
pub(crate) struct AuthenticatedPeer {
    /// Identity of the peer's process.
    pub(crate) id: NodeId,
    /// The address at which the peer says that it can be dialled.
    pub(crate) address: String,
    /// The version of the protocol that the peer writes.
    pub(crate) protocol: u16,
    pub(crate) profile: NodeProfile,
    /// Which of the link's three connections this is.
    pub(crate) kind: ConnectionKind,
    /// The id that the dialer has chosen for the link. The acceptor groups the three connections by
    /// it.
    pub(crate) link: u64,
    /// The nodes that the peer knows.
    pub(crate) nodes: Vec<NodeInfo>,
    /// Flags for an old secret or cluster name that the link had to fall back to.
    pub(crate) outdated: OutdatedSettings,
    /// Encryption of the connection, if one of the nodes wants it.
    pub(crate) cipher: Option<Cipher>,
}

/// Reasons why a handshake made no link. The connection is of no further use.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The other side refused the link.
    #[error("{} refuses the link: {refusal}", who(.peer))]
    RefusedByPeer {
        /// Reason that the other side gave.
        refusal: Refusal,
        /// The peer, if it had introduced itself before the refusal.
        peer: Option<NodeId>,
        /// True if the peer had proved that it knows the secret.
        proved: bool,
    },
    /// This node refused the link, and has told the other side.
    #[error("this node refused the link{}: {refusal}", with_whom(.peer))]
    Refused {
        /// Reason for the refusal.
        refusal: Refusal,
        /// The peer, if it had introduced itself.
        peer: Option<NodeId>,
    },
    /// The connection broke, or was closed by the other side.
    #[error("the connection broke during the handshake: {0}")]
    Io(io::Error),
    /// A certificate was refused, or only one side uses certificates.
    #[error("{0}")]
    Tls(String),
    /// There is no connection, and it is not known whether a process listens at the address.
    #[error("cannot connect: {0}")]
    Unreachable(String),
    /// The host has refused the connection, so no process listens at that port.
    #[error("nothing is listening at the address: {0}")]
    Closed(io::Error),
    /// The other side replied to the `Hello`, but not to the larger message after it.
    #[error(
        "small packets arrive, but large packets do not: check the MTU of the network path. If \
         the MTU is correct, the process at the other end hangs"
    )]
    LargePackets,
    /// The other side sent nothing, or was too slow.
    #[error("the handshake timed out after {} s", HANDSHAKE_TIMEOUT.as_secs())]
    Timeout,
}

impl HandshakeError {
    /// Returns the refusal, by either side, if there was one.
    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            HandshakeError::RefusedByPeer { refusal, .. }
            | HandshakeError::Refused { refusal, .. } => Some(refusal),
            _ => None,
        }
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> HandshakeError {
        #[cfg(feature = "tls")]
        if let Some(why) = tombolo_io::tls::explain_error(&error) {
            return HandshakeError::Tls(why);
        }
        HandshakeError::Io(error)
    }
}

impl From<Refusal> for HandshakeError {
    fn from(refusal: Refusal) -> HandshakeError {
        HandshakeError::Refused { refusal, peer: None }
    }
}

impl From<Forged> for HandshakeError {
    fn from(_: Forged) -> HandshakeError {
        Refusal::Damaged.into()
    }
}

/// Names the peer, if it has introduced itself. The log and the status add its address anyway.
fn with_whom(peer: &Option<NodeId>) -> String {
    peer.as_ref().map(|peer| format!(" with node {:?}", peer.name)).unwrap_or_default()
}

fn who(peer: &Option<NodeId>) -> String {
    peer.as_ref().map_or("the other node".to_owned(), |peer| format!("node {:?}", peer.name))
}

/// Runs the dialer's side of the handshake within the time `limit`. The connection will have the
/// role `kind` in the link with the id `link`.
///
/// `confirm` is called once the acceptor has proved that it knows the secret, and has accepted. It
/// returns the nodes to send to the acceptor, this node first, or the reason for a refusal.
pub(crate) async fn dial(
    limit: Duration,
    stream: &mut dyn Stream,
    local: &HandshakeConfig,
    kind: ConnectionKind,
    link: u64,
    confirm: impl FnOnce() -> Result<Vec<NodeInfo>, Refusal>,
) -> Result<AuthenticatedPeer, HandshakeError> {
    let mut channel = HandshakeIo::on(stream, local.speaks.clone());
    let dialling = dialling(&mut channel, local, kind, link, confirm);
    let result = timeout(limit, dialling).await;
    let has_replied = channel.cipher.is_some();
    let late = if has_replied { HandshakeError::LargePackets } else { HandshakeError::Timeout };
    channel.end(result.unwrap_or(Err(late))).await
}

/// Runs the acceptor's side of the handshake within the time `limit`.
///
/// `admit` is called once the dialer has proved that it knows the secret. It returns the nodes to
/// send to the dialer, this node first, or the reason for a refusal. An `Ok` does not guarantee a
/// link: the dialer can still refuse, and the connection can still break.
pub(crate) async fn accept(
    limit: Duration,
    stream: &mut dyn Stream,
    local: &HandshakeConfig,
    admit: impl FnOnce(&Hello) -> Result<Vec<NodeInfo>, Refusal>,
) -> Result<AuthenticatedPeer, HandshakeError> {
    let mut channel = HandshakeIo::on(stream, local.speaks.clone());
    let result = timeout(limit, accepting(&mut channel, local, admit)).await;
    channel.end(result.unwrap_or(Err(HandshakeError::Timeout))).await
}

async fn dialling(
    channel: &mut HandshakeIo<'_>,
    local: &HandshakeConfig,
    kind: ConnectionKind,
    link: u64,
    confirm: impl FnOnce() -> Result<Vec<NodeInfo>, Refusal>,
) -> Result<AuthenticatedPeer, HandshakeError> {
    let mine = local.identity();
    let began = Instant::now();
    let sent = (local.clock)();
    let (exchange, key) = KeyExchange::begin();
    let hello = mine.hello(kind, link, key, sent);
    channel.send(&Handshake::Hello(hello.clone())).await?;

    let welcome = match channel.receive(MAX_HELLO_FRAME).await? {
        Handshake::Welcome(welcome) => welcome,
        other => return Err(unexpected_message(&other, "a welcome")),
    };
    channel.peer = Some(welcome.id.clone());
    channel.cipher = Some(exchange.end(&welcome.key)?);
    // Clock readings are rounded down, so the clocks may show one millisecond more than has passed.
    let round_trip = u64::try_from(began.elapsed().as_millis() + 1).unwrap_or(u64::MAX);
    let then = our_clock_at(&welcome, sent, round_trip);
    hello::check_welcome(&mine, &welcome)?;
    let proofs = hello::prove(&local.secrets, Role::Dialer, &hello, &welcome);
    channel.send_proofs(proofs, kind).await?;
    let proofs = match channel.receive(MAX_HELLO_FRAME).await? {
        Handshake::Prove { proofs } => proofs,
        other => return Err(unexpected_message(&other, "a proof")),
    };
    let secret = hello::verify_proofs(&local.secrets, Role::Acceptor, &hello, &welcome, &proofs)?;
    channel.proved = true;
    hello::check_node(&mine, &welcome.id, welcome.clock, then, local.max_drift)?;
    let theirs = match channel.receive(MAX_NODE_LIST_FRAME).await? {
        Handshake::Accepted { nodes } => nodes,
        other => return Err(unexpected_message(&other, "the acceptance")),
    };
    channel.send_nodes(confirm()?, |nodes| Handshake::Confirm { nodes }).await?;

    Ok(AuthenticatedPeer {
        outdated: local.outdated(secret, &hello, &welcome),
        cipher: channel.cipher.take().filter(|_| hello.encrypts || welcome.encrypts),
        protocol: welcome.protocol,
        profile: NodeProfile::decode(&welcome.extensions),
        id: welcome.id,
        address: welcome.address,
        kind,
        link,
        nodes: theirs,
    })
}

async fn accepting(
    channel: &mut HandshakeIo<'_>,
    local: &HandshakeConfig,
    admit: impl FnOnce(&Hello) -> Result<Vec<NodeInfo>, Refusal>,
) -> Result<AuthenticatedPeer, HandshakeError> {
    let hello = match channel.receive(MAX_HELLO_FRAME).await? {
        Handshake::Hello(hello) => hello,
        other => return Err(unexpected_message(&other, "a hello")),
    };
    channel.peer = Some(hello.id.clone());
    let mine = local.identity();
    let now = (local.clock)();
    hello::check_hello(&mine, &hello)?;
    // This node accepts only certificates, and this connection does not use TLS.
    if local.secrets.is_empty() {
        return Err(Refusal::Certificate.into());
    }
    let (cipher, key) = security::respond(&hello.key)?;
    let welcome = mine.welcome(key, now);
    channel.send(&Handshake::Welcome(welcome.clone())).await?;
    channel.cipher = Some(cipher);

    let proofs = match channel.receive(MAX_HELLO_FRAME).await? {
        Handshake::Prove { proofs } => proofs,
        other => return Err(unexpected_message(&other, "a proof")),
    };
    let secret = hello::verify_proofs(&local.secrets, Role::Dialer, &hello, &welcome, &proofs)?;
    channel.proved = true;
    // Send the proof before any refusal, so that the dialer can tell that the refusal is authentic.
    let proof = hello::proof(&local.secrets[secret], Role::Acceptor, &hello, &welcome);
    channel.send_proofs(vec![proof], hello.connection).await?;
    // The hello may have been delayed by any time. So its timestamp can prove that the dialer's
    // clock is ahead, but not that the clock is behind. The dialer detects that case itself, from
    // the timestamp in the welcome.
    hello::check_node(&mine, &hello.id, hello.clock, now.min(hello.clock), local.max_drift)?;
    let own_nodes = admit(&hello)?;
    channel.send_nodes(own_nodes, |nodes| Handshake::Accepted { nodes }).await?;
    let nodes = match channel.receive(MAX_NODE_LIST_FRAME).await? {
        Handshake::Confirm { nodes } => nodes,
        other => return Err(unexpected_message(&other, "a confirmation")),
    };

    Ok(AuthenticatedPeer {
        outdated: local.outdated(secret, &hello, &welcome),
        cipher: channel.cipher.take().filter(|_| hello.encrypts || welcome.encrypts),
        protocol: hello.protocol,
        profile: NodeProfile::decode(&hello.extensions),
        id: hello.id,
        address: hello.address,
        kind: hello.connection,
        link: hello.link,
        nodes,
    })
}

/// Estimates this node's clock at the moment when the peer created the `Welcome`. That moment lies
/// between `sent` and `sent + round_trip`. The estimate is the time in that range that is closest
/// to the peer's clock, so that network delay never causes a refusal.
fn our_clock_at(welcome: &Welcome, sent: Millis, round_trip: u64) -> Millis {
    welcome.clock.clamp(sent, Millis(sent.0.saturating_add(round_trip)))
}

fn unexpected_message(received: &Handshake, expected: &str) -> HandshakeError {
    let received = match received {
        Handshake::Hello(_) => "a hello",
        Handshake::Welcome(_) => "a welcome",
        Handshake::Prove { .. } => "a proof",
        Handshake::Accepted { .. } => "the acceptance",
        Handshake::Confirm { .. } => "a confirmation",
        Handshake::Refuse(_) => "a refusal",
        Handshake::Sealed { .. } => "an encrypted message",
    };
    Refusal::Garbled { what: format!("received {received} instead of {expected}") }.into()
}

/// Sends and receives the framed messages of one side of a handshake.
struct HandshakeIo<'a> {
    stream: &'a mut dyn Stream,
    /// The versions of the protocol that this side reads.
    speaks: RangeInclusive<u16>,
    /// True if this side has sent its first message, which begins with the magic bytes.
    has_sent: bool,
    /// True if the first message of the other side has arrived.
    has_received: bool,
    /// The process that the other side claims to be.
    peer: Option<NodeId>,
    /// True if the other side has proved that it knows a secret.
    proved: bool,
    /// Encryption, once both sides have a key.
    cipher: Option<Cipher>,
}

impl<'a> HandshakeIo<'a> {
    fn on(stream: &'a mut dyn Stream, speaks: RangeInclusive<u16>) -> HandshakeIo<'a> {
        HandshakeIo {
            stream,
            speaks,
            has_sent: false,
            has_received: false,
            peer: None,
            proved: false,
            cipher: None,
        }
    }

    async fn send(&mut self, message: &Handshake) -> io::Result<()> {
        self.send_padded(message, 0).await
    }

    /// Sends the proofs that this node knows a secret. On the data connection, the message is
    /// padded to fill an IP packet, because a network path may pass small packets and drop large
    /// ones. Without this test the link would come up, and stall at the first large record.
    async fn send_proofs(&mut self, proofs: Vec<Proof>, kind: ConnectionKind) -> io::Result<()> {
        let min_length = if kind == ConnectionKind::Data { FULL_PACKET } else { 0 };
        self.send_padded(&Handshake::Prove { proofs }, min_length).await
    }

    async fn send_padded(&mut self, message: &Handshake, min_length: usize) -> io::Result<()> {
        let bytes = self.encoded(message, min_length);
        self.has_sent = true;
        self.stream.write_all(&bytes).await?;
        // TLS may hold back what the socket did not take at once.
        self.stream.flush().await
    }

    /// Sends a message with as many of the first `nodes` as fit into a frame. The peer learns of
    /// the remaining nodes by gossip, once the link is up.
    async fn send_nodes(
        &mut self,
        mut nodes: Vec<NodeInfo>,
        message: impl Fn(Vec<NodeInfo>) -> Handshake,
    ) -> io::Result<()> {
        let length = |message: &Handshake| {
            let mut frame = Vec::new();
            hello::encode_handshake(&mut frame, message);
            frame.len()
        };
        // Halving takes few steps. The first node is this node itself, and is always sent.
        while length(&message(nodes.clone())) > MAX_NODE_LIST_FRAME - SEALED_BYTES
            && nodes.len() > 1
        {
            nodes.truncate(nodes.len() / 2);
        }
        self.send(&message(nodes)).await
    }

    /// Encodes the next message, encrypted if both sides have a key. An encrypted message is padded
    /// to `min_length` bytes.
    fn encoded(&mut self, message: &Handshake, min_length: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Some(cipher) = &mut self.cipher {
            let mut frame = Vec::new();
            hello::encode_handshake(&mut frame, message);
            // Pad with zeros, which the receiver ignores. See `send_proofs` for the reason.
            frame.resize(frame.len().max(min_length), 0);
            let mut records = Vec::new();
            cipher.sealer.seal(&frame, &mut records);
            hello::encode_handshake(&mut bytes, &Handshake::Sealed { records });
        } else if self.has_sent {
            hello::encode_handshake(&mut bytes, message);
        } else {
            // The very first message begins with the magic bytes.
            hello::encode_opening(&mut bytes, message);
        }
        let checksum = tombolo_wire::checksum(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Waits for the next message of the other side. A refusal is returned as an error.
    async fn receive(&mut self, limit: usize) -> Result<Handshake, HandshakeError> {
        let prefix = if self.has_received { 0 } else { hello::MAGIC.len() };
        let mut buffer = Vec::new();
        let message = loop {
            let frame = if self.has_received {
                tombolo_wire::split_frame(&buffer, limit).map_err(Refusal::from)?
            } else {
                hello::split_opening(&buffer)?
            };
            if let Some((frame, length)) = frame {
                let message = hello::decode_handshake(frame, &self.speaks);
                // A node of another version may send no checksum, so do not wait for one before
                // refusing the node.
                if let Err(Refusal::Protocol { .. })
                | Ok(Handshake::Refuse(Refusal::Protocol { .. })) = message
                {
                    break message?;
                }
                if buffer.len() == length + CHECKSUM_BYTES {
                    let checksum = tombolo_wire::checksum(&buffer[..length]);
                    if buffer[length..] != checksum.to_le_bytes() {
                        return Err(Refusal::Damaged.into());
                    }
                    break message?;
                }
            }
            // Read no byte beyond the handshake: later bytes belong to the link's reader.
            let missing_bytes = missing_bytes(&buffer, prefix) as u64;
            if (&mut *self.stream).take(missing_bytes).read_buf(&mut buffer).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        };
        self.has_received = true;
        match self.decrypt(message)? {
            Handshake::Refuse(refusal) => {
                let peer = self.peer.clone();
                Err(HandshakeError::RefusedByPeer { refusal, peer, proved: self.proved })
            }
            message => Ok(message),
        }
    }

    /// Decrypts a message. Once this side has the key, all messages must be encrypted, except a
    /// refusal: a dialer that refuses the `Welcome` may not have derived the key from it.
    fn decrypt(&mut self, message: Handshake) -> Result<Handshake, HandshakeError> {
        match (message, &mut self.cipher) {
            (Handshake::Sealed { records }, Some(cipher)) => {
                let clear = cipher.opener.open_all(&records)?;
                // Padding may follow the frame.
                let frame = tombolo_wire::split_frame(&clear, MAX_NODE_LIST_FRAME)
                    .map_err(Refusal::from)?;
                Ok(hello::decode_handshake(frame.map_or(&[], |(frame, _)| frame), &self.speaks)?)
            }
            // An attacker could have forged this unencrypted message, so its sender no longer
            // counts as authenticated.
            (message @ Handshake::Refuse(_), _) => {
                self.proved = false;
                Ok(message)
            }
            (message, None) => Ok(message),
            (message, Some(_)) => Err(unexpected_message(&message, "an encrypted message")),
        }
    }

    /// Ends the handshake. If this side refuses the link, it tells the other side first.
    async fn end(
        mut self,
        result: Result<AuthenticatedPeer, HandshakeError>,
    ) -> Result<AuthenticatedPeer, HandshakeError> {
        let Err(HandshakeError::Refused { refusal, .. }) = result else {
            return result;
        };
        // The refusal stands, even if the other side does not read it.
        _ = timeout(REFUSAL_LINGER, self.refuse(&refusal)).await;
        Err(HandshakeError::Refused { refusal, peer: self.peer })
    }

    async fn refuse(&mut self, refusal: &Refusal) -> io::Result<()> {
        self.send(&Handshake::Refuse(refusal.clone())).await?;
        self.stream.shutdown().await?;
        // Closing a connection with unread bytes resets it, and the reset overtakes the refusal. So
        // wait until the other side has read the refusal and closed.
        let rest = &mut (&mut *self.stream).take(LINGER_BYTES);
        tokio::io::copy(rest, &mut tokio::io::sink()).await?;
        Ok(())
    }
}

/// Returns the number of bytes to read next for the frame at offset `prefix`: the rest of its
/// length prefix, or of its content and checksum.
fn missing_bytes(buffer: &[u8], prefix: usize) -> usize {
    let length = buffer.get(prefix..).and_then(|frame| frame.first_chunk::<LENGTH_BYTES>());
    let rest = length.map_or(0, |length| u32::from_le_bytes(*length) as usize + CHECKSUM_BYTES);
    (prefix + LENGTH_BYTES + rest).saturating_sub(buffer.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
    use tokio::net::{TcpListener, TcpStream};

    type HandshakeResult = Result<AuthenticatedPeer, HandshakeError>;

    fn clock() -> Millis {
        crate::clock::now()
    }

    fn local(name: &str) -> HandshakeConfig {
        HandshakeConfig {
            protocol: Arc::new(hello::PROTOCOL.into()),
            profile: Default::default(),
            speaks: hello::PROTOCOLS,
            id: NodeId { name: name.to_owned(), started: 7 },
            clusters: vec!["prod".to_owned()],
            address: format!("{name}.example:7381"),
            secrets: vec![Secret::none()],
            #[cfg(feature = "tls")]
            certificate: None,
            encrypts: false,
            max_drift: 1_000,
            clock,
        }
    }

    /// Returns the settings of a node that accepts the space-separated `secrets`.
    fn with_secrets(name: &str, secrets: &str) -> HandshakeConfig {
        HandshakeConfig { secrets: secrets.split(' ').map(Secret::from).collect(), ..local(name) }
    }

    fn node_info(of: &HandshakeConfig) -> NodeInfo {
        let id = of.id.clone();
        let address = of.address.clone();
        NodeInfo { id, address, left: false, forgotten: 0, linked_to: Vec::new(), links_version: 0 }
    }

    fn admit_all(
        local: &HandshakeConfig,
    ) -> impl FnOnce(&Hello) -> Result<Vec<NodeInfo>, Refusal> + use<> {
        let own_nodes = vec![node_info(local)];
        move |_| Ok(own_nodes)
    }

    /// Runs a handshake, and returns the results of both ends, the dialer's first.
    async fn shake(
        dialer: &HandshakeConfig,
        acceptor: &HandshakeConfig,
    ) -> (HandshakeResult, HandshakeResult) {
        let (dialled, accepted) = connection().await;
        shake_on(dialled, accepted, dialer, acceptor, admit_all(acceptor)).await
    }

    /// Runs a handshake on an open connection. As in the node, both ends close it as soon as there
    /// is no link.
    async fn shake_on(
        mut dialled: TcpStream,
        mut accepted: TcpStream,
        dialer: &HandshakeConfig,
        acceptor: &HandshakeConfig,
        admit: impl FnOnce(&Hello) -> Result<Vec<NodeInfo>, Refusal>,
    ) -> (HandshakeResult, HandshakeResult) {
        let own_nodes = || Ok(vec![node_info(dialer)]);
        tokio::join!(
            async move {
                dial(HANDSHAKE_TIMEOUT, &mut dialled, dialer, ConnectionKind::Data, 5, own_nodes)
                    .await
            },
            async move { accept(HANDSHAKE_TIMEOUT, &mut accepted, acceptor, admit).await },
        )
    }

    fn refused_by_peer(outcome: HandshakeResult) -> Refusal {
        match outcome {
            Err(HandshakeError::RefusedByPeer { refusal, .. }) => refusal,
            other => panic!("expected to be refused: {other:?}"),
        }
    }

    fn refused(outcome: HandshakeResult) -> Refusal {
        match outcome {
            Err(HandshakeError::Refused { refusal, .. }) => refusal,
            other => panic!("expected to refuse: {other:?}"),
        }
    }

    /// Returns the result of an acceptor whose other side sends these bytes and closes.
    async fn accept_after(bytes: &[u8]) -> HandshakeResult {
        let (mut outsider, mut accepted) = connection().await;
        outsider.write_all(bytes).await.unwrap();
        outsider.shutdown().await.unwrap();
        let local = local("b");
        accept(HANDSHAKE_TIMEOUT, &mut accepted, &local, |_| {
            panic!("an unauthenticated peer is admitted")
        })
        .await
    }

    fn hello_of(local: &HandshakeConfig) -> Hello {
        local.identity().hello(ConnectionKind::Data, 5, [1; 32], clock())
    }

    /// Encodes `message` as the first message of a side, which begins with the magic bytes.
    fn opening(message: &Handshake) -> Vec<u8> {
        with_checksum(|bytes| hello::encode_opening(bytes, message))
    }

    /// Encodes `message` without the magic bytes, like each message of a side after its first.
    fn later(message: &Handshake) -> Vec<u8> {
        with_checksum(|bytes| hello::encode_handshake(bytes, message))
    }

    fn with_checksum(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes);
        let checksum = tombolo_wire::checksum(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    #[tokio::test]
    async fn two_nodes_learn_of_each_other_on_both_connections_and_no_byte_is_lost() {
        for (secret, kind) in [
            ("", ConnectionKind::Data),
            ("hush", ConnectionKind::Control),
            ("hush", ConnectionKind::Data),
        ] {
            let [a, b] = ["a", "b"].map(|name| with_secrets(name, secret));
            let (mut dialled, mut accepted) = connection().await;
            let dialling = async {
                let own_nodes = || Ok(vec![node_info(&a)]);
                let peer =
                    dial(HANDSHAKE_TIMEOUT, &mut dialled, &a, kind, 5, own_nodes).await.unwrap();
                dialled.write_all(b"to b").await.unwrap();
                peer
            };
            let accepting = async {
                let peer =
                    accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await.unwrap();
                accepted.write_all(b"to a").await.unwrap();
                peer
            };
            let (of_b, of_a) = tokio::join!(dialling, accepting);
            for (peer, of) in [(of_a, &a), (of_b, &b)] {
                assert_eq!((peer.id, peer.address), (of.id.clone(), of.address.clone()));
                assert_eq!((peer.kind, peer.link, peer.nodes), (kind, 5, vec![node_info(of)]));
            }
            // The handshake has read no byte too many: those behind it are still in the stream.
            for (stream, expected) in [(&mut dialled, b"to a"), (&mut accepted, b"to b")] {
                let mut bytes = [0; 4];
                stream.read_exact(&mut bytes).await.unwrap();
                assert_eq!(&bytes, expected);
            }
        }
    }

    #[tokio::test]
    async fn bytes_that_arrive_with_the_confirmation_stay_in_the_stream() {
        let [a, b] = ["a", "b"].map(local);
        let (mut dialled, mut accepted) = connection().await;
        let (exchange, key) = KeyExchange::begin();
        let hello = Hello { key, ..hello_of(&a) };
        let by_hand = async {
            let mut channel = HandshakeIo::on(&mut dialled, hello::PROTOCOLS);
            channel.send(&Handshake::Hello(hello.clone())).await.unwrap();
            let welcome = match channel.receive(MAX_HELLO_FRAME).await {
                Ok(Handshake::Welcome(welcome)) => welcome,
                other => panic!("{other:?}"),
            };
            channel.cipher = Some(exchange.end(&welcome.key).unwrap());
            let proofs = hello::prove(&a.secrets, Role::Dialer, &hello, &welcome);
            let mut bytes = channel.encoded(&Handshake::Prove { proofs }, 0);
            bytes.extend(channel.encoded(&Handshake::Confirm { nodes: vec![node_info(&a)] }, 0));
            bytes.extend_from_slice(b"the first op");
            channel.stream.write_all(&bytes).await.unwrap();
        };
        let accepting = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b));
        let ((), outcome) = tokio::join!(by_hand, accepting);
        assert_eq!(outcome.unwrap().id, a.id);
        let mut rest = [0; 12];
        accepted.read_exact(&mut rest).await.unwrap();
        assert_eq!(&rest, b"the first op");
    }

    #[tokio::test]
    async fn other_secrets_are_refused_on_both_sides_and_show_nothing() {
        for (ours, theirs) in [("shibboleth", "sibboleth"), ("shibboleth", ""), ("", "shibboleth")]
        {
            let a = with_secrets("a", ours);
            let b = with_secrets("b", theirs);
            let (dialled, accepted, to_acceptor, to_dialer) = relayed(Duration::ZERO).await;
            let admit = |_: &Hello| -> Result<Vec<NodeInfo>, Refusal> { panic!("admitted") };
            let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit).await;
            let message = dialling.as_ref().unwrap_err().to_string();
            assert!(message.contains("node \"b\"") && message.contains("--secret"), "{message}");
            let message = accepting.as_ref().unwrap_err().to_string();
            assert!(message.contains("node \"a\"") && message.contains("--secret"), "{message}");
            assert_eq!(refused_by_peer(dialling), Refusal::Secret);
            assert_eq!(refused(accepting), Refusal::Secret);

            let to_acceptor = to_acceptor.lock().unwrap();
            let to_dialer = to_dialer.lock().unwrap();
            for secret in [ours, theirs].into_iter().filter(|secret| !secret.is_empty()) {
                assert!(!contains(&to_acceptor, secret.as_bytes()));
                assert!(!contains(&to_dialer, secret.as_bytes()));
            }
            // The acceptor has sent nothing that would let an attacker try out secrets: what
            // follows the welcome has the length of an encrypted refusal, and a proof is longer.
            let welcome = hello::split_opening(&to_dialer).unwrap().unwrap().1 + CHECKSUM_BYTES;
            let mut refusal = Vec::new();
            hello::encode_handshake(&mut refusal, &Handshake::Refuse(Refusal::Secret));
            let records = vec![0; 2 + refusal.len() + 16];
            assert_eq!(to_dialer[welcome..].len(), later(&Handshake::Sealed { records }).len());
        }
    }

    #[tokio::test]
    async fn one_secret_in_common_links_and_both_sides_know_whether_it_is_an_old_one() {
        let cases = [
            ("new old", "old", true, false),
            ("old", "new old", false, true),
            ("new old", "new old", false, false),
            ("new", "new old", false, false),
            ("old new", "new", true, false),
        ];
        for (dialer, acceptor, old_here, old_there) in cases {
            let a = with_secrets("a", dialer);
            let b = with_secrets("b", acceptor);
            let (dialling, accepting) = shake(&a, &b).await;
            assert_eq!(dialling.unwrap().outdated.secret, old_here, "{dialer:?} to {acceptor:?}");
            assert_eq!(accepting.unwrap().outdated.secret, old_there, "{dialer:?} to {acceptor:?}");
        }
    }

    #[tokio::test]
    async fn one_cluster_name_in_common_links_and_both_sides_know_whether_it_is_an_old_one() {
        let renamed =
            HandshakeConfig { clusters: vec!["shop".to_owned(), "prod".to_owned()], ..local("a") };
        for (dialer, acceptor) in [(&renamed, &local("b")), (&local("b"), &renamed)] {
            let (dialling, accepting) = shake(dialer, acceptor).await;
            for (local, peer) in [(dialer, dialling.unwrap()), (acceptor, accepting.unwrap())] {
                assert_eq!(peer.outdated.cluster_name, local.clusters.len() == 2);
            }
        }
    }

    /// The acceptor does not know the secret, and sends the dialer's own proof back to it.
    #[tokio::test]
    async fn an_acceptor_that_cannot_authenticate_is_refused_and_gets_no_node_list() {
        let a = with_secrets("a", "shibboleth");
        let b = with_secrets("b", "guess");
        let (mut dialled, mut accepted) = connection().await;
        let by_hand = async move {
            let mut channel = HandshakeIo::on(&mut accepted, hello::PROTOCOLS);
            let hello = match channel.receive(MAX_HELLO_FRAME).await {
                Ok(Handshake::Hello(hello)) => hello,
                other => panic!("{other:?}"),
            };
            let (cipher, key) = security::respond(&hello.key).unwrap();
            let welcome = b.identity().welcome(key, clock());
            channel.send(&Handshake::Welcome(welcome)).await.unwrap();
            channel.cipher = Some(cipher);
            let proofs = channel.receive(MAX_HELLO_FRAME).await.unwrap();
            channel.send(&proofs).await.unwrap();
            match channel.receive(MAX_NODE_LIST_FRAME).await {
                Err(HandshakeError::RefusedByPeer { refusal, .. }) => refusal,
                other => panic!("{other:?}"),
            }
        };
        let own_nodes = || Ok(vec![node_info(&a)]);
        let dialling =
            dial(HANDSHAKE_TIMEOUT, &mut dialled, &a, ConnectionKind::Data, 5, own_nodes);
        let (sent_refusal, outcome) = tokio::join!(by_hand, dialling);
        assert_eq!((sent_refusal, refused(outcome)), (Refusal::Secret, Refusal::Secret));
    }

    #[tokio::test]
    async fn a_proof_that_went_over_the_wire_is_of_no_use_on_another_connection() {
        let [a, b] = ["a", "b"].map(|name| with_secrets(name, "hush"));
        let (dialled, accepted, to_acceptor, _) = relayed(Duration::ZERO).await;
        let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit_all(&b)).await;
        assert!(dialling.is_ok() && accepting.is_ok());
        let replayed = to_acceptor.lock().unwrap().clone();
        let (mut outsider, mut accepted) = connection().await;
        outsider.write_all(&replayed).await.unwrap();
        outsider.shutdown().await.unwrap();
        // The acceptor has a new key on each connection.
        let outcome = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await;
        assert_eq!(refused(outcome), Refusal::Damaged);
    }

    #[tokio::test]
    async fn a_man_in_the_middle_cannot_relay_the_proofs() {
        let [a, b] = ["a", "b"].map(|name| with_secrets(name, "hush"));
        let (mut dialled, mut near) = connection().await;
        let (mut far, mut accepted) = connection().await;
        let between = async move {
            let mut near = HandshakeIo::on(&mut near, hello::PROTOCOLS);
            let mut far = HandshakeIo::on(&mut far, hello::PROTOCOLS);
            let Ok(Handshake::Hello(hello)) = near.receive(MAX_HELLO_FRAME).await else { panic!() };
            let (exchange, key) = KeyExchange::begin();
            far.send(&Handshake::Hello(Hello { key, ..hello.clone() })).await.unwrap();
            let Ok(Handshake::Welcome(welcome)) = far.receive(MAX_HELLO_FRAME).await else {
                panic!()
            };
            far.cipher = Some(exchange.end(&welcome.key).unwrap());
            let (cipher, key) = security::respond(&hello.key).unwrap();
            near.send(&Handshake::Welcome(Welcome { key, ..welcome })).await.unwrap();
            near.cipher = Some(cipher);
            let proofs = near.receive(MAX_HELLO_FRAME).await.unwrap();
            far.send(&proofs).await.unwrap();
            refused_by_peer(
                far.receive(MAX_HELLO_FRAME).await.map(|received| panic!("{received:?}")),
            )
        };
        let dialling =
            dial(HANDSHAKE_TIMEOUT, &mut dialled, &a, ConnectionKind::Data, 5, || Ok(Vec::new()));
        let admit = |_: &Hello| -> Result<Vec<NodeInfo>, Refusal> { panic!("admitted") };
        let accepting = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit);
        let (sent_refusal, dialling, accepting) = tokio::join!(between, dialling, accepting);
        assert_eq!((sent_refusal, refused(accepting)), (Refusal::Secret, Refusal::Secret));
        assert!(dialling.is_err());
    }

    #[tokio::test]
    async fn a_link_is_encrypted_if_one_side_wants_it() {
        for (dialer, acceptor) in [(false, false), (true, false), (false, true)] {
            let a = HandshakeConfig { encrypts: dialer, ..with_secrets("a", "hush") };
            let b = HandshakeConfig { encrypts: acceptor, ..with_secrets("b", "hush") };
            let (dialling, accepting) = shake(&a, &b).await;
            for peer in [dialling.unwrap(), accepting.unwrap()] {
                assert_eq!(peer.cipher.is_some(), dialer || acceptor);
            }
        }
    }

    #[tokio::test]
    async fn another_cluster_is_refused_on_both_sides_with_both_names() {
        let a = local("a");
        let b = HandshakeConfig { clusters: vec!["test".to_owned()], ..local("b") };
        let (dialling, accepting) = shake(&a, &b).await;
        let refusal = Refusal::Cluster { ours: b.clusters.clone(), theirs: a.clusters.clone() };
        assert_eq!(refused_by_peer(dialling), refusal);
        assert_eq!(refused(accepting), refusal);
    }

    #[tokio::test]
    async fn a_node_that_dials_itself_detects_that_on_both_ends() {
        let (dialling, accepting) = shake(&local("a"), &local("a")).await;
        assert_eq!(refused(dialling), Refusal::OneSelf);
        assert_eq!(refused(accepting), Refusal::OneSelf);
    }

    #[tokio::test]
    async fn another_protocol_version_is_refused_whatever_its_hello_looks_like() {
        let protocol = hello::PROTOCOL + 1;
        let mut bytes = opening(&Handshake::Hello(Hello { protocol, ..hello_of(&local("a")) }));
        // Corrupt everything after the version number, as if a later version had another layout.
        let cluster = hello::MAGIC.len() + LENGTH_BYTES + 3;
        bytes[cluster..].fill(0xff);
        let expected = Refusal::Protocol { ours: hello::PROTOCOL, theirs: protocol };
        assert_eq!(refused(accept_after(&bytes).await), expected);
    }

    #[tokio::test]
    async fn a_node_without_checksums_is_refused_for_its_version() {
        let mut bytes = Vec::new();
        hello::encode_opening(
            &mut bytes,
            &Handshake::Hello(Hello { protocol: 3, ..hello_of(&local("a")) }),
        );
        let refusal = Refusal::Protocol { ours: hello::OLDEST_PROTOCOL, theirs: 3 };
        assert_eq!(refused(accept_after(&bytes).await), refusal);

        // In the other direction, the refusal by a node without checksums is understood.
        let (mut dialled, mut accepted) = connection().await;
        let mut bytes = Vec::new();
        hello::encode_opening(&mut bytes, &Handshake::Refuse(refusal.clone()));
        accepted.write_all(&bytes).await.unwrap();
        let outcome =
            dial(HANDSHAKE_TIMEOUT, &mut dialled, &local("a"), ConnectionKind::Data, 5, || {
                Ok(Vec::new())
            })
            .await;
        assert_eq!(refused_by_peer(outcome), refusal);
    }

    #[tokio::test]
    async fn a_hello_that_was_changed_on_its_way_is_refused_as_such() {
        let right = opening(&Handshake::Hello(hello_of(&local("a"))));
        // The magic bytes, the length, the kind and the version are checked before the checksum.
        for byte in hello::MAGIC.len() + LENGTH_BYTES + 3..right.len() {
            let mut changed = right.clone();
            changed[byte] ^= 1 << (byte % 8);
            assert_eq!(refused(accept_after(&changed).await), Refusal::Damaged, "byte {byte}");
        }
        for byte in 0..hello::MAGIC.len() + LENGTH_BYTES + 3 {
            let mut changed = right.clone();
            changed[byte] ^= 1;
            assert!(accept_after(&changed).await.is_err(), "byte {byte}");
        }
    }

    #[tokio::test]
    async fn a_peer_refused_by_admit_receives_the_reason() {
        let [a, b] = ["a", "b"].map(local);
        let taken = Refusal::NameTaken {
            name: "a".to_owned(),
            started: 3,
            address: "c:1".to_owned(),
            last_seen_millis_ago: 12,
        };
        for refusal in [taken, Refusal::Cut, Refusal::Superseded { name: "a".to_owned(), by: 8 }] {
            let (dialled, accepted) = connection().await;
            let admit = |hello: &Hello| {
                assert_eq!(hello.id.name, "a");
                Err(refusal.clone())
            };
            let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit).await;
            let proved =
                matches!(dialling, Err(HandshakeError::RefusedByPeer { proved: true, .. }));
            assert!(proved, "a node may act on this refusal");
            assert_eq!(refused_by_peer(dialling), refusal);
            assert_eq!(refused(accepting), refusal);
        }
    }

    #[tokio::test]
    async fn other_protocols_are_refused_at_their_first_wrong_byte() {
        let outsiders: [&[u8]; 6] = [
            b"GET / HTTP/1.1\r\nHost: b\r\n\r\n",
            b"*1\r\n$4\r\nPING\r\n",
            b"PING\r\n",
            b"\x16\x03\x01\x02\x00",
            b"TMB!",
            &[0x5a; 300_000],
        ];
        for bytes in outsiders {
            // A client that keeps sending does not delay the acceptor either.
            let (mut outsider, mut accepted) = connection().await;
            let sender = tokio::spawn(async move {
                while outsider.write_all(bytes).await.is_ok() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
            let b = local("b");
            let outcome = accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await;
            assert_eq!(refused(outcome), Refusal::NotTombolo);
            drop(accepted);
            sender.await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_refusal_arrives_though_more_was_sent_than_was_read() {
        let (mut outsider, mut accepted) = connection().await;
        let by_hand = async move {
            outsider.write_all(&[b'x'; 100_000]).await.unwrap();
            let mut reply = Vec::new();
            outsider.read_to_end(&mut reply).await.unwrap();
            // If the acceptor had closed with bytes unread, the connection would be reset by now.
            // On a slower network the refusal might have been lost.
            tokio::time::sleep(Duration::from_millis(50)).await;
            outsider.write_all(b"more").await.unwrap();
            reply
        };
        let accepting = async move {
            let b = local("b");
            accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit_all(&b)).await
        };
        let (reply, outcome) = tokio::join!(by_hand, accepting);
        assert_eq!(refused(outcome), Refusal::NotTombolo);
        assert_eq!(reply, opening(&Handshake::Refuse(Refusal::NotTombolo)));
    }

    #[tokio::test]
    async fn half_a_hello_is_a_broken_connection() {
        let complete = opening(&Handshake::Hello(hello_of(&local("a"))));
        for end in [0, 2, 4, 6, 8, 9, complete.len() - 1] {
            match accept_after(&complete[..end]).await {
                Err(HandshakeError::Io(error)) => {
                    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "after {end} bytes");
                }
                other => panic!("after {end} bytes: {other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn an_unresponsive_or_slow_peer_is_dropped_at_the_timeout() {
        let limit = Duration::from_millis(100);
        let b = local("b");
        let complete = opening(&Handshake::Hello(hello_of(&local("a"))));
        for sent in [0, 4, 20, complete.len()] {
            let (mut outsider, mut accepted) = connection().await;
            outsider.write_all(&complete[..sent]).await.unwrap();
            let outcome = accept(limit, &mut accepted, &b, admit_all(&b)).await;
            assert!(matches!(outcome, Err(HandshakeError::Timeout)), "{sent} bytes: {outcome:?}");
        }
    }

    #[tokio::test]
    async fn frames_over_the_limit_and_frames_out_of_order_are_refused() {
        let mut oversized = hello::MAGIC.to_vec();
        oversized.extend_from_slice(&(MAX_HELLO_FRAME as u32 + 1).to_le_bytes());
        let limit = MAX_HELLO_FRAME as u64;
        let length = limit + 1;
        assert_eq!(refused(accept_after(&oversized).await), Refusal::TooLarge { length, limit });

        let nodes = vec![node_info(&local("a"))];
        let refusal = refused(accept_after(&opening(&Handshake::Confirm { nodes })).await);
        let what = "received a confirmation instead of a hello".to_owned();
        assert_eq!(refusal, Refusal::Garbled { what });
    }

    #[tokio::test]
    async fn a_node_list_that_exceeds_a_frame_is_truncated_but_keeps_the_sender() {
        let [a, b] = ["a", "b"].map(local);
        let mut many = vec![node_info(&b)];
        for number in 0..300 {
            let linked_to = (0..600).map(tombolo_core::Incarnation).collect();
            many.push(NodeInfo { linked_to, ..node_info(&local(&format!("n{number}"))) });
        }
        let (dialled, accepted) = connection().await;
        let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, |_| Ok(many.clone())).await;
        assert!(accepting.is_ok(), "{accepting:?}");
        let received = dialling.unwrap().nodes;
        assert!(received.len() > 100 && received.len() < many.len());
        assert_eq!(received[0], many[0]);
    }

    /// A relay that forwards small reads, and stops for good at the first read of a full packet.
    async fn without_large_packets(from: TcpStream, to: TcpStream) {
        let (from_a, into_a) = from.into_split();
        let (from_b, into_b) = to.into_split();
        let pass = async |mut from: OwnedReadHalf, mut into: OwnedWriteHalf| {
            let mut buffer = [0; 1_400];
            loop {
                let length = from.read(&mut buffer).await.unwrap();
                if length == 0 || length == buffer.len() {
                    return std::future::pending().await;
                }
                into.write_all(&buffer[..length]).await.unwrap();
            }
        };
        tokio::join!(pass(from_a, into_b), pass(from_b, into_a));
    }

    #[tokio::test]
    async fn a_path_that_swallows_large_packets_makes_no_link_and_is_named() {
        let [a, b] = ["a", "b"].map(local);
        let (mut dialled, near) = connection().await;
        let (far, mut accepted) = connection().await;
        let relay = tokio::spawn(without_large_packets(near, far));
        let accepting = tokio::spawn(async move {
            let admit = |_: &Hello| -> Result<Vec<NodeInfo>, Refusal> { panic!("admitted") };
            accept(HANDSHAKE_TIMEOUT, &mut accepted, &b, admit).await
        });
        let limit = Duration::from_secs(3);
        let dialling =
            dial(limit, &mut dialled, &a, ConnectionKind::Data, 5, || Ok(Vec::new())).await;
        assert!(matches!(dialling, Err(HandshakeError::LargePackets)), "{dialling:?}");
        relay.abort();
        assert!(accepting.await.unwrap().is_err());
    }

    fn contains(bytes: &[u8], part: &[u8]) -> bool {
        bytes.windows(part.len()).any(|window| window == part)
    }

    // Nodes whose clocks differ

    /// A node whose clock is ahead.
    fn fast(local: HandshakeConfig) -> HandshakeConfig {
        HandshakeConfig { clock: || clock().plus(3_000), ..local }
    }

    #[tokio::test]
    async fn clocks_too_far_apart_are_refused_whichever_side_dials() {
        let good = local("a");
        let fast = fast(local("b"));
        for (dialer, acceptor) in [(&good, &fast), (&fast, &good)] {
            let (dialling, accepting) = shake(dialer, acceptor).await;
            for (node, outcome) in [(dialer, dialling), (acceptor, accepting)] {
                // The refusal describes the clock of the refused side.
                let (refusal, refused) = match outcome {
                    Err(HandshakeError::Refused { refusal, .. }) => (refusal, "the peer"),
                    Err(HandshakeError::RefusedByPeer { refusal, proved: true, .. }) => {
                        (refusal, "this node")
                    }
                    other => panic!("{other:?}"),
                };
                let Refusal::ClockDrift { millis, ahead, max: 1_000 } = refusal else { panic!() };
                assert!((2_500..=3_000).contains(&millis), "{millis} ms");
                assert_eq!(ahead, (node.id == good.id) == (refused == "the peer"));
            }
        }
    }

    #[tokio::test]
    async fn the_clock_of_an_unauthenticated_peer_is_not_checked() {
        let node = with_secrets("a", "hush");
        let outsider = fast(with_secrets("b", "guess"));
        for (dialer, acceptor) in [(&node, &outsider), (&outsider, &node)] {
            let (dialling, accepting) = shake(dialer, acceptor).await;
            for outcome in [dialling, accepting] {
                assert_eq!(outcome.unwrap_err().refusal(), Some(&Refusal::Secret));
            }
        }
    }

    #[tokio::test]
    async fn a_delayed_handshake_is_no_reason_for_a_refusal() {
        let strict = |name| HandshakeConfig { max_drift: 50, ..local(name) };
        // A slow connection can hide a clock difference that is larger than allowed. A later,
        // faster handshake detects that difference.
        for clock in [clock, || clock().plus(100), || Millis(clock().0 - 100)] {
            let a = strict("a");
            let b = HandshakeConfig { clock, ..strict("b") };
            let (dialled, accepted, ..) = relayed(Duration::from_millis(150)).await;
            let (dialling, accepting) = shake_on(dialled, accepted, &a, &b, admit_all(&b)).await;
            assert!(accepting.is_ok(), "{accepting:?}");
            assert!(dialling.is_ok(), "{dialling:?}");
        }
    }

    // Connections for the tests

    /// Bytes that a relay has passed on in one direction.
    type Bytes = Arc<Mutex<Vec<u8>>>;

    /// Two ends of a connection.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (dialled, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        (dialled.unwrap(), accepted.unwrap().0)
    }

    /// Returns two ends of a connection through a relay, and the bytes that it records in each
    /// direction. The relay delays them.
    async fn relayed(delay: Duration) -> (TcpStream, TcpStream, Bytes, Bytes) {
        let (dialled, relay_in) = connection().await;
        let (relay_out, accepted) = connection().await;
        let to_acceptor = Bytes::default();
        let to_dialer = Bytes::default();
        let (from_dialer, into_dialer) = relay_in.into_split();
        let (from_acceptor, into_acceptor) = relay_out.into_split();
        for (mut from, mut into, written) in [
            (from_dialer, into_acceptor, Arc::clone(&to_acceptor)),
            (from_acceptor, into_dialer, Arc::clone(&to_dialer)),
        ] {
            tokio::spawn(async move {
                let mut buffer = vec![0; 4096];
                while let Ok(length @ 1..) = from.read(&mut buffer).await {
                    written.lock().unwrap().extend_from_slice(&buffer[..length]);
                    tokio::time::sleep(delay).await;
                    if into.write_all(&buffer[..length]).await.is_err() {
                        break;
                    }
                }
            });
        }
        (dialled, accepted, to_acceptor, to_dialer)
    }

    include!("../../frozen/check.rs");

    #[test]
    fn the_profile_is_frozen() {
        // Two samples tell the three flags apart.
        for failover_scope in [FailoverScope::Cluster, FailoverScope::Site] {
            let is_first = failover_scope == FailoverScope::Cluster;
            let profile = NodeProfile {
                zone: Some("east/a".into()),
                strict_numbers: vec![200],
                can_keep_log: true,
                functions: vec![NodeProfile::number_of("mine")],
                has_data_dir: is_first,
                lacks_expect: !is_first,
                failover_scope,
            };
            assert_frozen(&format!("profile-{failover_scope}"), &profile.encode());
        }
    }
}
