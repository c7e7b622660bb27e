//! Faults of the network paths between machines.
//!
//! [`cut`] breaks some paths, and returns a number with which [`repair`] repairs them. Cuts may
//! overlap, and the newest cut of a path applies. A machine without power is unreachable too.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A fault of the path between two machines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cut {
    /// Nothing passes. Connections go on afterwards, unless they have timed out.
    Stall,
    /// Nothing passes, and the connections die in silence, as behind a firewall that forgets them.
    Loss,
    /// Like `Loss`, but only for the packets that this machine sends.
    LossFrom(IpAddr),
    /// Like `Loss`, but only for the packets that are sent to this machine.
    LossTo(IpAddr),
}

type Pair = (IpAddr, IpAddr);

struct Network {
    machines: BTreeSet<IpAddr>,
    /// The machines without power.
    off: BTreeSet<IpAddr>,
    /// The cuts by their numbers. The newest of a path counts.
    cuts: BTreeMap<usize, (Vec<Pair>, Cut)>,
    /// The fault of each path, as it was last applied to turmoil.
    applied: BTreeMap<Pair, Cut>,
    /// Number of times that each path has begun to lose segments.
    losses: BTreeMap<Pair, usize>,
}

static NETWORK: Mutex<Network> = Mutex::new(EMPTY);

const EMPTY: Network = Network {
    machines: BTreeSet::new(),
    off: BTreeSet::new(),
    cuts: BTreeMap::new(),
    applied: BTreeMap::new(),
    losses: BTreeMap::new(),
};

/// Forgets the machines of an earlier run.
pub(crate) fn clear() {
    *NETWORK.lock() = EMPTY;
}

fn pair(one: IpAddr, other: IpAddr) -> Pair {
    (one.min(other), one.max(other))
}

/// Returns the fault of a path, if it has one.
pub fn between(one: IpAddr, other: IpAddr) -> Option<Cut> {
    NETWORK.lock().applied.get(&pair(one, other)).copied()
}

/// Returns a count that rises whenever the connections of a path may have lost segments.
pub(crate) fn losses(one: IpAddr, other: IpAddr) -> usize {
    NETWORK.lock().losses.get(&pair(one, other)).copied().unwrap_or(0)
}

/// Cuts paths. Returns the number for [`repair`].
pub fn cut(paths: impl IntoIterator<Item = (IpAddr, IpAddr)>, cut: Cut) -> usize {
    let mut network = NETWORK.lock();
    let number = network.cuts.last_key_value().map_or(0, |(last, _)| last + 1);
    let paths = paths.into_iter().map(|(one, other)| pair(one, other)).collect();
    network.cuts.insert(number, (paths, cut));
    network.apply();
    number
}

/// Ends a cut.
pub fn repair(number: usize) {
    let mut network = NETWORK.lock();
    network.cuts.remove(&number);
    network.apply();
}

/// Notes whether a machine has power. Turmoil must know the machine.
pub(crate) fn set_power(machine: IpAddr, is_on: bool) {
    let mut network = NETWORK.lock();
    network.machines.insert(machine);
    network.off.remove(&machine);
    network.off.extend((!is_on).then_some(machine));
    network.apply();
}

impl Network {
    fn apply(&mut self) {
        let mut wanted = BTreeMap::new();
        for (paths, cut) in self.cuts.values() {
            wanted.extend(paths.iter().map(|path| (*path, *cut)));
        }
        for off in &self.off {
            let others = self.machines.iter().filter(|other| *other != off);
            wanted.extend(others.map(|other| (pair(*off, *other), Cut::Loss)));
        }
        let paths: BTreeSet<&Pair> = wanted.keys().chain(self.applied.keys()).collect();
        for path @ &(one, other) in paths {
            if wanted.get(path) == self.applied.get(path) {
                continue;
            }
            turmoil::release(one, other);
            let loses = wanted.get(path).is_some_and(|cut| *cut != Cut::Stall);
            *self.losses.entry(*path).or_default() += usize::from(loses);
            match wanted.get(path) {
                None => {}
                Some(Cut::Stall) => turmoil::hold(one, other),
                Some(Cut::Loss) => turmoil::partition(one, other),
                Some(Cut::LossFrom(from)) if *from == one => turmoil::partition_oneway(one, other),
                Some(Cut::LossTo(to)) if *to == other => turmoil::partition_oneway(one, other),
                Some(Cut::LossFrom(_) | Cut::LossTo(_)) => turmoil::partition_oneway(other, one),
            }
        }
        self.applied = wanted;
    }
}
