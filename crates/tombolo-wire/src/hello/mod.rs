//! The handshake: two nodes identify themselves and decide whether they link.
//!
//! The handshake begins every connection. Each lane of a link has its own connection.
//!
//! 1. The dialer sends [`MAGIC`] and a [`Hello`].
//! 2. The acceptor checks the hello ([`check_hello`]). It sends [`MAGIC`] and a [`Welcome`].
//! 3. The dialer checks the welcome ([`check_welcome`]). It sends [`Handshake::Prove`] with a proof
//!    for each secret that it accepts.
//! 4. The acceptor looks for a proof of one of its own secrets ([`verify_proofs`]). It sends
//!    [`Handshake::Prove`] with its proof under that secret, and [`Handshake::Accepted`] with its
//!    members.
//! 5. The dialer checks the proof ([`verify_proofs`]). It sends [`Handshake::Confirm`] with its
//!    members.
//!
//! As soon as a side has verified the other's proof, it checks the other process and its clock
//! ([`check_node`]).
//!
//! From step 2 on, either side may send a refusal instead, and then closes the connection.
//!
//! Each hello and each welcome contains a key. The two keys encrypt everything that follows, in
//! [`Handshake::Sealed`]. The keys do not authenticate the other end. So a man in the middle could
//! exchange keys with each of them.
//!
//! The proofs prevent that attack. A proof is a keyed hash over hello and welcome, and so over both
//! keys. The two sides only agree if they have seen the same keys. The key of the hash is the
//! secret, which is never sent. The dialer proves itself first, so that a stranger who connects
//! gets nothing to test secrets against. A node names its members only after the other side has
//! proved that it knows a secret.
//!
//! A node may accept several secrets and cluster names, so that a new one can be introduced in a
//! running cluster, node by node. One secret and one name in common are enough. A node without a
//! secret uses the empty one and sends proofs anyway, so that a node with a secret and one without
//! refuse each other with a clear error.
//!
//! This module has the messages and the decisions. Connections, clock, random numbers and
//! encryption belong to the caller.

mod codec;
mod proof;
mod refusal;

pub use codec::{decode_handshake, encode_handshake, encode_opening, split_opening};
pub use proof::{Proof, Role, Secret, proof, prove, verify_proofs};
pub use refusal::{FIRST_UPGRADABLE_PROTOCOL, MOVE_DATA_BY_BACKUP, Refusal};

pub use crate::parts::MAX_NAME;

use std::ops::RangeInclusive;
use tombolo_core::{Member, Millis, NodeId};

/// The first bytes that each side sends on a connection. They identify the protocol.
pub const MAGIC: [u8; 4] = *b"TMBL";

/// Highest version of the protocol between nodes that this release speaks.
pub const PROTOCOL: u16 = 17;

/// Lowest version that this release speaks. From the release after 0.4.0 on, this is the highest
/// version of the previous release, so that the two can run in one cluster.
pub const OLDEST_PROTOCOL: u16 = 17;

/// All versions that this release speaks. It reads each of them, and writes the cluster's level.
pub const PROTOCOLS: RangeInclusive<u16> = OLDEST_PROTOCOL..=PROTOCOL;

/// Largest number of secrets, and of cluster names, that a node may accept at once.
pub const MAX_ACCEPTED: usize = 8;

/// Key of a dialer for one connection: the first message of the key exchange.
pub type DialerKey = [u8; 32];

/// Key of an acceptor for one connection, and a tag that is valid only with the dialer's key: the
/// second message of the key exchange.
pub type AcceptorKey = [u8; 48];

/// Purpose of a connection in its link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ConnectionKind {
    /// Ops, acknowledgements and syncs.
    Data,
    /// Control messages, which must not wait behind ops and syncs.
    Control,
    /// Messages that programs publish, which must delay neither data nor control messages.
    Topics,
}

impl ConnectionKind {
    /// Every lane. A link has one connection for each.
    pub const ALL: [ConnectionKind; 3] =
        [ConnectionKind::Data, ConnectionKind::Control, ConnectionKind::Topics];
}

/// The first message of a dialer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The dialer's level: the version of the protocol that it writes.
    pub protocol: u16,
    /// The versions that the dialer's release speaks.
    pub speaks: RangeInclusive<u16>,
    /// Cluster names that the dialer accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which the dialer can be dialled.
    pub address: String,
    /// The lane that this connection will carry.
    pub connection: ConnectionKind,
    /// Number of the link, chosen by the dialer. All lanes of a link have the same number.
    pub link: u64,
    /// The dialer's key for this connection.
    pub key: DialerKey,
    /// True if the dialer wants the link encrypted.
    pub encrypts: bool,
    /// Current time by the dialer's clock.
    pub clock: Millis,
    /// Settings of the sender, which the caller encodes. A later release may append fields here
    /// without a new protocol version. The proofs cover these bytes too.
    pub extensions: Vec<u8>,
}

/// The first message of an acceptor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Welcome {
    /// The acceptor's level: the version of the protocol that it writes.
    pub protocol: u16,
    /// The versions that the acceptor's release speaks.
    pub speaks: RangeInclusive<u16>,
    /// Cluster names that the acceptor accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which the acceptor can be dialled.
    pub address: String,
    /// The acceptor's key for this connection.
    pub key: AcceptorKey,
    /// True if the acceptor wants the link encrypted.
    pub encrypts: bool,
    /// Current time by the acceptor's clock.
    pub clock: Millis,
    /// Settings of the sender, which the caller encodes. A later release may append fields here
    /// without a new protocol version. The proofs cover these bytes too.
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
        /// The dialer's proofs for each secret that it accepts, the preferred one first. The
        /// acceptor sends one proof, made with the secret that both sides have in common.
        proofs: Vec<Proof>,
    },
    /// The acceptor agrees to the link.
    Accepted {
        /// Members that the acceptor knows.
        nodes: Vec<Member>,
    },
    /// End of the handshake. The connection is a lane from here on.
    Confirm {
        /// The members that the dialer knows.
        nodes: Vec<Member>,
    },
    /// A refusal, after which the connection is closed.
    Refuse(Refusal),
    /// An encrypted message of the handshake.
    Sealed {
        /// The frame of the message, as encrypted records.
        records: Vec<u8>,
    },
}

/// The part of the handshake that is the same on every connection of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The version of the protocol that the node writes.
    pub protocol: u16,
    /// The versions that the node's release speaks. They include `protocol`.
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

/// Checks a dialer's hello: each node must speak the level of the other, and at least one cluster
/// name must be shared.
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

/// Checks that this release speaks the level of another node.
fn check_protocol(theirs: u16, speaks: &RangeInclusive<u16>) -> Result<u16, Refusal> {
    let ours = theirs.clamp(*speaks.start(), *speaks.end());
    if ours == theirs { Ok(theirs) } else { Err(Refusal::Protocol { ours, theirs }) }
}

/// Checks that the other release speaks this node's level. Even a release that is too new is
/// refused: its higher level would finish an upgrade that the operator has not finished.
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

/// Returns the cluster name of a link: the dialer's first one that the acceptor accepts, too.
pub fn common_cluster<'a>(dialer: &'a [String], acceptor: &[String]) -> Option<&'a str> {
    dialer.iter().find(|name| acceptor.contains(name)).map(String::as_str)
}

/// Checks the process at the other end, which shows `clock` when this node's clock shows `now`. The
/// process must not be this node itself, and the clocks must not differ by more than `max_drift`
/// milliseconds.
///
/// Call this only after [`verify_proofs`]. These refusals may make a node adjust its time, or treat
/// an address as its own. So a process without the secret must not be able to cause them.
///
/// Does not check if the name of the process is taken, because that depends on the members.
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

#[cfg(test)]
mod tests;
