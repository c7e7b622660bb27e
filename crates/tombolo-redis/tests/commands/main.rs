//! The commands on a real table, without sockets.

mod calls;
mod costs;
mod equality;
mod keys;
mod order;
mod restoring;
mod scripts;
mod support;
