//! Random messages, and random bytes.

mod decoders;
mod garbage;
mod round_trip;
mod strategies;
