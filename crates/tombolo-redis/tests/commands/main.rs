//! The commands on a real table, without sockets.

mod bags;
mod calls;
mod containment;
mod costs;
mod direct;
mod equality;
mod expiries;
mod files;
mod keys;
mod metering;
mod offsets;
mod order;
mod permissions;
mod pieces;
mod removals;
mod restoring;
mod scripts;
mod support;
