//! A small language for hand-written scenarios: events, and the states that must follow.
//!
//! A random seed finds a bug, but plays different events after the next change of the code. A
//! scenario fixes the events. For example, this one checks that a delete survives a partition:
//!
//! ```text
//! start all
//! link all
//! wait 60
//! put 0 a old
//! wait 60
//! cut 0 1
//! unlink 0 1
//! del 0 a
//! settle
//! expect 1 a -
//! ```
//!
//! Each line has one command. `#` begins a comment. Nodes are numbers. All nodes have the same
//! single table. The invariants are checked after every command, and after every step of a command
//! that waits.
//!
//! | command | effect |
//! |---|---|
//! | `config TEXT` | sets the table's config for nodes that start later |
//! | `sites COUNT` | puts the nodes into sites by turns, before any starts |
//! | `expected COUNT` | sets `expect` for nodes that start later |
//! | `proxied` | lets a proxy accept the dials of starting nodes to sites that are cut off |
//! | `separate-pieces` | queues the pieces of syncs in the class `pieces`, not `messages` |
//! | `garbage-budget BYTES` | sets the garbage budget of nodes that start later |
//! | `one-step BYTES` | sets the largest sync that later nodes apply atomically; default 0 |
//! | `small-keys ENTRIES` | sets the size of the keys that later nodes sync in one step |
//! | `start N…`, `start all` | starts nodes, each of which creates the table |
//! | `crash N`, `restart N` | ends a process; starts a new one with the same node name |
//! | `reload N` | writes snapshots, crashes N, and starts it from its disk |
//! | `goodbye N`, `released N` | N says goodbye, and runs on; tests that no peer needs N |
//! | `twin N` | starts a new process with the same node name while the old one runs |
//! | `alter N TEXT` | alters the table through N |
//! | `drop N`, `create N` | drops the table through N; creates it again through N |
//! | `pause N`, `unpause N` | pauses the table on N; resumes it |
//! | `watch N` | starts a watcher of the table on N |
//! | `approve N`, `choose N` | approves a blocked merge on N; chooses the side of N |
//! | `forget A B` | an operator has A forget B |
//! | `down A B` | lets time pass until A reports B as down |
//! | `link A B`, `link all` | opens links |
//! | `dial A B` | discovery on A names B, and A tries to link with it, which may refuse |
//! | `unlink A B` | closes a link, first at the end of A, then at that of B |
//! | `close-end A B` | closes a link at the end of A only |
//! | `cut A B`, `cut-one-way A B`, `heal A B` | cuts the network, or one direction; repairs it |
//! | `reject A B` | cuts the network with a firewall that resets connections |
//! | `delay A B CLASS MS` | blocks a frame class (`messages`, `ops`, `control`) for a while |
//! | `stall A B MS` | blocks all frames between A and B; each finds the other unresponsive |
//! | `overflow A B` | drops the ops that A has queued for B, and queues no more |
//! | `clock N MS` | sets the clock of N ahead, by no more than clocks may differ |
//! | `wrong-clock N MS` | sets the clock of N further ahead, beyond what clocks may differ |
//! | `put N KEY VALUE [MS]`, `del N KEY` | a client of N writes (expiring after MS) or deletes |
//! | `set-ttl N KEY MS` | a client of N changes only the expiry of a value |
//! | `retract N KEY` | N deletes a key as its own clean-up would, not as a client |
//! | `claim N KEY VALUE` | sends an atomic insert of a new key as a client of N |
//! | `database TEXT` | makes the table a database with the keys `k0` to `k3` |
//! | `streams TEXT` | the same, if the keys are to be streams |
//! | `send N COMMAND ; …` | a client of N sends commands of Redis; `+MS` is a time from now |
//! | `exec`, `eval`, `propose` | as `send`: in `MULTI`, in Lua, as a Rust transaction |
//! | `read N COMMAND = WORD…` | tests the reply of N to a command that only reads |
//! | `no-faults` | says that no fault follows, so that an ordered database must be one Redis |
//! | `watch-key N KEY` | sends `WATCH` for the next `exec` of N |
//! | `limit N BYTES` | sets the memory that the syncs of N must keep to |
//! | `low-memory N`, `over-limit N` | puts N near its memory limit, or far beyond |
//! | `await-frozen N` | lets time pass until every node knows that the shards on N are frozen |
//! | `tick N` | sends N a tick, and runs its garbage collection |
//! | `deliver A B CLASS COUNT` | delivers the next frames |
//! | `respond A B COUNT`, `finish N` | steps of a sync response; the last step of a sync |
//! | `resume A B` | sends ops again after an overflow, although older messages are on their way |
//! | `sync-until N M STAGE` | plays events until N's sync from M is at a stage; see `sync_stage` |
//! | `drain` | delivers everything that is on its way, without letting time pass |
//! | `pass MS` | lets time pass, while nothing else happens |
//! | `wait MS` | lets time pass, with all ticks, dials and deliveries |
//! | `expect N KEY VALUE` | tests the visible value on N; `-` means none |
//! | `siblings N KEY VALUE…` | tests the visible values of a key on N, in byte order |
//! | `tombstones N COUNT` | tests the number of tombstones on N |
//! | `records N COUNT` | tests the number of records with a value on N |
//! | `alarms N COUNT`, `conflicts N COUNT` | counts unresolved keys; counts logged conflicts |
//! | `exceeded N BUDGET` | tests the first budget that N has exceeded; `-` means none |
//! | `hidden N COUNT` | tests the number of hidden records on N |
//! | `resolutions KEY COUNT` | tests the number of resolutions that were ever written to a key |
//! | `merge-blocked A B`, `merge-allowed A B` | tests that A blocks its merge with B, or does not |
//! | `finds-clock-wrong A B` | tests that A finds the clock of B wrong |
//! | `open N`, `closed N` | tests that the table takes writes on N, or does not |
//! | `catching-up N`, `caught-up N` | tests that the table is catching up on N, or is not |
//! | `has-config N TEXT` | tests the table's config on N |
//! | `gone N` | tests that N does not have the table |
//! | `leads N` | tests that N may execute atomic operations |
//! | `one-leader` | tests that every group of connected nodes has one leader |
//! | `done N`, `uncertain N` | tests the reply to the last request of N |
//! | `watchers-agree N` | tests that the watchers on N, once up to date, have the visible table |
//! | `stopped N`, `runs N` | tests that the latest process of N has ended, or runs |
//! | `links N COUNT`, `known-peers N COUNT` | tests the number of linked peers; of known ones |
//! | `other-side N COUNT` | tests the number of linked nodes that N puts on another side |
//! | `missing N COUNT` | tests the number of linked nodes with which the table is not synced yet |
//! | `lacks-nodes N BOOL` | tests whether N believes that another side may have its own leader |
//! | `acked N`, `waiting N` | tests that all links have acknowledged the last write of N, or not |
//! | `fails COMMAND` | tests that a command is refused, or that its test fails |
//! | `settle` | repairs all faults, lets the cluster settle, and checks the final invariants |

mod assertions;
mod database;

use crate::config::Config;
use crate::network::{Channel, FRAME_CLASSES, FrameClass};
use crate::rng::Rng;
use crate::tables::PlannedWrite;
use crate::violation::{Checked, Invariant, Violation};
use crate::world::World;
use tombolo_core::{Event, SyncStage, TableConfig, TableId};
use tombolo_data::{Edit, Expect, Expiry};

/// Name of the violation that a failed command of a script reports.
const SCRIPT: Invariant = Invariant::Script;

/// Plays a script in a world with `nodes` nodes. The error has the violation and the trace.
pub fn play(nodes: usize, script: &str) -> Result<(), String> {
    // The seed is fixed, so that a script is reproducible.
    let mut world: World = World::new(Config::scripted(nodes), Rng::new(1), true);
    for (number, line) in script.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        world.trace.record(world.now, &[], || format!("--- {line}"));
        let args: Vec<&str> = line.split_whitespace().collect();
        let done = command(&mut world, &args).and_then(|()| world.settle_step());
        if let Err(violation) = done {
            let lines: Vec<String> = world.trace.lines().iter().map(ToString::to_string).collect();
            let text = format!("{}\nline {}: {line}: {violation}", lines.join("\n"), number + 1);
            return Err(world.trace.readable(&text));
        }
    }
    Ok(())
}

fn command(world: &mut World, args: &[&str]) -> Checked {
    let number = |at: usize| args[at].parse::<usize>().expect("a number");
    match args[0] {
        "fails" => {
            let done = command(world, &args[1..]);
            let involved = Vec::new();
            let text = "it did not fail".to_string();
            return done.err().map(drop).ok_or(Violation { invariant: SCRIPT, involved, text });
        }
        "config" => world.config.tables[0] = parse_config(&args[1..]),
        "sites" => world.config.sites = number(1),
        "expected" => world.config.expect = Some(number(1)),
        "separate-pieces" => world.config.separate_pieces = true,
        "proxied" => world.config.proxied = true,
        "garbage-budget" => world.config.waiting_bytes = number(1),
        "start" | "restart" | "twin" => {
            let all = args[1] == "all";
            let nodes = if all { world.config.nodes } else { args.len() - 1 };
            for at in 0..nodes {
                let process = world.start(if all { at } else { number(at + 1) });
                start_up(world, process);
            }
        }
        "one-step" => world.config.one_step_bytes = number(1),
        "small-keys" => world.config.small_key_entries = number(1),
        "cut" => world.cut(number(1), number(2)),
        "reject" => world.reject(number(1), number(2)),
        "cut-one-way" => world.cut_one_way(number(1), number(2)),
        "heal" => world.heal(number(1), number(2)),
        "clock" => world.clocks[number(1)].offset = args[2].parse().expect("a number"),
        "wrong-clock" => world.clocks[number(1)].wrong = args[2].parse().expect("a number"),
        "drain" => return world.drain(),
        "sync-until" => return sync_until(world, args),
        "watch" => world.watch(number(1)),
        "watchers-agree" => return world.check_watchers_of(number(1)),
        "has-config" => {
            let process = running(world, number(1));
            let table_config = world.procs[process].node.tables().config_of(TableId::of("t0"));
            let agrees = table_config.as_ref() == Some(&parse_config(&args[2..]));
            return require(world, process, agrees, || format!("it is {table_config:?}"));
        }
        "wait" => return wait(world, number(1)),
        "one-leader" => return world.check_leaders(),
        "pass" => world.now += count(args[1]),
        "settle" => return world.settle(),
        "link" if args[1] == "all" => {
            let alive = world.alive();
            for (at, a) in alive.iter().enumerate() {
                alive[..at].iter().for_each(|b| world.replace_link(*b, *a));
            }
        }
        word if database::COMMANDS.contains(&word) => return database::run(world, args),
        word if assertions::COMMANDS.contains(&word) => return assertions::check(world, args),
        _ => return on_processes(world, args),
    }
    Ok(())
}

/// Lets discovery return the address of a node, and dials it. This keeps the process from
/// bootstrapping a cluster of its own.
fn dial(world: &mut World, process: usize, node_index: usize) {
    let addresses = vec![format!("n{node_index}:1")];
    world.event(process, Event::Discovered { addresses, complete: true });
    world.pending_dials.push((process, node_index));
}

/// Runs the commands that name running processes.
fn on_processes(world: &mut World, args: &[&str]) -> Checked {
    let process = running(world, args[1].parse().expect("a node"));
    let second = args.get(2).and_then(|word| word.parse().ok());
    // Look the peer up lazily, because most commands name only one node.
    let peer = || running(world, second.expect("a second node"));
    match args[0] {
        "reload" => reload(world, process),
        "crash" => world.crash(process),
        "goodbye" => world.say_goodbye(process),
        "alter" | "drop" | "approve" | "choose" | "forget" => {
            return operate(world, process, args);
        }
        "done" | "uncertain" => return world.check_last_reply(process, args[0] == "done"),
        "create" => world.create(process, 0),
        "down" => return wait_until_down(world, process, count(args[2]) as usize),
        "pause" => world.pause(process, TableId::of("t0")),
        "unpause" => world.unpause(process, TableId::of("t0")),
        "tick" => {
            world.tick(process, None);
            world.collect_garbage(process, usize::MAX);
        }
        "finish" => drop(world.finish(process)),
        "put" | "del" => write(world, process, args)?,
        "set-ttl" | "retract" => change(world, process, args)?,
        "claim" => {
            let key = args[2].as_bytes();
            let value = args[3].as_bytes().into();
            let edit = Edit::Put { value, expiry: Expiry::Default };
            let was_sent = world.request(process, TableId::of("t0"), key, Expect::Absent, edit);
            return require(world, process, was_sent, || "no request was sent".to_string());
        }
        "respond" => {
            let peer = peer();
            (0..count(args[3])).for_each(|_| world.respond_step(process, peer));
        }
        "resume" => {
            let peer = peer();
            world.resume(process, peer);
        }
        "overflow" => {
            let peer = peer();
            world.overflow(process, peer, 0);
        }
        "dial" => dial(world, process, count(args[2]) as usize),
        "link" => {
            let peer = peer();
            world.replace_link(process, peer);
        }
        "close-end" => {
            let peer = peer();
            world.close_end(process, peer);
        }
        "unlink" => {
            let peer = peer();
            world.close_end(process, peer);
            world.close_end(peer, process);
        }
        "stall" => {
            let peer = peer();
            stall(world, process, peer, count(args[3]));
        }
        "deliver" | "delay" => {
            let channel = Channel { from: process, to: peer(), class: parse_class(args[3]) };
            on_channel(world, channel, args);
        }
        other => panic!("{other} is no command"),
    }
    Ok(())
}

/// Runs the commands of an operator.
fn operate(world: &mut World, process: usize, args: &[&str]) -> Checked {
    let done = match args[0] {
        "alter" if world.config.database => {
            world.alter(process, "t0", TableConfig::database(parse_config(&args[2..]).consistency))
        }
        "alter" => world.alter(process, "t0", parse_config(&args[2..])),
        "drop" => world.drop_table(process, 0),
        "forget" => world.forget(process, count(args[2]) as usize),
        word => world.decide_merge(process, "t0", word == "choose"),
    };
    require(world, process, done, || "nothing was done".to_string())
}

/// Delivers the next frames of a channel, or delays them for a time.
fn on_channel(world: &mut World, channel: Channel, args: &[&str]) {
    if args[0] == "deliver" {
        (0..count(args[4])).for_each(|_| world.deliver(channel, 1));
    } else if let Some(queue) = world.network.queue_mut(channel) {
        queue.blocked_until = world.now + count(args[4]);
    }
}

/// Blocks a link in both directions for `millis`, without closing it.
fn stall(world: &mut World, one: usize, other: usize, millis: u64) {
    for (from, to) in [(one, other), (other, one)] {
        for class in FRAME_CLASSES {
            let queue = world.network.queue_mut(Channel { from, to, class });
            queue.expect("the nodes are linked").blocked_until = world.now + millis;
        }
        world.set_unresponsive(to, from, true);
    }
}

fn count(word: &str) -> u64 {
    word.parse().expect("a number")
}

fn running(world: &World, node_index: usize) -> usize {
    world.current[node_index].expect("the node runs")
}

fn sync_stage(word: &str) -> SyncStage {
    match word {
        "requested" => SyncStage::Requested,
        "begun" => SyncStage::Begun,
        "receiving" => SyncStage::Receiving,
        "ended" => SyncStage::Ended,
        "removing" => SyncStage::Removing,
        "closed" => SyncStage::Closed,
        other => panic!("{other} is no stage of a sync"),
    }
}

fn parse_class(word: &str) -> FrameClass {
    match word {
        "messages" => FrameClass::Messages,
        "ops" => FrameClass::Ops,
        "control" => FrameClass::Control,
        "pieces" => FrameClass::Pieces,
        other => panic!("{other} is no frame class"),
    }
}

fn write(world: &mut World, process: usize, args: &[&str]) -> Checked {
    let now = world.refresh_time(process);
    let span = args.get(4).map(|word| word.parse::<u64>().expect("a number"));
    let wanted = PlannedWrite {
        table: world.table_id(process, 0),
        key: args[2].as_bytes().into(),
        value: (args[0] == "put").then(|| args[3].as_bytes().into()),
        expires: span.map(|span| now.plus(span)),
    };
    let written = world.write(process, &wanted);
    require(world, process, written, || "nothing was written".to_string())
}

/// Runs `set-ttl` or `retract`.
fn change(world: &mut World, process: usize, args: &[&str]) -> Checked {
    let table = TableId::of("t0");
    let key = args[2].as_bytes();
    let done = if args[0] == "set-ttl" {
        let expires = Some(world.refresh_time(process).plus(count(args[3])));
        world.update_ttl(process, table, key, expires)
    } else {
        world.retract(process, table, key)
    };
    require(world, process, done, || "there is no value".to_string())
}

fn wait(world: &mut World, span: usize) -> Checked {
    // A round lasts ten milliseconds.
    for _ in 0..span.div_ceil(10) {
        world.round()?;
    }
    Ok(())
}

/// Lets time pass until a process reports the latest process of a node as down.
fn wait_until_down(world: &mut World, process: usize, node_index: usize) -> Checked {
    let about = world.procs.iter().rev().find(|about| about.node_index == node_index);
    let about = about.expect("the node ran").incarnation;
    let is_down = |world: &World| !world.procs[process].node.liveness().state(about).is_up();
    for _ in 0..20 {
        if is_down(world) {
            break;
        }
        world.round()?;
    }
    require(world, process, is_down(world), || format!("n{node_index} is still up"))
}

/// Parses a config from arguments like `policy=newest`. The rest has its default.
fn parse_config(args: &[&str]) -> TableConfig {
    let mut table_config = TableConfig::last_writer_wins();
    for word in args {
        let (name, value) = word.split_once('=').expect("NAME=VALUE");
        let read = match name {
            "kind" => value.parse().map(|kind| table_config.kind = kind),
            "policy" => value.parse().map(|policy| table_config.policy = policy),
            "owner_down" => value.parse().map(|choice| table_config.owner_down = choice),
            "consistency" => value.parse().map(|choice| table_config.consistency = choice),
            "merge" => value.parse().map(|choice| table_config.merge = choice),
            "evict" => value.parse().map(|policy| table_config.evict = policy),
            other => panic!("{other} is no setting of a table config"),
        };
        read.expect("a setting of a table config");
    }
    table_config
}

fn require(world: &World, process: usize, holds: bool, text: impl FnOnce() -> String) -> Checked {
    if holds {
        return Ok(());
    }
    let involved = vec![world.procs[process].node_index];
    Err(Violation { invariant: SCRIPT, involved, text: text() })
}

/// Plays events until a sync has reached the stage that the command names.
fn sync_until(world: &mut World, args: &[&str]) -> Checked {
    let node = |at: usize| args[at].parse().expect("a node");
    let process = running(world, node(1));
    let peer = running(world, node(2));
    let table = TableId::of(&World::table_name(0));
    let peer = world.procs[peer].incarnation;
    // The limit is far more events than a scripted sync ever needs.
    for _ in 0..10_000 {
        if world.procs[process].with_table(table, |t| t.sync_stage(peer))
            == Some(sync_stage(args[3]))
        {
            return Ok(());
        }
        // Time passes only when nothing else is left to happen, so that no stage is skipped.
        if !world.drain_one() {
            world.round()?;
        }
        world.settle_step()?;
    }
    require(world, process, false, || "it never came so far".to_string())
}

fn reload(world: &mut World, process: usize) {
    world.config.snapshots = true;
    (0..50).for_each(|_| world.random_snapshot_step(process));
    let dropped = world.procs[process].node.dropped();
    world.crash(process);
    let next = world.start(world.procs[process].node_index);
    world.start_from_disk(next, dropped);
    start_up(world, next);
}

/// Lets a new process create the table, and look for its cluster.
fn start_up(world: &mut World, process: usize) {
    world.create(process, 0);
    // The script opens the links itself. Until then, an address where nothing ever responds keeps
    // the node from bootstrapping a cluster.
    world.procs[process].discovered = true;
    let nowhere = vec![format!("n{}:1", world.config.nodes)];
    world.event(process, Event::Discovered { addresses: nowhere, complete: true });
}
