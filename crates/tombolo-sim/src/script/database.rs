//! The script commands for a database. They send Redis commands, or set the memory pressure.

use super::{parse_config, require, running};
use crate::clients::{ClientBatch, SendMode};
use crate::reference::{Command, Reply};
use crate::violation::Checked;
use crate::world::World;
use tombolo_core::TableConfig;
use tombolo_data::MemoryPressure;

/// The commands of this module.
pub(super) const COMMANDS: [&str; 13] = [
    "database",
    "streams",
    "no-faults",
    "watch-key",
    "await-frozen",
    "low-memory",
    "limit",
    "over-limit",
    "send",
    "exec",
    "eval",
    "propose",
    "read",
];

pub(super) fn run(world: &mut World, args: &[&str]) -> Checked {
    if ["database", "streams"].contains(&args[0]) {
        world.config.database = true;
        world.config.streams = args[0] == "streams";
        let TableConfig { consistency, evict, .. } = parse_config(&args[1..]);
        world.config.tables[0] = TableConfig { evict, ..TableConfig::database(consistency) };
        return Ok(());
    }
    if args[0] == "no-faults" {
        world.config.fault_free = true;
        return Ok(());
    }
    let process = running(world, args[1].parse().expect("a node"));
    if args[0] == "await-frozen" {
        return world.wait_for_frozen_shards(process);
    }
    if args[0] == "watch-key" {
        world.watch_key(process, args[2].to_string());
        return Ok(());
    }
    if args[0] == "limit" {
        world.procs[process].node.tables().limit.set(args[2].parse().ok());
        return Ok(());
    }
    if ["low-memory", "over-limit"].contains(&args[0]) {
        let pressure =
            if args[0] == "low-memory" { MemoryPressure::High } else { MemoryPressure::Over };
        world.procs[process].node.tables().pressure.set(pressure);
        return Ok(());
    }
    let now = world.refresh_time(process).0;
    let word = |word: &&str| match word.strip_prefix('+') {
        Some(span) => (now + span.parse::<u64>().expect("a number")).to_string(),
        None => word.to_string(),
    };
    let parts = args[2..].split(|word| [";", "="].contains(word));
    let commands: Vec<Command> = parts.map(|args| args.iter().map(word).collect()).collect();
    let mode = match args[0] {
        "read" => {
            let found = match world.read(process, now, &commands[..1]).remove(0) {
                Reply::Integer(number) => vec![number.to_string()],
                Reply::Nil => Vec::new(),
                other => other.texts(),
            };
            return require(world, process, found == commands[1], || format!("found {found:?}"));
        }
        "exec" => SendMode::Exec,
        "eval" => SendMode::Script,
        "propose" => SendMode::Proposal,
        _ => SendMode::Pipeline,
    };
    world.send_batch(process, ClientBatch { mode, commands, watch: None, proposed: None });
    Ok(())
}
