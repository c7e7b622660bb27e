//! Records that another program wrote: keys and values of typed tables, and fields inside values.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    tombolo_node::fuzzing::record(input);
    tombolo_node::fuzzing::field(input);
});
