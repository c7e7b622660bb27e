//! The binary `tombolo-bench`. The code is in the library, where `cargo bench` can use it, too.

use std::process::ExitCode;
use tombolo_bench::allocations::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn main() -> ExitCode {
    tombolo_bench::command::main()
}
