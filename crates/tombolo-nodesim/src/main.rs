//! The simulator of entire nodes: `cargo xtask simulate --nodes`.
//!
//! `tombolo-sim` tests the replication rules, but not the tasks, sockets, timeouts and files around
//! them. This simulator runs the same code as `tombolo serve`, on the simulated machines of
//! `tombolo-world`. It checks only what a client or an operator can see. For example, it cuts the
//! power of the leader while clients take a lock, and checks that no two clients get that lock.
//!
//! Each seed is played by a child process with one thread, so the seed decides every byte.
//!
//! - `plan` draws the size and the faults of a run, and `cluster` starts its nodes.
//! - The `director` injects faults, and administers the cluster as the docs say.
//! - The clients in `work` check each reply against a `Promise`, which `report` lists.
//! - `story` collects the log that is printed after a failure.
//!
//! `docs/internals/reliability.md` has the details.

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
