//! The binary `tombolo`. All other code is in the library `tombolo_cli`, where tests can use it.

use std::process::ExitCode;

use tombolo_node::CountedSystem;

/// Counts the allocated bytes, which `serve` compares with its limit.
#[global_allocator]
static ALLOCATOR: CountedSystem = CountedSystem;

fn main() -> ExitCode {
    tombolo_cli::main()
}
