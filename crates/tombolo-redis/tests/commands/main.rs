//! The commands on a real table, without sockets.

mod bags;
mod calls;
mod clock_offsets;
mod containment;
mod costs;
mod direct_transactions;
mod element_order;
mod equality;
mod expiries;
mod frozen;
mod keys;
mod metering;
mod permissions;
mod rdb_files;
mod removals;
mod restore_pieces;
mod restoring;
mod scripts;
mod support;
