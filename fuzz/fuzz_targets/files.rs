//! Files that the node or an operator reads: snapshots, backups and lists of addresses.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    tombolo_node::fuzzing::file(input);
    if let Ok(text) = std::str::from_utf8(input) {
        let _ = tombolo_io::discovery::check_address(text);
        let _ = tombolo_io::discovery::parse(text);
    }
});
