//! The handshake: two nodes identify themselves and decide whether they link.
//!
//! The handshake begins every connection. Each lane of a link has its own connection.
//!
//! 1. The dialer sends [`MAGIC`] and a [`Hello`].
//! 2. The acceptor checks it ([`check_hello`]). It sends [`MAGIC`] and a [`Welcome`].
//! 3. The dialer checks that ([`check_welcome`]). It sends [`Handshake::Prove`] with a proof for
//!    each secret that it accepts.
//! 4. The acceptor looks for a proof of one of its own secrets ([`recognise`]). It sends
//!    [`Handshake::Prove`] with its proof under that secret, and [`Handshake::Accepted`] with its
//!    members.
//! 5. The dialer checks the proof ([`recognise`]). It sends [`Handshake::Confirm`] with its
//!    members.
//!
//! As soon as a side knows the other's proof, it checks the process and its clock ([`check_node`]).
//!
//! From step 2 on, either side may send a refusal instead, and then closes the connection.
//!
//! Each hello and each welcome contains a key. The two keys encrypt everything that follows, in
//! [`Handshake::Sealed`]. They do not say who is at the other end. So a stranger between the nodes
//! could exchange keys with each of them.
//!
//! The proofs rule that out. A proof is a keyed hash over both hellos, and so over both keys. The
//! two sides only agree if they have seen the same keys. The key of the hash is the secret, which
//! is never sent. The dialer proves itself first, so that a stranger who connects gets nothing to
//! test secrets against. A node names its members only after the other side has proved that it
//! knows a secret.
//!
//! A node may accept several secrets and cluster names, so that a new one can be introduced in a
//! running cluster, node by node. One in common is enough. A node without a secret uses the empty
//! one and sends proofs all the same, so that a node with a secret and one without refuse each
//! other with a clear error.
//!
//! This module has the messages and the decisions. Connections, clock, random numbers and
//! encryption belong to the caller.

mod codec;
mod proof;
mod refusal;

pub use codec::{decode_handshake, encode_handshake, encode_opening, split_opening};
pub use proof::{Proof, Role, Secret, proof, prove, recognise};
pub use refusal::Refusal;

pub use crate::parts::MAX_NAME;

use tombolo_core::{Member, Millis, NodeId};

/// The first bytes that each side sends on a connection. They identify the protocol.
pub const MAGIC: [u8; 4] = *b"TMBL";

/// Version of the protocol between nodes.
pub const PROTOCOL: u16 = 8;

/// Largest number of secrets, and of cluster names, that a node may accept at once.
pub const MAX_ACCEPTED: usize = 8;

/// Key of a dialer for one connection: the first message of the key exchange.
pub type DialerKey = [u8; 32];

/// Key of an acceptor for one connection, and a tag that only fits the dialer's: the second message
/// of the key exchange.
pub type AcceptorKey = [u8; 48];

/// Purpose of a connection in its link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lane {
    /// Ops, acknowledgements and syncs.
    Data,
    /// Messages that must not wait behind those.
    Control,
    /// Messages that programs publish, which must hold up neither.
    Topics,
}

impl Lane {
    /// Every lane. A link has one connection for each.
    pub const ALL: [Lane; 3] = [Lane::Data, Lane::Control, Lane::Topics];
}

/// The first message of a dialer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// Its [`PROTOCOL`].
    pub protocol: u16,
    /// Cluster names that the dialer accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which it can be dialled.
    pub address: String,
    /// Lane that this connection will be.
    pub lane: Lane,
    /// Number of the link, chosen by the dialer. All lanes of a link have the same.
    pub link: u64,
    /// Its key for this connection.
    pub key: DialerKey,
    /// True if it wants the link encrypted.
    pub encrypts: bool,
    /// Present time by its clock.
    pub clock: Millis,
}

/// The first message of an acceptor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Welcome {
    /// Its [`PROTOCOL`].
    pub protocol: u16,
    /// Cluster names that the acceptor accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which it can be dialled.
    pub address: String,
    /// Its key for this connection.
    pub key: AcceptorKey,
    /// True if it wants the link encrypted.
    pub encrypts: bool,
    /// Present time by its clock.
    pub clock: Millis,
}

/// A message of the handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Handshake {
    /// First message of the dialer.
    Hello(Hello),
    /// First message of the acceptor.
    Welcome(Welcome),
    /// Proofs of either side.
    Prove {
        /// The dialer's proofs for each secret that it accepts, the preferred one first. The
        /// acceptor has one, made with the secret that both sides have in common.
        proofs: Vec<Proof>,
    },
    /// Consent of the acceptor.
    Accepted {
        /// Members that the acceptor knows.
        members: Vec<Member>,
    },
    /// End of the handshake. The connection is a lane from here on.
    Confirm {
        /// The members that the dialer knows.
        members: Vec<Member>,
    },
    /// A refusal. The connection is closed after it.
    Refuse(Refusal),
    /// A later message, encrypted.
    Sealed {
        /// The frame of the message as records of the encryption.
        records: Vec<u8>,
    },
}

/// The part of the handshake that is the same on every connection of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// Cluster names that the node accepts, the preferred one first.
    pub clusters: Vec<String>,
    /// Name and start time of the process.
    pub id: NodeId,
    /// Address at which the node can be dialled.
    pub address: String,
    /// True if the node wants its links encrypted.
    pub encrypts: bool,
}

impl Identity {
    /// Creates the hello of this node.
    pub fn hello(&self, lane: Lane, link: u64, key: DialerKey, clock: Millis) -> Hello {
        Hello {
            protocol: PROTOCOL,
            clusters: self.clusters.clone(),
            id: self.id.clone(),
            address: self.address.clone(),
            lane,
            link,
            key,
            encrypts: self.encrypts,
            clock,
        }
    }

    /// Creates the welcome of this node in response to a hello, which must have been checked.
    pub fn welcome(&self, key: AcceptorKey, clock: Millis) -> Welcome {
        Welcome {
            protocol: PROTOCOL,
            clusters: self.clusters.clone(),
            id: self.id.clone(),
            address: self.address.clone(),
            key,
            encrypts: self.encrypts,
            clock,
        }
    }
}

/// Checks a dialer's hello: the protocol must be the same, and one cluster name common.
pub fn check_hello(mine: &Identity, theirs: &Hello) -> Result<(), Refusal> {
    check_cluster(mine, theirs.protocol, &theirs.clusters)
}

/// Checks an acceptor's welcome in the same way as [`check_hello`].
pub fn check_welcome(mine: &Identity, theirs: &Welcome) -> Result<(), Refusal> {
    check_cluster(mine, theirs.protocol, &theirs.clusters)
}

fn check_cluster(mine: &Identity, protocol: u16, clusters: &[String]) -> Result<(), Refusal> {
    if protocol != PROTOCOL {
        return Err(Refusal::Protocol { ours: PROTOCOL, theirs: protocol });
    }
    if common_cluster(&mine.clusters, clusters).is_none() {
        return Err(Refusal::Cluster { ours: mine.clusters.clone(), theirs: clusters.to_vec() });
    }
    Ok(())
}

/// Returns the cluster name of a link: the dialer's first one that the acceptor accepts, too.
pub fn common_cluster<'a>(dialer: &'a [String], acceptor: &[String]) -> Option<&'a str> {
    dialer.iter().find(|name| acceptor.contains(name)).map(String::as_str)
}

/// Checks the process at the other end, which shows `clock` when this node's clock shows `now`. It
/// must be another one, and the clocks must not differ by more than `max_drift` milliseconds.
///
/// Call it only after [`recognise`]. A node may set its time by this refusal, and take an address
/// for its own. So nobody without the secret may cause it.
///
/// Does not check if the name of the process is taken, because that depends on the members.
pub fn check_node(
    mine: &Identity,
    id: &NodeId,
    clock: Millis,
    now: Millis,
    max_drift: u64,
) -> Result<(), Refusal> {
    // Discovery may name the node's own address.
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
