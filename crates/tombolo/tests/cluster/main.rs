//! Real nodes over real sockets, in one process.

mod answers;
mod atomic;
mod backups;
mod batches;
mod beginning;
mod busy;
mod cancelling;
#[cfg(feature = "tls")]
mod certificates;
mod cleaning;
mod common;
mod cuts;
mod damage;
mod database;
mod declarations;
mod definitions;
mod departures;
mod dropping;
mod dumps;
mod encodings;
mod encryption;
mod executors;
mod expiries;
mod handles;
mod healing;
mod hooks;
mod inherited;
mod joins;
mod key_watches;
mod life;
mod membership;
mod memory;
mod numbers;
mod ordered;
mod pausing;
mod procedures;
mod relay;
mod restores;
mod rolling;
#[cfg(feature = "strict")]
mod sequencer;
mod snapshots;
mod stored_types;
mod streams;
#[cfg(feature = "strict")]
mod strict_api;
mod topics;
mod transactions;
mod typed;
mod typed_backup;
mod typed_transactions;
mod undecided;
mod verbs;
mod versions;
mod watches;
mod writes;
