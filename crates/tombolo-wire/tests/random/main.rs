//! Random messages, and random bytes.

mod decoders;
mod garbage;
mod ops;
mod round_trip;
mod strategies;
