//! The memory of data that is overwritten, removed or expired must come back.
//!
//! A leak can hide behind a single command, or a single size of its arguments. For example, `LTRIM`
//! once kept the removed elements in memory, but only if there were more than 1,024 of them. So
//! `memory_workloads.txt` has a workload for every write command, and each workload runs with small
//! arguments, with many elements and with large values, in an ordered and in a strict table.
//!
//! Each test starts a leader and followers. It sends each repetition of a workload, called a
//! *round*, to the next node, and checks the memory of all nodes:
//!
//! 1. A workload repeats its command on a data set of constant size. Then `MEMORY USAGE` of the
//!    keys must be what it was after the first round, and a node may use only that much more than
//!    at its start.
//! 2. The data is deleted. Then a node may use only what it used at its start.
//!
//! Both limits are relative to the start of the node, so the small leaks of several workloads add
//! up. They allow for the buffers of a busy node. After the last workload, the test waits until
//! the nodes are idle and have released those buffers too.
//!
//! The tests know nothing but the Redis protocol. They read `used_memory` from real processes,
//! because only there it counts every allocation, and because some leaks need several threads.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_cli::client::{Batch, Client, Reply};

use crate::common::{Node, WAIT_TIMEOUT, free_ports, wait_until};

const WORKLOADS: &str = include_str!("memory_workloads.txt");

/// The write commands that cannot have a workload. `TOMBOLO UNDO` needs a conflict, which needs a
/// network partition, and the Redis port cannot cause one.
const WITHOUT_WORKLOAD: [&str; 1] = ["tombolo|undo"];

/// Bytes that an idle node may use beyond its usage at the start. Up to 2.5 MiB are allocated once,
/// at their first use: Lua engines, further tables, and caches of a fixed size.
const IDLE_ALLOWANCE: usize = 3 << 20;

/// The same for a node that has just been written to.
const BUSY_ALLOWANCE: usize = 4 << 20;

/// Further bytes for the recent entries of the Raft log, which a busy node keeps in memory.
const LOG_ALLOWANCE: usize = 5 << 20;

/// Time for which an idle node must stay within its allowance. For a moment after large requests
/// `used_memory` is too low, because the node subtracts a generous estimate of their buffers.
const IDLE_CONFIRMATION: Duration = Duration::from_millis(600);

/// Time after which memory that has not come back counts as leaked. It takes a second or two.
const LEAK_TIMEOUT: Duration = Duration::from_secs(20);

/// The size of the arguments with which the workloads run.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Scale {
    elements: usize,
    name_bytes: usize,
    value_bytes: usize,
    rounds: usize,
}

const SMALL: Scale = Scale { elements: 3, name_bytes: 16, value_bytes: 16, rounds: 4 };
const MANY_ELEMENTS: Scale =
    Scale { elements: 1_030, name_bytes: 300, value_bytes: 300, rounds: 2 };
const LARGE_VALUES: Scale =
    Scale { elements: 2, name_bytes: 20_000, value_bytes: 140_000, rounds: 3 };

/// One entry of `memory_workloads.txt`. A step is the text of a command, with placeholders.
struct Workload {
    /// The name of the command as `COMMAND LIST` has it, such as `xgroup|create`.
    command: String,
    setup: Vec<String>,
    round: Vec<String>,
}

impl Workload {
    fn all() -> Vec<Workload> {
        let text = WORKLOADS.replace("\n  ", " ");
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.map(Workload::parse).collect()
    }

    /// Returns every second workload, from the one at index `first` on. Two tests share the runs
    /// that would take too long in one.
    fn half(first: usize) -> Vec<Workload> {
        Workload::all().into_iter().skip(first).step_by(2).collect()
    }

    fn parse(line: &str) -> Workload {
        let (command, steps) = line.split_once(": ").unwrap_or_else(|| panic!("no name: {line}"));
        let (setup, round) = steps.split_once(" => ").unwrap_or(("", steps));
        let split = |steps: &str| steps.split_terminator(" ; ").map(str::to_owned).collect();
        Workload { command: command.to_owned(), setup: split(setup), round: split(round) }
    }

    /// Returns true if the number of elements makes a difference to this workload.
    fn has_elements(&self) -> bool {
        let mut steps = self.setup.iter().chain(&self.round);
        steps.any(|step| step.starts_with("each ") || step.contains(" [ "))
    }

    /// Returns true if `step` is the command that this workload is for.
    fn is_subject(&self, step: &str) -> bool {
        let arguments = self.command.to_uppercase().replace('|', " ");
        format!("{} ", step.trim_start_matches("each ")).starts_with(&format!("{arguments} "))
    }
}

/// The values of the placeholders in the steps of a workload.
struct Placeholders {
    scale: Scale,
    /// 0 during the setup.
    round: usize,
    last_string_reply: Vec<u8>,
}

impl Placeholders {
    /// Sends `step`, and returns its last reply. Panics at an error.
    fn run(&mut self, client: &mut Client, step: &str) -> Reply {
        let mut batch = Batch::default();
        if let Some(repeated) = step.strip_prefix("each ") {
            (1..=self.scale.elements).for_each(|index| batch.push(self.arguments(repeated, index)));
            batch = batch.into_transaction();
        } else {
            batch.push(self.arguments(step, 1));
        }
        let mut replies = client.exchange(&batch).unwrap();
        if let Some(error) = replies.iter().find_map(Reply::error) {
            panic!("{step}: {error:.200}");
        }
        let reply = replies.pop().unwrap();
        if let Some(bytes) = reply.bytes() {
            self.last_string_reply = bytes.to_vec();
        }
        reply
    }

    /// Returns the arguments of a command. Outside of brackets they are for the element `index`.
    fn arguments(&self, text: &str, index: usize) -> Vec<Vec<u8>> {
        let Some((before, rest)) = text.split_once(" [ ") else {
            return text
                .split_whitespace()
                .map(|argument| self.argument(argument, index))
                .collect();
        };
        let (repeated, after) = rest.split_once(" ]").expect("the bracket is closed");
        let mut arguments = self.arguments(before, index);
        arguments
            .extend((1..=self.scale.elements).flat_map(|index| self.arguments(repeated, index)));
        arguments.extend(self.arguments(after, index));
        arguments
    }

    fn argument(&self, argument: &str, index: usize) -> Vec<u8> {
        let Placeholders { scale, round, .. } = self;
        let padded = |start: String, length: usize| {
            let padding = "x".repeat(length - start.len());
            start + &padding
        };
        let text = match argument {
            "$count" => scale.elements.to_string(),
            "$index" => index.to_string(),
            "$key" => padded(format!("{index}:"), scale.name_bytes),
            "$name" => padded(format!("{index}:{round}:"), scale.name_bytes),
            "$id" => format!("{round}-{index}"),
            "$value" => padded(format!("{round}:"), scale.value_bytes),
            "$size" => scale.value_bytes.to_string(),
            "$library" => format!(
                "#!lua name=leak\nredis.register_function('push', function(keys, args) \
                 return redis.call('RPUSH', keys[1], unpack(args)) end) -- {}",
                padded(format!("{round}:"), scale.name_bytes)
            ),
            "$reply" => return self.last_string_reply.clone(),
            _ if argument.starts_with('$') => panic!("{argument} is no placeholder"),
            _ => argument.to_owned(),
        };
        text.into_bytes()
    }
}

/// Returns false for the replies with which commands say that they have found nothing to do.
fn shows_effect(reply: &Reply) -> bool {
    match reply {
        Reply::Integer(0) | Reply::Bulk(None) => false,
        Reply::Array(elements) => !elements.is_empty(),
        _ => true,
    }
}

fn used_memory(client: &mut Client) -> usize {
    memory_figure(client, "used_memory:")
}

fn memory_figure(client: &mut Client, label: &str) -> usize {
    let info = client.call(&["INFO", "memory"]).unwrap();
    let info = std::str::from_utf8(info.bytes().unwrap()).unwrap();
    info.lines().find_map(|line| line.strip_prefix(label)).unwrap().parse().unwrap()
}

/// Returns the sum of `MEMORY USAGE` over all keys.
fn data_bytes(client: &mut Client) -> usize {
    let mut batch = Batch::default();
    for key in client.call(&["KEYS", "*"]).unwrap().elements() {
        batch.push([&b"MEMORY"[..], b"USAGE", key.bytes().unwrap()]);
    }
    // A key that has expired since `KEYS` has no size.
    let bytes = |reply: &Reply| if let Reply::Integer(bytes) = reply { *bytes as usize } else { 0 };
    client.exchange(&batch).unwrap().iter().map(bytes).sum()
}

/// A leader and its followers, with a connection to each.
struct Cluster {
    clients: Vec<Client>,
    /// The `used_memory` of each node before the first workload.
    baselines: Vec<usize>,
    busy_allowance: usize,
    nodes: Vec<Node>,
    _disks: TempDir,
}

impl Cluster {
    fn ordered() -> Cluster {
        Cluster::start("ordered", [0, 2], BUSY_ALLOWANCE)
    }

    /// Starts a cluster with strict tables. It has two voters, and `learners` further nodes that
    /// have no data directory, and so keep their Raft log in memory.
    fn strict(learners: usize) -> Cluster {
        Cluster::start("strict", [2, learners], BUSY_ALLOWANCE + LOG_ALLOWANCE)
    }

    fn start(
        consistency: &str,
        [with_disk, without_disk]: [usize; 2],
        busy_allowance: usize,
    ) -> Cluster {
        let disks = tempfile::tempdir().unwrap();
        let ports: Vec<u16> = (0..with_disk + without_disk).map(|_| free_ports(3)).collect();
        let join = ports.iter().map(|port| format!("127.0.0.1:{}", port + 2));
        let join = join.collect::<Vec<_>>().join(",");
        let start = |at: usize| {
            let disk = disks.path().join(at.to_string());
            let mut flags = vec!["--join", &join, "--consistency", consistency];
            // Each thread has caches of its own, so their number must not depend on the machine.
            flags.extend(["--threads", "1", "--ack-timeout", "30s"]);
            if at < with_disk {
                flags.extend(["--data-dir", disk.to_str().unwrap()]);
            }
            Node::start_on(ports[at], &format!("n{at}"), &flags)
        };
        let nodes: Vec<Node> = (0..ports.len()).map(start).collect();
        let connect = |node: &Node| {
            let mut client = None;
            wait_until("the node takes writes", || {
                client = Client::connect(&node.resp(), WAIT_TIMEOUT).ok();
                let reply = client.as_mut().and_then(|it| it.call(&["SET", "a", "1"]).ok());
                reply.is_some_and(|reply| reply.error().is_none())
            });
            client.unwrap()
        };
        let mut clients: Vec<Client> = nodes.iter().map(connect).collect();
        let baselines = clients.iter_mut().map(used_memory).collect();
        Cluster { clients, baselines, busy_allowance, nodes, _disks: disks }
    }

    fn run_all_workloads(self, scale: Scale) {
        self.run_workloads(Workload::all(), scale);
    }

    fn run_workloads(mut self, workloads: Vec<Workload>, scale: Scale) {
        self.delete_data();
        for workload in workloads {
            if scale != MANY_ELEMENTS || workload.has_elements() {
                self.run(&workload, scale);
            }
        }
        self.expect_baseline();
    }

    fn expect_baseline(&mut self) {
        self.expect_at_most(IDLE_ALLOWANCE, "when it becomes idle");
        thread::sleep(IDLE_CONFIRMATION);
        self.expect_at_most(IDLE_ALLOWANCE, "when it is idle");
    }

    fn run(&mut self, workload: &Workload, scale: Scale) {
        let command = &workload.command;
        let mut placeholders = Placeholders { scale, round: 0, last_string_reply: Vec::new() };
        for step in &workload.setup {
            placeholders.run(&mut self.clients[0], step);
        }
        let mut data = 0;
        for round in 1..=scale.rounds {
            placeholders.round = round;
            let at = round % self.clients.len();
            let client = &mut self.clients[at];
            let mut had_effect = false;
            for step in &workload.round {
                let reply = placeholders.run(client, step);
                had_effect |= workload.is_subject(step) && shows_effect(&reply);
            }
            assert!(had_effect, "{command} has had no effect in round {round} of its workload");
            if round == 1 {
                data = data_bytes(client);
            }
        }
        wait_until(&format!("the keys of {command} are back at {data} bytes"), || {
            data_bytes(&mut self.clients[0]) <= data + data / 4 + 512
        });
        // `MEMORY USAGE` leaves out the index of the keys, and the rounding of the allocator.
        let allowance = self.busy_allowance + data + data / 4;
        self.expect_at_most(allowance, &format!("after repeating {command}"));
        self.delete_data();
        self.expect_at_most(self.busy_allowance, &format!("after deleting the data of {command}"));
    }

    fn delete_data(&mut self) {
        assert_eq!(self.clients[0].call(&["FLUSHDB"]).unwrap(), Reply::Simple("OK".into()));
    }

    /// Waits until each node uses at most `allowance` bytes more than at its start.
    fn expect_at_most(&mut self, allowance: usize, when: &str) {
        let deadline = Instant::now() + LEAK_TIMEOUT;
        for (at, client) in self.clients.iter_mut().enumerate() {
            loop {
                let growth = used_memory(client).saturating_sub(self.baselines[at]);
                if growth <= allowance {
                    // A failed test shows these lines, and so the workload at which a leak began.
                    println!("n{at}: {} KiB more {when}", growth >> 10);
                    break;
                }
                assert!(
                    Instant::now() < deadline,
                    "n{at} uses {} KiB more than at its start {when}, and may use {} KiB more",
                    growth >> 10,
                    allowance >> 10
                );
                thread::sleep(Duration::from_millis(50));
            }
        }
    }
}

/// Adds the names of the commands with the flag `write` or the category `@write` to `names`.
/// `commands` is the reply to `COMMAND`, or the list of subcommands within it.
fn collect_write_commands(commands: &Reply, names: &mut BTreeSet<String>) {
    for command in commands.elements() {
        let [name, _, flags, _, _, _, categories, _, _, subcommands] = command.elements() else {
            panic!("not the description of a command: {command:?}");
        };
        let has = |list: &Reply, argument: &str| {
            list.elements().contains(&Reply::Simple(argument.into()))
        };
        if has(flags, "write") || has(categories, "@write") {
            names.insert(String::from_utf8(name.bytes().unwrap().to_vec()).unwrap());
        }
        collect_write_commands(subcommands, names);
    }
}

#[test]
fn every_write_command_has_a_workload() {
    let node = Node::start("n0", &[]);
    node.wait_until_ready();
    let mut missing = BTreeSet::new();
    collect_write_commands(&node.call(&["COMMAND"]), &mut missing);
    assert!(missing.contains("set") && missing.contains("xgroup|create"), "{missing:?}");
    for workload in Workload::all() {
        missing.remove(&workload.command);
    }
    assert_eq!(Vec::from_iter(missing), WITHOUT_WORKLOAD, "add them to memory_workloads.txt");
}

#[test]
fn the_buffers_of_single_large_requests_go_back_to_the_system() {
    let mut cluster = Cluster::ordered();
    let resident = |client: &mut Client| memory_figure(client, "used_memory_rss:");
    let starting_sizes: Vec<usize> = cluster.clients.iter_mut().map(resident).collect();
    let value = "x".repeat(10_000_000);
    for client in &mut cluster.clients {
        assert_eq!(client.call(&["SET", "a", &value]).unwrap().error(), None);
        assert_eq!(client.call(&["GETDEL", "a"]).unwrap().bytes(), Some(value.as_bytes()));
    }
    let script = "redis.call('SET', 'a', ARGV[1]) return redis.call('DEL', 'a')";
    let reply = cluster.clients[0].call(&["EVAL", script, "0", &value[..3_000_000]]);
    assert_eq!(reply.unwrap(), Reply::Integer(1));
    cluster.expect_baseline();
    for (client, start) in cluster.clients.iter_mut().zip(starting_sizes) {
        wait_until("the process has shrunk", || resident(client) < start + (32 << 20));
    }
}

#[test]
fn a_table_that_had_a_subscriber_frees_its_recent_changes() {
    let mut cluster = Cluster::ordered();
    let mut subscriber = Client::connect(&cluster.nodes[0].resp(), WAIT_TIMEOUT).unwrap();
    let enabled = subscriber.call(&["CONFIG", "SET", "notify-keyspace-events", "KA"]);
    assert_eq!(enabled.unwrap().error(), None);
    assert_eq!(subscriber.call(&["PSUBSCRIBE", "__keyspace*"]).unwrap().error(), None);
    for round in 0..40 {
        let value = format!("{round}{}", "x".repeat(100_000));
        assert_eq!(cluster.clients[0].call(&["SET", "a", &value]).unwrap().error(), None);
    }
    cluster.delete_data();
    cluster.expect_baseline();
}

#[test]
fn dropped_tables_are_freed() {
    let mut cluster = Cluster::ordered();
    let value = "x".repeat(400_000);
    for name in (0..20).map(|number| format!("table{number}")) {
        let commands: [&[&str]; 5] = [
            &["TOMBOLO", "CREATE", &name],
            &["SELECT", &name],
            &["SET", "a", &value],
            &["SELECT", "0"],
            &["TOMBOLO", "DROP", &name],
        ];
        for command in commands {
            assert_eq!(cluster.clients[0].call(command).unwrap().error(), None);
        }
    }
    cluster.expect_baseline();
}

#[test]
fn a_dropped_table_frees_its_recent_changes_although_a_connection_has_selected_it() {
    let mut cluster = Cluster::ordered();
    let connect = || Client::connect(&cluster.nodes[0].resp(), WAIT_TIMEOUT).unwrap();
    let value = "x".repeat(400_000);
    let mut idle = Vec::new();
    for name in ["table1", "table2"] {
        let mut client = connect();
        let mut call = |command: &[&str]| assert_eq!(client.call(command).unwrap().error(), None);
        call(&["TOMBOLO", "CREATE", name]);
        call(&["SELECT", name]);
        let mut watch = TcpStream::connect(cluster.nodes[0].http()).unwrap();
        write!(watch, "GET /api/v1/watch?table={name} HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .unwrap();
        let mut status = [0; 12];
        watch.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        drop(watch);
        (0..12).for_each(|round| call(&["SET", "a", &format!("{round}{value}")]));
        assert_eq!(connect().call(&["TOMBOLO", "DROP", name]).unwrap().error(), None);
        idle.push(client);
    }
    cluster.expect_baseline();
}

#[test]
fn a_full_node_frees_the_deletes_that_it_remembers_for_a_dead_node() {
    let mut cluster = Cluster::ordered();
    cluster.clients.truncate(1);
    cluster.nodes[1].process.signal(Signal::KILL);
    let client = &mut cluster.clients[0];
    let push: Vec<&str> = ["RPUSH", "l"].into_iter().chain(["1"; 8_000]).collect();
    for _ in 0..16 {
        assert_eq!(client.call(&push).unwrap().error(), None);
        assert_eq!(client.call(&["LTRIM", "l", "-1", "-1"]).unwrap().error(), None);
    }
    let limit = (cluster.baselines[0] + (1 << 20)).to_string();
    assert_eq!(client.call(&["CONFIG", "SET", "maxmemory", &limit]).unwrap().error(), None);
    cluster.expect_at_most(1 << 20, "while a node is dead");
}

#[test]
fn the_backlog_of_events_is_freed_while_a_node_is_dead() {
    let mut cluster = Cluster::ordered();
    cluster.clients.truncate(1);
    cluster.nodes[1].process.signal(Signal::KILL);
    let client = &mut cluster.clients[0];
    // The backlog of keyspace events keeps no values, so the keys have to be long.
    let keys: Vec<String> = (0..16_000).map(|key| format!("{key:01000}")).collect();
    let pairs = keys.iter().flat_map(|key| [key.as_str(), "v"]);
    let mset: Vec<&str> = ["MSET"].into_iter().chain(pairs).collect();
    assert_eq!(client.call(&mset).unwrap().error(), None);
    let data = data_bytes(client).max(keys.len() * 1_100);
    let classes = ["CONFIG", "SET", "notify-keyspace-events", "Ex"];
    assert_eq!(client.call(&classes).unwrap().error(), None);
    assert_eq!(client.call(&mset).unwrap().error(), None);
    cluster.expect_at_most(data + BUSY_ALLOWANCE, "after a large transaction with events");
}

#[test]
fn an_ordered_table_frees_small_arguments() {
    Cluster::ordered().run_all_workloads(SMALL);
}

#[test]
fn an_ordered_table_frees_many_elements_first_half() {
    Cluster::ordered().run_workloads(Workload::half(0), MANY_ELEMENTS);
}

#[test]
fn an_ordered_table_frees_many_elements_second_half() {
    Cluster::ordered().run_workloads(Workload::half(1), MANY_ELEMENTS);
}

#[test]
fn an_ordered_table_frees_large_values() {
    Cluster::ordered().run_all_workloads(LARGE_VALUES);
}

#[test]
fn a_strict_table_frees_small_arguments() {
    Cluster::strict(0).run_all_workloads(Scale { rounds: 2, ..SMALL });
}

#[test]
fn a_strict_table_frees_many_elements_first_half() {
    Cluster::strict(0).run_workloads(Workload::half(0), MANY_ELEMENTS);
}

#[test]
fn a_strict_table_frees_many_elements_second_half() {
    Cluster::strict(0).run_workloads(Workload::half(1), MANY_ELEMENTS);
}

#[test]
fn a_strict_table_frees_large_values_first_half() {
    Cluster::strict(1).run_workloads(Workload::half(0), Scale { rounds: 2, ..LARGE_VALUES });
}

#[test]
fn a_strict_table_frees_large_values_second_half() {
    Cluster::strict(1).run_workloads(Workload::half(1), Scale { rounds: 2, ..LARGE_VALUES });
}
