//! Everything that a Redis client sends before it has given the password.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| tombolo_server::resp::fuzzing::unauthenticated(input));
