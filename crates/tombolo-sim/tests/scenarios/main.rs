//! Named scenarios, each a script for one situation that random schedules contain now and then.

mod basics;
mod blocked_merges;
mod catching_up;
mod checkpoints;
mod clocks;
mod compaction;
mod cuts;
mod database;
mod dropping;
mod faults;
mod garbage;
mod memory;
mod merging;
mod paths;
mod pausing;
mod peers;
mod policies;
mod sites;
mod small_keys;
mod streams;
mod torn_streams;
mod ttl_updates;
mod unresponsive;

use tombolo_sim::play;

/// Plays a script. The panic message has the trace.
fn scenario(nodes: usize, script: &str) {
    if let Err(story) = play(nodes, script) {
        panic!("{story}");
    }
}
