//! The handshake: two nodes identify themselves, prove that they know the cluster's secret, and
//! decide whether they link.
//!
//! A link consists of three connections ([`ConnectionKind`]), and each begins with this handshake.
//! The *dialer* is the node that opens the connection, and the *acceptor* is the other one.
//!
//! 1. The dialer sends [`MAGIC`] and a [`Hello`].
//! 2. The acceptor checks the hello ([`check_hello`]). It sends [`MAGIC`] and a [`Welcome`].
//! 3. The dialer checks the welcome ([`check_welcome`]). It sends [`Handshake::Prove`] with a proof
//!    for each secret that it accepts.
//! 4. The acceptor looks for a proof of one of its own secrets ([`verify_proofs`]). It sends
//!    [`Handshake::Prove`] with its own proof of that secret, and [`Handshake::Accepted`] with the
//!    nodes that it knows.
//! 5. The dialer checks that proof. It sends [`Handshake::Confirm`] with the nodes that it knows.
//!
//! As soon as a side has verified the other's proof, it checks the other process and its clock
//! ([`check_node`]). From step 2 on, either side may send a [`Refusal`] instead, and then closes
//! the connection.
//!
//! This module has the messages and the decisions. Sockets, the clock, random numbers and
//! encryption belong to the caller.
//!
//! # Security
//!
//! The hello and the welcome each contain a key. The two keys encrypt everything that follows, in
//! [`Handshake::Sealed`]. The keys do not authenticate the other end, so a man in the middle could
//! exchange keys with each side.
//!
//! The proofs prevent that attack. A proof is an HMAC of the handshake's *transcript*, which is the
//! hello and the welcome, and so covers both keys. The two sides agree only if they have seen the
//! same keys, and a recorded proof is useless on another connection. The key of the HMAC is the
//! secret, which is never sent. The dialer proves itself first, so that an attacker who merely
//! connects gets nothing to test guesses against. A node reveals the other nodes of its cluster
//! only after the other side has proved that it knows a secret.
//!
//! A node may accept several secrets and cluster names, so that a new one can be introduced in a
//! running cluster, node by node. One secret and one name in common are enough. A node without a
//! secret uses the empty one and sends proofs anyway, so that a node with a secret and a node
//! without one refuse each other with a clear error.
//!
//! # Versions
//!
//! Each node *speaks* a range of protocol versions, which means that its release can use any of
//! them. It *writes* its messages in one of them: the version that the cluster has agreed on. Two
//! nodes link only if each speaks the version that the other writes.
//!
//! Invariant: three things have the same bytes in every version, so that different releases can
//! tell each other why they do not link. They are the magic bytes, the version number after the
//! kind of a hello or a welcome, and the refusal because of the version.

mod refusal;

pub use crate::fields::MAX_NAME;
pub use refusal::{FIRST_UPGRADABLE_PROTOCOL, MOVE_DATA_BY_BACKUP, Refusal};

use crate::fields::{read_name, read_nodes, read_start, write_names, write_node_id, write_nodes};
use crate::framing::{MAX_HELLO_FRAME, framed, split_frame};
use crate::read::{DecodeResult, FieldReader};
use crate::write::{self, Tags};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::fmt;
use std::ops::RangeInclusive;
use subtle::ConstantTimeEq;
use tombolo_core::{Millis, NodeId, NodeInfo};

/// The first bytes that each side sends on a connection. They identify the protocol.
pub const MAGIC: [u8; 4] = *b"TMBL";

/// Highest version of the protocol between nodes that this release speaks.
pub const PROTOCOL: u16 = 17;

/// Lowest version of the protocol that this release supports. From the release after 0.4.0 on, this
/// is the highest version of the previous release, so that both releases can run in one cluster.
pub const OLDEST_PROTOCOL: u16 = 17;

/// All protocol versions that this release supports. A node can read messages in each of them, and
/// sends its own in the version that its cluster has agreed on.
pub const PROTOCOLS: RangeInclusive<u16> = OLDEST_PROTOCOL..=PROTOCOL;

/// Largest number of secrets, and of cluster names, that a node may accept at once.
pub const MAX_ACCEPTED: usize = 8;

// Kinds of frames.
const HELLO: u8 = 32;
const WELCOME: u8 = 33;
const PROVE: u8 = 34;
const ACCEPTED: u8 = 35;
const REFUSE: u8 = 36;
const CONFIRM: u8 = 37;
const SEALED: u8 = 38;

// Tags of the refusal reasons.
const NOT_TOMBOLO: u8 = 1;
const OTHER_PROTOCOL: u8 = 2;
const OTHER_CLUSTER: u8 = 3;
const OTHER_SECRET: u8 = 4;
const NAME_TAKEN: u8 = 5;
const SUPERSEDED: u8 = 6;
const CLOCK_DRIFT: u8 = 7;
const ONE_SELF: u8 = 8;
const CUT: u8 = 9;
const ALREADY_LINKED: u8 = 10;
const TOO_LARGE: u8 = 11;
const GARBLED: u8 = 12;
const DAMAGED: u8 = 13;
const NO_CERTIFICATE: u8 = 15;
const BANNED: u8 = 16;

const CONNECTION_KINDS: Tags<ConnectionKind> =
    &[(1, ConnectionKind::Data), (2, ConnectionKind::Control), (3, ConnectionKind::Topics)];

/// The public key that the dialer, the node that opens a connection, has chosen for that
/// connection. It is the first message of the key exchange.
pub type DialerKey = [u8; 32];

/// The second message of the key exchange: the public key that the accepting node has chosen for
/// one connection, and an authentication tag that is valid only with the dialer's key.
pub type AcceptorKey = [u8; 48];

/// Purpose of a connection in its link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ConnectionKind {
    /// Ops, acknowledgements and syncs.
    Data,
    /// Control messages, which must not wait behind ops and syncs.
    Control,
    /// Pub/sub messages, which must delay neither data nor control messages.
    Topics,
}

impl ConnectionKind {
    /// Every kind. A link has one connection of each.
    pub const ALL: [ConnectionKind; 3] =
        [ConnectionKind::Data, ConnectionKind::Control, ConnectionKind::Topics];
}

/// The first message of the handshake. The *dialer*, the node that opens the connection, sends it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The protocol version in which the dialer sends its messages.
    pub protocol: u16,
    /// All protocol versions that the dialer's release supports.
    pub speaks: RangeInclusive<u16>,
    /// Cluster names that the dialer accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which the dialer can be dialled.
    pub address: String,
    /// The purpose of this connection.
    pub connection: ConnectionKind,
    /// Number of the link, chosen by the dialer. All connections of a link have the same number.
    pub link: u64,
    /// The dialer's half of the key exchange for this connection.
    pub key: DialerKey,
    /// True if the dialer wants the link encrypted.
    pub encrypts: bool,
    /// Current time by the dialer's clock.
    pub clock: Millis,
    /// Further settings of the sender, as bytes that this crate does not interpret. A later release
    /// may append fields here without a new protocol version. These bytes are included in the
    /// proofs of the secret, so they cannot be altered on the way.
    pub extensions: Vec<u8>,
}

/// The answer to a [`Hello`]. The *acceptor*, the node that has accepted the connection, sends it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Welcome {
    /// The protocol version in which the acceptor sends its messages.
    pub protocol: u16,
    /// All protocol versions that the acceptor's release supports.
    pub speaks: RangeInclusive<u16>,
    /// Cluster names that the acceptor accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which the acceptor can be dialled.
    pub address: String,
    /// The acceptor's half of the key exchange for this connection.
    pub key: AcceptorKey,
    /// True if the acceptor wants the link encrypted.
    pub encrypts: bool,
    /// Current time by the acceptor's clock.
    pub clock: Millis,
    /// Further settings of the sender; see [`Hello::extensions`].
    pub extensions: Vec<u8>,
}

/// A message of the handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Handshake {
    /// First message of the dialer.
    Hello(Hello),
    /// First message of the acceptor.
    Welcome(Welcome),
    /// Proofs that the sender knows a secret, sent by both sides.
    Prove {
        /// From the dialer: one proof for each secret that it accepts, the preferred secret first.
        /// From the acceptor: a single proof, made with the secret that both sides have in common.
        proofs: Vec<Proof>,
    },
    /// The acceptor agrees to the link.
    Accepted {
        /// Nodes that the acceptor knows.
        nodes: Vec<NodeInfo>,
    },
    /// The dialer agrees to the link, which ends the handshake. The connection carries packets from
    /// here on.
    Confirm {
        /// The nodes that the dialer knows.
        nodes: Vec<NodeInfo>,
    },
    /// A refusal, after which the connection is closed.
    Refuse(Refusal),
    /// An encrypted message of the handshake.
    Sealed {
        /// The encrypted frame of the message. A *record* is here a unit of encryption, as in TLS,
        /// and not a record of a table.
        records: Vec<u8>,
    },
}

/// What a node says about itself in a handshake: the fields of its [`Hello`] or [`Welcome`] that
/// are the same on every connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The protocol version in which the node sends its messages.
    pub protocol: u16,
    /// All protocol versions that the node's release supports. They include `protocol`.
    pub speaks: RangeInclusive<u16>,
    /// Cluster names that the node accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which the node can be dialled.
    pub address: String,
    /// True if the node wants its links encrypted.
    pub encrypts: bool,
    /// See [`Hello::extensions`].
    pub extensions: Vec<u8>,
}

impl Identity {
    /// Creates the hello of this node.
    pub fn hello(
        &self,
        connection: ConnectionKind,
        link: u64,
        key: DialerKey,
        clock: Millis,
    ) -> Hello {
        Hello {
            protocol: self.protocol,
            speaks: self.speaks.clone(),
            clusters: self.clusters.clone(),
            id: self.id.clone(),
            address: self.address.clone(),
            connection,
            link,
            key,
            encrypts: self.encrypts,
            clock,
            extensions: self.extensions.clone(),
        }
    }

    /// Creates the welcome of this node in response to a hello, which must have been checked.
    pub fn welcome(&self, key: AcceptorKey, clock: Millis) -> Welcome {
        Welcome {
            protocol: self.protocol,
            speaks: self.speaks.clone(),
            clusters: self.clusters.clone(),
            id: self.id.clone(),
            address: self.address.clone(),
            key,
            encrypts: self.encrypts,
            clock,
            extensions: self.extensions.clone(),
        }
    }
}

/// Checks a dialer's hello against this node's identity.
///
/// # Errors
///
/// [`Refusal::Protocol`] unless each node supports the protocol version that the other uses, and
/// [`Refusal::Cluster`] unless they have a cluster name in common.
pub fn check_hello(mine: &Identity, theirs: &Hello) -> Result<(), Refusal> {
    check_protocol(theirs.protocol, &mine.speaks)?;
    check_range(mine.protocol, &theirs.speaks)?;
    check_cluster(mine, &theirs.clusters)
}

/// Checks an acceptor's welcome in the same way as [`check_hello`].
pub fn check_welcome(mine: &Identity, theirs: &Welcome) -> Result<(), Refusal> {
    check_protocol(theirs.protocol, &mine.speaks)?;
    check_range(mine.protocol, &theirs.speaks)?;
    check_cluster(mine, &theirs.clusters)
}

/// Checks that this release supports the protocol version `theirs`, in which the other node sends
/// its messages.
fn check_protocol(theirs: u16, speaks: &RangeInclusive<u16>) -> Result<u16, Refusal> {
    let ours = theirs.clamp(*speaks.start(), *speaks.end());
    if ours == theirs { Ok(theirs) } else { Err(Refusal::Protocol { ours, theirs }) }
}

/// Checks that the other node's release supports the protocol version `ours`, in which this node
/// sends its messages.
///
/// If it does not, the node is refused even if its release is newer. Otherwise the cluster would
/// take over that node's higher version, and so finish a rolling upgrade before the operator has
/// decided to.
fn check_range(ours: u16, speaks: &RangeInclusive<u16>) -> Result<(), Refusal> {
    if speaks.contains(&ours) {
        return Ok(());
    }
    let theirs = if ours < *speaks.start() { *speaks.start() } else { *speaks.end() };
    Err(Refusal::Protocol { ours, theirs })
}

fn check_cluster(mine: &Identity, clusters: &[String]) -> Result<(), Refusal> {
    if common_cluster(&mine.clusters, clusters).is_none() {
        return Err(Refusal::Cluster { ours: mine.clusters.clone(), theirs: clusters.to_vec() });
    }
    Ok(())
}

/// Returns the cluster name of a link: the first of the dialer's names that the acceptor also
/// accepts.
pub fn common_cluster<'a>(dialer: &'a [String], acceptor: &[String]) -> Option<&'a str> {
    dialer.iter().find(|name| acceptor.contains(name)).map(String::as_str)
}

/// Checks the identity and the clock of the process at the other end. `clock` is the time that it
/// has sent, and `now` is this node's time.
///
/// Call this only after [`verify_proofs`]. The errors of this function have consequences: a node
/// may adjust its time, or treat an address as its own and stop dialling it. A process without the
/// secret must not be able to cause that. This function does not check if the node's name is taken,
/// because that needs the list of nodes.
///
/// # Errors
///
/// [`Refusal::OneSelf`] if the process is this node itself, and [`Refusal::ClockDrift`] if the
/// clocks differ by more than `max_drift` milliseconds.
pub fn check_node(
    mine: &Identity,
    id: &NodeId,
    clock: Millis,
    now: Millis,
    max_drift: u64,
) -> Result<(), Refusal> {
    // Discovery may return this node's own address.
    if *id == mine.id {
        return Err(Refusal::OneSelf);
    }
    let drift = clock.0.abs_diff(now.0);
    if drift > max_drift {
        return Err(Refusal::ClockDrift { millis: drift, ahead: clock > now, max: max_drift });
    }
    Ok(())
}

/// Appends the first message on a connection: the magic bytes and a frame.
pub fn encode_opening(out: &mut Vec<u8>, message: &Handshake) {
    out.extend_from_slice(&MAGIC);
    encode_handshake(out, message);
}

/// Appends a frame with a later message of the handshake.
pub fn encode_handshake(out: &mut Vec<u8>, message: &Handshake) {
    match message {
        Handshake::Hello(hello) => framed(out, HELLO, |out| write_hello(out, hello)),
        Handshake::Welcome(welcome) => framed(out, WELCOME, |out| write_welcome(out, welcome)),
        // Proofs have a fixed length, so only their count is written.
        Handshake::Prove { proofs } => framed(out, PROVE, |out| {
            write::list(out, proofs, |out, proof| out.extend_from_slice(proof));
        }),
        Handshake::Accepted { nodes } => framed(out, ACCEPTED, |out| write_nodes(out, nodes)),
        Handshake::Confirm { nodes } => framed(out, CONFIRM, |out| write_nodes(out, nodes)),
        Handshake::Refuse(refusal) => framed(out, REFUSE, |out| write_refusal(out, refusal)),
        Handshake::Sealed { records } => framed(out, SEALED, |out| out.extend_from_slice(records)),
    }
}

/// Like [`split_frame`], for the first frame on a connection, which follows the magic bytes.
/// Refuses other protocols at their first wrong byte.
pub fn split_opening(buffer: &[u8]) -> Result<Option<(&[u8], usize)>, Refusal> {
    let common = buffer.len().min(MAGIC.len());
    if buffer[..common] != MAGIC[..common] {
        return Err(Refusal::NotTombolo);
    }
    // While the magic bytes are incomplete, the slice after them is empty, so `split_frame` returns
    // `None`.
    let frame = split_frame(&buffer[common..], MAX_HELLO_FRAME)?;
    Ok(frame.map(|(frame, length)| (frame, MAGIC.len() + length)))
}

/// Decodes a frame of the handshake, beginning with its kind.
///
/// `speaks` has the protocol versions of this node. A hello or a welcome in any other version is
/// refused for that reason, whatever its other content.
pub fn decode_handshake(frame: &[u8], speaks: &RangeInclusive<u16>) -> Result<Handshake, Refusal> {
    let mut reader = FieldReader::new("unknown handshake", frame);
    let message = match reader.u8("kind")? {
        HELLO => Handshake::Hello(read_hello(reader.name_frame("hello"), speaks)?),
        WELCOME => Handshake::Welcome(read_welcome(reader.name_frame("welcome"), speaks)?),
        PROVE => Handshake::Prove {
            proofs: read_short_list(reader.name_frame("prove"), "proofs", |reader| {
                reader.array("proof")
            })?,
        },
        ACCEPTED => Handshake::Accepted { nodes: read_nodes(reader.name_frame("accepted"))? },
        CONFIRM => Handshake::Confirm { nodes: read_nodes(reader.name_frame("confirm"))? },
        REFUSE => Handshake::Refuse(read_refusal(reader.name_frame("refuse"))?),
        // Leave the content encrypted. Only the caller has the key.
        SEALED => Handshake::Sealed { records: reader.name_frame("sealed").remainder().to_vec() },
        other => return Err(reader.unknown("kind", other).into()),
    };
    reader.end()?;
    Ok(message)
}

/// Reads the version, which comes first: the remaining fields may differ in another version.
fn read_protocol(
    reader: &mut FieldReader<'_>,
    speaks: &RangeInclusive<u16>,
) -> Result<u16, Refusal> {
    check_protocol(reader.u16("protocol")?, speaks)
}

fn write_hello(out: &mut Vec<u8>, hello: &Hello) {
    write::u16(out, hello.protocol);
    write::u16(out, *hello.speaks.start());
    write::u16(out, *hello.speaks.end());
    write_names(out, &hello.clusters);
    write_node_id(out, &hello.id);
    write::string(out, &hello.address);
    write::tag(out, CONNECTION_KINDS, &hello.connection);
    write::u64(out, hello.link);
    out.extend_from_slice(&hello.key);
    write::flag(out, hello.encrypts);
    write::u64(out, hello.clock.0);
    write::bytes(out, &hello.extensions);
}

fn read_hello(
    reader: &mut FieldReader<'_>,
    speaks: &RangeInclusive<u16>,
) -> Result<Hello, Refusal> {
    Ok(Hello {
        protocol: read_protocol(reader, speaks)?,
        speaks: reader.u16("lowest")?..=reader.u16("highest")?,
        clusters: read_names(reader, "clusters")?,
        id: read_id(reader)?,
        address: read_name(reader, "address")?,
        connection: reader.tag("connection kind", CONNECTION_KINDS)?,
        link: reader.u64("link")?,
        key: reader.array("key")?,
        encrypts: reader.flag("encrypts")?,
        clock: Millis(reader.u64("clock")?),
        extensions: reader.bytes("more")?.to_vec(),
    })
}

fn write_welcome(out: &mut Vec<u8>, welcome: &Welcome) {
    write::u16(out, welcome.protocol);
    write::u16(out, *welcome.speaks.start());
    write::u16(out, *welcome.speaks.end());
    write_names(out, &welcome.clusters);
    write_node_id(out, &welcome.id);
    write::string(out, &welcome.address);
    out.extend_from_slice(&welcome.key);
    write::flag(out, welcome.encrypts);
    write::u64(out, welcome.clock.0);
    write::bytes(out, &welcome.extensions);
}

fn read_welcome(
    reader: &mut FieldReader<'_>,
    speaks: &RangeInclusive<u16>,
) -> Result<Welcome, Refusal> {
    Ok(Welcome {
        protocol: read_protocol(reader, speaks)?,
        speaks: reader.u16("lowest")?..=reader.u16("highest")?,
        clusters: read_names(reader, "clusters")?,
        id: read_id(reader)?,
        address: read_name(reader, "address")?,
        key: reader.array("key")?,
        encrypts: reader.flag("encrypts")?,
        clock: Millis(reader.u64("clock")?),
        extensions: reader.bytes("more")?.to_vec(),
    })
}

fn read_id(reader: &mut FieldReader<'_>) -> DecodeResult<NodeId> {
    Ok(NodeId { name: read_name(reader, "name")?, started: read_start(reader, "start")? })
}

fn read_names(reader: &mut FieldReader<'_>, field: &'static str) -> DecodeResult<Vec<String>> {
    read_short_list(reader, field, |reader| read_name(reader, field))
}

/// Reads a list of proofs or cluster names, with at most [`MAX_ACCEPTED`] items.
fn read_short_list<'a, T>(
    reader: &mut FieldReader<'a>,
    field: &'static str,
    item: impl FnMut(&mut FieldReader<'a>) -> DecodeResult<T>,
) -> DecodeResult<Vec<T>> {
    let items = reader.list(field, 1, item)?;
    reader.check_count(field, items.len(), MAX_ACCEPTED).map(|()| items)
}

fn write_refusal(out: &mut Vec<u8>, refusal: &Refusal) {
    match refusal {
        Refusal::NotTombolo => out.push(NOT_TOMBOLO),
        // This layout must be the same in every version, because only nodes of other versions get
        // this refusal.
        Refusal::Protocol { ours, theirs } => {
            out.push(OTHER_PROTOCOL);
            write::u16(out, *ours);
            write::u16(out, *theirs);
        }
        Refusal::Cluster { ours, theirs } => {
            out.push(OTHER_CLUSTER);
            write_names(out, ours);
            write_names(out, theirs);
        }
        Refusal::Secret => out.push(OTHER_SECRET),
        Refusal::Certificate => out.push(NO_CERTIFICATE),
        Refusal::NameTaken { name, started, address, last_seen_millis_ago } => {
            out.push(NAME_TAKEN);
            write::string(out, name);
            write::u64(out, *started);
            write::string(out, address);
            write::u64(out, *last_seen_millis_ago);
        }
        Refusal::Superseded { name, by } => {
            out.push(SUPERSEDED);
            write::string(out, name);
            write::u64(out, *by);
        }
        Refusal::ClockDrift { millis, ahead, max } => {
            out.push(CLOCK_DRIFT);
            write::u64(out, *millis);
            write::flag(out, *ahead);
            write::u64(out, *max);
        }
        Refusal::OneSelf => out.push(ONE_SELF),
        Refusal::Cut => out.push(CUT),
        Refusal::Banned => out.push(BANNED),
        Refusal::AlreadyLinked => out.push(ALREADY_LINKED),
        Refusal::TooLarge { length, limit } => {
            out.push(TOO_LARGE);
            write::u64(out, *length);
            write::u64(out, *limit);
        }
        Refusal::Damaged => out.push(DAMAGED),
        Refusal::Garbled { what } => {
            out.push(GARBLED);
            write::string(out, what);
        }
    }
}

fn read_refusal(reader: &mut FieldReader<'_>) -> DecodeResult<Refusal> {
    Ok(match reader.u8("reason")? {
        NOT_TOMBOLO => Refusal::NotTombolo,
        OTHER_PROTOCOL => {
            Refusal::Protocol { ours: reader.u16("ours")?, theirs: reader.u16("theirs")? }
        }
        OTHER_CLUSTER => Refusal::Cluster {
            ours: read_names(reader, "ours")?,
            theirs: read_names(reader, "theirs")?,
        },
        OTHER_SECRET => Refusal::Secret,
        NO_CERTIFICATE => Refusal::Certificate,
        // The texts of refusals are shown to the operator, so they are validated like names.
        NAME_TAKEN => Refusal::NameTaken {
            name: read_name(reader, "name")?,
            started: reader.u64("start")?,
            address: read_name(reader, "address")?,
            last_seen_millis_ago: reader.u64("heard")?,
        },
        SUPERSEDED => {
            Refusal::Superseded { name: read_name(reader, "name")?, by: reader.u64("by")? }
        }
        CLOCK_DRIFT => Refusal::ClockDrift {
            millis: reader.u64("millis")?,
            ahead: reader.flag("ahead")?,
            max: reader.u64("max")?,
        },
        ONE_SELF => Refusal::OneSelf,
        CUT => Refusal::Cut,
        BANNED => Refusal::Banned,
        ALREADY_LINKED => Refusal::AlreadyLinked,
        TOO_LARGE => {
            Refusal::TooLarge { length: reader.u64("length")?, limit: reader.u64("limit")? }
        }
        DAMAGED => Refusal::Damaged,
        GARBLED => Refusal::Garbled { what: read_name(reader, "what")? },
        other => return Err(reader.unknown("reason", other)),
    })
}

/// The cost parameters of Argon2 in [`Secret::stretched`]: KiB of memory, and number of passes.
/// With these, a processor can try only a few dozen guesses of a secret per second. OWASP
/// recommends them as the minimum for passwords.
const STRETCHING: (u32, u32) = (19 * 1024, 2);

/// Shows that a node knows the cluster's secret, without revealing it: an HMAC-SHA256 of the
/// handshake's first two messages, with the secret as the key.
pub type Proof = [u8; 32];

/// A secret that the nodes of a cluster share. `Debug` does not print it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// No secret. The node then links with all nodes that have none either.
    pub fn none() -> Secret {
        Secret::default()
    }

    /// True if there is a secret.
    pub fn is_some(&self) -> bool {
        !self.0.is_empty()
    }

    /// Derives a key from a human-chosen secret with Argon2, which takes some tens of milliseconds.
    /// An empty secret stays empty.
    ///
    /// An attacker can test guesses of the secret offline: against the proofs of a node that dials
    /// the attacker, and against the numbers of [`Secret::derive`]. Stretching makes each guess as
    /// slow as this function.
    pub fn stretched(&self) -> Secret {
        if !self.is_some() {
            return Secret::none();
        }
        let (memory, passes) = STRETCHING;
        let cost = argon2::Params::new(memory, passes, 1, None).expect("the parameters are valid");
        let stretch = argon2::Argon2::new(Default::default(), Default::default(), cost);
        let mut key = vec![0; 32];
        // Both nodes must derive the same key before they know anything about each other. So the
        // salt is a constant.
        stretch
            .hash_password_into(&self.0, b"tombolo secret 1", &mut key)
            .expect("a secret is shorter than 4 GiB");
        Secret(key)
    }

    /// Derives a number for `purpose` that only holders of the secret can compute. Without a
    /// secret, anybody can compute the number.
    pub fn derive(&self, purpose: &str) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = sign(self, purpose.as_bytes());
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }
}

impl From<&str> for Secret {
    fn from(secret: &str) -> Secret {
        Secret(secret.as_bytes().to_vec())
    }
}

impl From<String> for Secret {
    fn from(secret: String) -> Secret {
        Secret(secret.into_bytes())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_some() { "Secret(withheld)" } else { "Secret(none)" })
    }
}

/// The side that makes a proof. The role is included in the proof, so that a node's own proof
/// cannot be replayed to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The node that dialled the connection.
    Dialer,
    /// The node that accepted the connection.
    Acceptor,
}

/// Computes the proof by which the side `role` shows that it knows `secret`. The proof is valid
/// only for the connection that began with this `hello` and `welcome`.
pub fn proof(secret: &Secret, role: Role, hello: &Hello, welcome: &Welcome) -> Proof {
    sign(secret, &transcript(role, hello, welcome))
}

/// Computes the proof of `role` with each of the secrets, in their order.
pub fn prove(secrets: &[Secret], role: Role, hello: &Hello, welcome: &Welcome) -> Vec<Proof> {
    let transcript = transcript(role, hello, welcome);
    secrets.iter().map(|secret| sign(secret, &transcript)).collect()
}

/// Finds the secret that both sides have in common. Returns the index in `secrets` of the secret
/// that made the first valid proof in `claimed`. `role` is the role of the other side.
///
/// The comparison takes constant time, so its duration does not reveal how much of a proof is
/// right.
///
/// # Errors
///
/// [`Refusal::Secret`] if no proof is valid.
pub fn verify_proofs(
    secrets: &[Secret],
    role: Role,
    hello: &Hello,
    welcome: &Welcome,
    claimed: &[Proof],
) -> Result<usize, Refusal> {
    let right = prove(secrets, role, hello, welcome);
    // Stopping at the first match reveals which secret matched, but nothing about its content.
    let made = |claimed: &Proof| right.iter().position(|proof| proof.ct_eq(claimed).into());
    claimed.iter().find_map(made).ok_or(Refusal::Secret)
}

fn sign(secret: &Secret, transcript: &[u8]) -> Proof {
    let mut mac = Hmac::<Sha256>::new_from_slice(&secret.0).expect("a key may have any length");
    mac.update(transcript);
    mac.finalize().into_bytes().into()
}

/// The bytes that a proof covers: the role and every field of both messages. Each field has a fixed
/// size or is preceded by its length, so that different handshakes never have the same bytes.
fn transcript(role: Role, hello: &Hello, welcome: &Welcome) -> Vec<u8> {
    // The label keeps these hashes apart from those of `Secret::derive`.
    let mut out = b"tombolo handshake 3".to_vec();
    out.push(match role {
        Role::Dialer => 1,
        Role::Acceptor => 2,
    });
    write_hello(&mut out, hello);
    write_welcome(&mut out, welcome);
    out
}

#[cfg(test)]
mod tests;
