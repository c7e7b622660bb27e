//! The simulator as a binary of its own, which `cargo xtask mutants` builds with deliberate bugs.

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    tombolo_sim::command::run(&arguments)
}
