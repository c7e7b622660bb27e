//! Input from other nodes: packets, frames and handshakes.
#![no_main]

#[path = "../../crates/tombolo-wire/tests/random/decoders.rs"]
mod decoders;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    decoders::decode_all(input);
    // Random bytes never have the right checksum, so the frames of a packet are read without it.
    let _ = tombolo_wire::split_packet(input);
    let _ = tombolo_wire::frames(input, decoders::decode_all);
});
