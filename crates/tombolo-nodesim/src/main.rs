//! The simulator of whole nodes: `cargo xtask simulate --nodes`.
//!
//! Each seed has a process of its own, with one thread. `tombolo-world` has machines that run the
//! wiring of `tombolo serve`. The `director` breaks and administers them, while the clients of
//! `work` check each reply against what the docs promise. `docs/internals/reliability.md` has the
//! details.

mod client;
mod cluster;
mod command;
mod director;
mod plan;
mod report;
mod story;
mod work;

fn main() -> std::process::ExitCode {
    command::run()
}
