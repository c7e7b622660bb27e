//! Handshakes with unauthenticated nodes, from both sides of a connection.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| tombolo_node::fuzzing::handshake(input));
