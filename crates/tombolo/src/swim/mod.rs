//! Membership protocol: SWIM with suspicion, by the crate `foca`. It finds out which nodes are up.
//!
//! [`Swim`] is a state machine without clock, sockets and tasks. Its driver carries the packets
//! over the control lanes, gives the timers back when they are due, and handles the members that
//! were heard of. The protocol has no say over links: a link stays open if its peer is down here.
//!
//! Additions to `foca`:
//!
//! - A linked peer that is not up gets repeated announcements. So two nodes that gave each other up
//!   never stay apart while they are linked.
//! - A peer whose link ends before it has answered is reported as down. `foca` never probes it, and
//!   the link alone has made it a member that is up.
//! - A member that has objected to a suspicion is not told that it is down. One that is told so
//!   goes on probing under its new identity.
//! - A process that was held up (suspended, or starved of CPU) does not declare the others down for
//!   it. A timer that would do so is postponed once if it comes late, so that answers that wait in
//!   the sockets count.
//! - A process that was superseded by a newer one of its name, and still runs, does not declare
//!   that one down. It also does not answer each refusal with another new identity, as fast as the
//!   network allows.

pub(crate) mod detector;
mod identity;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Buf;
use foca::{Codec, Foca, Header, Member, Message, NoCustomBroadcast, Notification};
use foca::{PostcardCodec, Runtime, State, Timer};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tombolo_core::{LATEST_START, NodeId};
use tombolo_wire::hello::MAX_NAME;

use identity::Identity;
pub(crate) use settings::Settings;

/// Largest size of a packet, in both directions. The links are streams, so only memory sets a
/// limit.
pub(crate) const MAX_PACKET: usize = 64 * 1024;

/// Number of members up to which a node adds those that others report. `foca` keeps all of them.
const MAX_MEMBERS: usize = 4_096;

/// Interval of the announcements to a linked peer that is not up.
const ANNOUNCE_AGAIN: Duration = Duration::from_secs(1);

/// Time for which a process with a new identity ignores that it is declared down again.
const CALM: Duration = Duration::from_secs(1);

/// Actions for the driver, to be carried out in their order.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Output {
    /// Send a packet on the control lane of the link to the node called `to`. If there is no such
    /// link, drop the packet: the protocol tolerates losses.
    Send { to: String, data: Vec<u8> },
    /// Give `token` to [`Swim::timer`] after this time.
    Timer { after: Duration, token: Token },
    /// A process is up, or was given up.
    Heard { id: NodeId, address: String, up: bool },
}

/// A timer of [`Swim`].
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Token(Wake);

impl Token {
    /// Returns the name of the member that the timer declares down, if it is such a timer.
    pub(crate) fn suspect(&self) -> Option<&str> {
        match &self.0 {
            Wake::Foca { timer: Timer::ChangeSuspectToDown { member_id, .. }, .. } => {
                Some(&member_id.name)
            }
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
enum Wake {
    Foca {
        timer: Timer<Identity>,
        /// True if the timer was late, and was postponed for that.
        put_off: bool,
    },
    AnnounceAgain,
    Calmed,
    /// The link to this peer ended while the peer did not count as up.
    Unanswered(Identity),
}

/// Reasons why a packet or a timer was rejected. The state is the same as if it had not come.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SwimError {
    /// A member knows a newer process of this node's name.
    #[error("the newer process {0} has this node's name")]
    Superseded(NodeId),
    /// A name or an address is too long, or has control characters.
    #[error("a membership packet has {0:?}, which cannot be a node's name")]
    Name(String),
    /// A start time is later than any that a node sends.
    #[error("a membership packet has the start time {0}, which no process can have")]
    Start(u64),
    /// There are more members than a cluster can have.
    #[error("a membership packet lists too many members")]
    TooMany,
    /// The packet cannot be decoded, or `foca` reports an error.
    #[error("membership: {0}")]
    Foca(foca::Error),
}

impl From<foca::Error> for SwimError {
    fn from(error: foca::Error) -> SwimError {
        SwimError::Foca(error)
    }
}

impl SwimError {
    /// Returns true if no node sends such a packet.
    pub(crate) fn is_fault(&self) -> bool {
        use SwimError::{Foca, Name, Start};
        use foca::Error::{DataTooBig, Decode};
        matches!(self, Name(_) | Start(_) | Foca(DataTooBig | Decode(_)))
    }
}

/// The membership protocol of one node.
pub(crate) struct Swim {
    foca: Foca<Identity, PostcardCodec, StdRng, NoCustomBroadcast>,
    settings: Settings,
    outbox: Outbox,
    /// The last [`Output::Heard`] of each name.
    told: BTreeMap<String, Told>,
    /// The linked peers, by name.
    linked: BTreeMap<String, Identity>,
    /// True if the timer of the next announcements is set.
    announcing: bool,
    /// True for [`CALM`] after this process took a new identity.
    agitated: bool,
    left: bool,
}

#[derive(Clone, Copy, PartialEq)]
struct Told {
    started: u64,
    up: bool,
}

/// Collects the outputs of `foca`.
struct Outbox {
    own_name: String,
    outputs: VecDeque<Output>,
    members_changed: bool,
    renewed: bool,
}

impl Swim {
    /// Creates a node that knows no other. Two runs with the same `seed` and inputs are the same.
    pub(crate) fn new(id: &NodeId, address: &str, settings: Settings, seed: u64) -> Swim {
        let identity = Identity::new(id, address);
        // The seed comes from outside, so that tests repeat.
        let rng = StdRng::seed_from_u64(seed);
        Swim {
            foca: Foca::new(identity, settings.config(), rng, PostcardCodec),
            settings,
            outbox: Outbox {
                own_name: id.name.clone(),
                outputs: VecDeque::new(),
                members_changed: false,
                renewed: false,
            },
            told: BTreeMap::new(),
            linked: BTreeMap::new(),
            announcing: false,
            agitated: false,
            left: false,
        }
    }

    /// Notes a new link to `peer`, and announces this node to it unless the peer counts as up.
    pub(crate) fn announce_to(&mut self, peer: &NodeId, address: &str) -> Result<(), SwimError> {
        if self.left || peer.name == self.outbox.own_name {
            return Ok(());
        }
        // The number of the peer's returns is not known here. That does no harm, because an
        // announcement is delivered by name.
        let peer = Identity::new(peer, address);
        self.linked.insert(peer.name.clone(), peer.clone());
        if !self.announcing {
            self.announcing = true;
            self.outbox.wake(ANNOUNCE_AGAIN, Wake::AnnounceAgain);
        }
        // Each announcement is answered with all members, which is costly while many nodes link. If
        // the peer misses this node, the peer announces itself.
        if self.counts_as_up(&peer) {
            return Ok(());
        }
        let result = self.foca.announce(peer, &mut self.outbox);
        self.finish(result)
    }

    /// Notes that the link to the node called `name` is gone.
    pub(crate) fn unlinked(&mut self, name: &str) {
        if let Some(peer) = self.linked.remove(name).filter(|peer| !self.counts_as_up(peer)) {
            self.outbox.wake(self.settings.suspicion, Wake::Unanswered(peer));
        }
    }

    /// Takes in a packet, from any link.
    pub(crate) fn received(&mut self, packet: &[u8]) -> Result<(), SwimError> {
        if self.left {
            return Ok(());
        }
        let declares_us_down = self.inspect(packet)?;
        // Members that know a newer process of this name refuse every identity of this one. Without
        // the pause it would take new identities as fast as the network allows.
        if declares_us_down && self.agitated {
            return Ok(());
        }
        let result = self.foca.handle_data(packet, &mut self.outbox);
        self.finish(result)
    }

    /// Takes back a timer that was due `late` ago.
    pub(crate) fn timer(&mut self, token: Token, late: Duration) -> Result<(), SwimError> {
        if self.left {
            return Ok(());
        }
        let result = match token.0 {
            Wake::AnnounceAgain => self.announce_again(),
            Wake::Calmed => {
                self.agitated = false;
                Ok(())
            }
            Wake::Unanswered(peer) => {
                self.give_up(peer);
                Ok(())
            }
            // `foca` would tell the member all the same that it is down.
            Wake::Foca { timer, .. } if self.is_refuted(&timer) => Ok(()),
            Wake::Foca { timer, put_off } => match self.grace(&timer) {
                // This process was held up, and answers may wait in the sockets. So the member gets
                // its time to answer once more.
                Some(grace) if !put_off && late >= self.settings.probe_round_trip => {
                    self.outbox.wake(grace, Wake::Foca { timer, put_off: true });
                    Ok(())
                }
                _ => self.foca.handle_timer(timer, &mut self.outbox),
            },
        };
        self.finish(result)
    }

    /// Tells some members that this node leaves, and they tell the others. After this call only its
    /// outputs are needed.
    pub(crate) fn leave(&mut self) -> Result<(), SwimError> {
        if self.left {
            return Ok(());
        }
        // Ignore all packets from now on. Otherwise `foca` would take the news of its own departure
        // for an error of the others, and return with a new identity.
        self.left = true;
        let result = self.foca.leave_cluster(&mut self.outbox);
        self.finish(result)
    }

    /// Returns the actions for the driver. It must fetch them after each call.
    pub(crate) fn outputs(&mut self) -> impl Iterator<Item = Output> {
        self.outbox.outputs.drain(..)
    }

    /// Returns true if the packet says that this process is down. Rejects packets that `foca` must
    /// not see.
    fn inspect(&self, packet: &[u8]) -> Result<bool, SwimError> {
        if packet.len() > MAX_PACKET {
            return Err(foca::Error::DataTooBig.into());
        }
        let mut codec = PostcardCodec;
        let mut rest = packet;
        let header: Header<Identity> = decoded(codec.decode_header(&mut rest))?;
        self.check(&header.src)?;
        match &header.message {
            Message::PingReq { target: other, .. }
            | Message::IndirectPing { origin: other, .. }
            | Message::IndirectAck { target: other, .. }
            | Message::ForwardedAck { origin: other, .. } => self.check(other)?,
            _ => {}
        }
        let me = self.foca.identity();
        // `TurnUndead` tells a process that the sender has declared it down.
        let mut down = header.message == Message::TurnUndead && header.dst == *me;
        // News of members follow the header: their number in two bytes, then each of them.
        if rest.len() >= 2 && header.message != Message::Broadcast {
            let told = rest.get_u16();
            let known = self.foca.iter_membership_state().count();
            if known + usize::from(told) > MAX_MEMBERS {
                return Err(SwimError::TooMany);
            }
            for _ in 0..told {
                let member: Member<Identity> = decoded(codec.decode_member(&mut rest))?;
                self.check(member.id())?;
                down |= member.state() == State::Down && member.id() == me;
            }
        }
        Ok(down)
    }

    fn check(&self, identity: &Identity) -> Result<(), SwimError> {
        // A packet that has two names and addresses must fit into `MAX_PACKET`, or `foca` could no
        // longer probe.
        let is_odd = |text: &&String| text.len() > MAX_NAME || text.chars().any(char::is_control);
        if let Some(odd) = [&identity.name, &identity.address].into_iter().find(is_odd) {
            return Err(SwimError::Name(odd.chars().take(100).collect()));
        }
        if identity.started > LATEST_START {
            return Err(SwimError::Start(identity.started));
        }
        // `foca` takes any other process of this name for an outdated one, and would declare the
        // newer one down.
        if identity.id().supersedes(&self.foca.identity().id()) {
            return Err(SwimError::Superseded(identity.id()));
        }
        Ok(())
    }

    /// Returns the time by which to postpone a late timer that judges a member. It is the time that
    /// the member would have had to answer if this process had been awake. `None` for other timers.
    fn grace(&self, timer: &Timer<Identity>) -> Option<Duration> {
        match timer {
            Timer::ProbeRandomMember(_) => {
                Some(self.settings.probe_period.saturating_sub(self.settings.probe_round_trip))
            }
            Timer::ChangeSuspectToDown { .. } => Some(self.settings.suspicion),
            _ => None,
        }
    }

    fn announce_again(&mut self) -> Result<(), foca::Error> {
        // Without a link the timer rests, and `announce_to` sets it again.
        self.announcing = !self.linked.is_empty();
        if self.announcing {
            self.outbox.wake(ANNOUNCE_AGAIN, Wake::AnnounceAgain);
        }
        for peer in self.linked.values() {
            if !self.counts_as_up(peer) {
                self.foca.announce(peer.clone(), &mut self.outbox)?;
            }
        }
        Ok(())
    }

    /// Reports a peer as down, unless it is linked again, or has been heard of meanwhile.
    fn give_up(&mut self, peer: Identity) {
        let is_linked = self.linked.get(&peer.name).is_some_and(|it| it.started == peer.started);
        if !is_linked && !self.counts_as_up(&peer) {
            let heard = Output::Heard { id: peer.id(), address: peer.address, up: false };
            self.outbox.outputs.push_back(heard);
        }
    }

    fn counts_as_up(&self, peer: &Identity) -> bool {
        self.told.get(&peer.name) == Some(&Told { started: peer.started, up: true })
    }

    /// Returns true for the timer of a suspicion to which its member has objected.
    fn is_refuted(&self, timer: &Timer<Identity>) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        self.foca.iter_members().any(|it| it.id() == member_id && it.incarnation() != *incarnation)
    }

    /// Ends every call: reports changes of the members, even if the call failed half way.
    fn finish(&mut self, mut result: Result<(), foca::Error>) -> Result<(), SwimError> {
        if std::mem::take(&mut self.outbox.renewed) {
            self.agitated = true;
            self.outbox.wake(CALM, Wake::Calmed);
            // With a new identity `foca` probes nobody until it gets news. If a split began just
            // then, all members would stay up.
            result = result.and(self.foca.apply_many(std::iter::empty(), false, &mut self.outbox));
            // Two nodes may take new identities at one time, each after a packet to the other's
            // old one. Only this announcement tells each of them the new identity of the other.
            for peer in self.linked.values() {
                result = result.and(self.foca.announce(peer.clone(), &mut self.outbox));
            }
        }
        if std::mem::take(&mut self.outbox.members_changed) {
            self.tell_members();
        }
        Ok(result?)
    }

    fn tell_members(&mut self) {
        let mut told = BTreeMap::new();
        for member in self.foca.iter_membership_state() {
            let identity = member.id();
            let before = self.told.get(&identity.name);
            let now = Told { started: identity.started, up: member.state() != State::Down };
            // `foca` also lists earlier processes of this node. And a member that was never
            // reported as up need not be reported as down.
            if identity.name == self.outbox.own_name || (before.is_none() && !now.up) {
                continue;
            }
            if before != Some(&now) {
                self.outbox.outputs.push_back(Output::Heard {
                    id: identity.id(),
                    address: identity.address.clone(),
                    up: now.up,
                });
            }
            told.insert(identity.name.clone(), now);
        }
        // Names that `foca` no longer knows are dropped here, so the map does not grow.
        self.told = told;
    }
}

impl Outbox {
    fn wake(&mut self, after: Duration, wake: Wake) {
        self.outputs.push_back(Output::Timer { after, token: Token(wake) });
    }
}

impl Runtime<Identity> for Outbox {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::MemberUp(_) | Notification::MemberDown(_) | Notification::Rename(..) => {
                self.members_changed = true;
            }
            Notification::Rejoin(_) => self.renewed = true,
            _ => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        // `foca` may address an older process of this node, which it keeps among the members that
        // are down. No link leads there.
        if to.name != self.own_name {
            self.outputs.push_back(Output::Send { to: to.name, data: data.to_vec() });
        }
    }

    fn submit_after(&mut self, timer: Timer<Identity>, after: Duration) {
        self.wake(after, Wake::Foca { timer, put_off: false });
    }
}

fn decoded<T>(
    result: Result<T, <PostcardCodec as Codec<Identity>>::Error>,
) -> Result<T, SwimError> {
    result.map_err(|error| SwimError::Foca(foca::Error::Decode(Box::new(error))))
}
