//! Causality as a small algebra of values: dots, version vectors, sets of dots, the clock.

mod cluster;
mod dot;
mod hlc;
mod live;
mod origins;
mod vector;

pub use cluster::ClusterClock;
pub use dot::Dot;
pub use hlc::HybridClock;
pub use live::DotSet;
pub(crate) use origins::unite;
pub use origins::{DIGEST_PARTS, Dots, Origins, digest_part};
pub use vector::VersionVector;
