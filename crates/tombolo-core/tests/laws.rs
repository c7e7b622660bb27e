//! Property tests of version vectors, ops, syncs and merges, on random histories.

mod law;
mod replica;
