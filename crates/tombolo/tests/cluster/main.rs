//! Real nodes over real sockets, in one process.

mod answers;
mod atomic;
mod backups;
mod batches;
mod beginning;
mod busy;
#[cfg(feature = "tls")]
mod certificates;
mod common;
mod cuts;
mod damage;
mod database;
mod declarations;
mod dropping;
mod dumps;
mod encryption;
mod fragments;
mod healing;
mod hooks;
mod inherited;
mod joins;
mod life;
mod membership;
mod memory;
mod numbers;
mod pausing;
mod relay;
mod rolling;
mod snapshots;
mod stored_types;
mod topics;
mod transactions;
mod typed;
mod watches;
mod writes;
