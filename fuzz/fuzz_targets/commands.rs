//! Commands of a Redis client that has all permissions.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| tombolo_server::resp::fuzzing::commands(input));
