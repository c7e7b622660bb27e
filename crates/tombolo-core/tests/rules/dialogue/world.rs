//! The nodes of a dialogue, the messages in flight between them, and the commands of a script.

use super::connection::{Direction, Packet, is_bounded, number, parse_config, parse_direction};
use super::process::{Memory, Op, Process};
use super::render::{Names, label};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tombolo_core::{
    DialResult, Effect, Event, ExclusiveWrite, Incarnation, Message, Millis, Node, NodeId,
    OpArrival, Policy, ResponseProgress, TableConfig, TableId,
};

/// All nodes of a dialogue. Nothing happens except by a command.
pub struct World {
    now: Millis,
    nodes: BTreeMap<String, Process>,
    /// Number of processes of each name that were started.
    started: BTreeMap<String, u64>,
    queues: BTreeMap<Direction, VecDeque<Packet>>,
    /// The connections whose full queue was dropped. They carry no ops until the command `resume`.
    full: BTreeSet<Direction>,
    names: Names,
    transcript: Vec<String>,
}

impl Default for World {
    fn default() -> World {
        World {
            now: Millis(1_000),
            nodes: BTreeMap::new(),
            started: BTreeMap::new(),
            queues: BTreeMap::new(),
            full: BTreeSet::new(),
            names: Names::default(),
            transcript: Vec::new(),
        }
    }
}

impl World {
    /// Carries out a command, and returns its lines of the transcript.
    pub fn play(&mut self, command: &str) -> Vec<String> {
        let mut words: Vec<&str> = command.split_whitespace().collect();
        let quietly = words.first() == Some(&"quietly");
        if quietly {
            words.remove(0);
        }
        match words[..] {
            ["start", name] => self.start(name, &[]),
            ["start", name, "knows", ref peers @ ..] => self.start(name, peers),
            ["stepwise", name] => self.node(name).make_stepwise(),
            ["small-chunks", name] => self.node(name).make_chunks_small(),
            ["declare", name, table, ref how @ ..] => self.declare(name, table, parse_config(how)),
            ["alter", name, table, ref how @ ..] => self.alter(name, table, parse_config(how)),
            ["approve", name, table] => self.decide(name, |now, node| node.approve(now, table)),
            ["choose", name, table] => self.decide(name, |now, node| node.choose(now, table)),
            ["clock", name, ahead] => self.node(name).ahead = number(ahead),
            ["link", a, b] => self.link(a, b),
            ["unlink", a, b] => self.unlink(a, b),
            ["crash", name] => self.crash(name),
            ["write", name, key, value] => self.write(name, key, Some((value, None))),
            ["write", name, key, value, "for", span] => {
                self.write(name, key, Some((value, Some(number(span)))));
            }
            ["delete", name, key] => self.write(name, key, None),
            ["deliver", direction] => self.deliver(&parse_direction(direction), usize::MAX),
            ["deliver", direction, limit] => {
                self.deliver(&parse_direction(direction), number(limit) as usize)
            }
            ["respond", direction] => drop(self.respond(&parse_direction(direction), usize::MAX)),
            ["respond", direction, limit] => {
                self.respond(&parse_direction(direction), number(limit) as usize);
            }
            ["finish", name] => drop(self.finish(name)),
            ["arriving", name, peer] => {
                let from = self.incarnation(peer);
                self.event(name, Event::Arriving { from });
            }
            ["settle"] => self.settle(),
            ["dial-fails", name, address] => self.dial_fails(name, address),
            ["tick", ref names @ .., span] => self.tick(names, number(span)),
            ["drop-queue", direction] => self.drop_queue(parse_direction(direction)),
            ["resume", direction] => self.resume(&parse_direction(direction)),
            ["show", name] => self.transcript.extend(self.names.show(&self.nodes[name], self.now)),
            _ => panic!("there is no command `{command}`"),
        }
        self.add_state_changes();
        let transcript = std::mem::take(&mut self.transcript);
        if quietly { Vec::new() } else { transcript }
    }

    fn add_line(&mut self, text: String) {
        self.transcript.push(text);
    }

    /// Adds a line about a node to the transcript.
    fn add_line_about(&mut self, name: &str, text: &str) {
        let label = self.label(name);
        self.add_line(format!("{label} {text}"));
    }

    /// The label of the process that runs under a name.
    fn label(&self, name: &str) -> String {
        self.nodes.get(name).map_or_else(|| name.to_string(), |process| label(&process.id))
    }

    fn node(&mut self, name: &str) -> &mut Process {
        self.nodes.get_mut(name).unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// Returns the name of the running node with this incarnation.
    fn name_of(&self, incarnation: Incarnation) -> String {
        let mut nodes = self.nodes.iter();
        let found = nodes.find(|(_, process)| process.id.incarnation() == incarnation);
        found.expect("links end with the process").0.clone()
    }

    fn incarnation(&self, name: &str) -> Incarnation {
        self.nodes[name].id.incarnation()
    }

    fn start(&mut self, name: &str, knows: &[&str]) {
        let started = self.started.entry(name.to_string()).or_default();
        *started += 1;
        let id = NodeId { name: name.to_string(), started: *started };
        self.names.add_node(&id);
        self.nodes.insert(name.to_string(), Process::new(id, self.now));
        let addresses = knows.iter().map(ToString::to_string).collect();
        self.event(name, Event::Discovered { addresses, complete: true });
    }

    fn declare(&mut self, name: &str, table: &str, config: TableConfig) {
        self.names.add_table(table);
        let now = self.now;
        match self.node(name).node.create(now, table, config) {
            Ok((_, effects)) => self.carry_out(name, effects),
            Err(mismatch) => self.add_line_about(name, &format!("refuses: {mismatch}")),
        }
    }

    fn alter(&mut self, name: &str, table: &str, config: TableConfig) {
        let now = self.now;
        match self.node(name).node.alter(now, table, config) {
            Ok(effects) => self.carry_out(name, effects),
            Err(error) => self.add_line_about(name, &format!("refuses: {error}")),
        }
    }

    /// Applies an operator's decision about a blocked merge.
    fn decide<E: std::fmt::Display>(
        &mut self,
        name: &str,
        how: impl FnOnce(Millis, &mut Node<Memory>) -> Result<Vec<Effect>, E>,
    ) {
        let now = self.now;
        match how(now, &mut self.node(name).node) {
            Ok(effects) => self.carry_out(name, effects),
            Err(error) => self.add_line_about(name, &format!("refuses: {error}")),
        }
    }

    /// Brings up the link at both ends. As in a handshake, each node gets the membership list that
    /// the other had before the link.
    fn link(&mut self, a: &str, b: &str) {
        let ends = [(a, b), (b, a)];
        let handshakes = ends.map(|(_, peer)| {
            let peer = self.node(peer);
            (peer.id.clone(), peer.node.nodes().to_gossip())
        });
        for ((name, peer), (id, nodes)) in ends.into_iter().zip(handshakes) {
            self.queues.insert((name.to_string(), peer.to_string()), VecDeque::new());
            self.event(name, Event::Linked { peer: id.clone(), site: String::new(), nodes });
            if self.node(name).dialling.remove(peer) {
                let dialled =
                    Event::Dialled { address: peer.to_string(), met: DialResult::Node(id) };
                self.event(name, dialled);
            }
        }
    }

    fn dial_fails(&mut self, name: &str, address: &str) {
        assert!(self.node(name).dialling.remove(address), "{name} does not dial {address}");
        self.event(name, Event::Dialled { address: address.to_string(), met: DialResult::Closed });
    }

    fn unlink(&mut self, a: &str, b: &str) {
        for (name, peer) in [(a, b), (b, a)] {
            let direction = (name.to_string(), peer.to_string());
            let lost = self.queues.remove(&direction).expect("there is a link").len();
            self.full.remove(&direction);
            if lost > 0 {
                let from = self.label(name);
                let to = self.label(peer);
                self.add_line(format!("{lost} on the way from {from} to {to} are lost"));
            }
        }
        for (name, peer) in [(a, b), (b, a)] {
            if let Some(id) = self.nodes.get(peer).map(|process| process.id.clone()) {
                self.node(name).fan_out.retain(|(_, to)| *to != id.incarnation());
                self.event(name, Event::Unlinked { peer: id, closed: false });
            }
        }
    }

    fn crash(&mut self, name: &str) {
        let peers: Vec<String> = self
            .queues
            .keys()
            .filter(|direction| direction.0 == name)
            .map(|direction| direction.1.clone())
            .collect();
        for peer in peers {
            self.unlink(&peer, name);
        }
        // Drop the last lines of the node itself: nobody would see them.
        let gone = format!("{} ", self.label(name));
        self.transcript.retain(|line| !line.starts_with(&gone));
        self.nodes.remove(name);
    }

    fn write(&mut self, name: &str, key: &str, value: Option<(&str, Option<u64>)>) {
        let process = &self.nodes[name];
        let table = process.table();
        if !process.writable.contains(&table) {
            let table = self.names.table(table).to_string();
            return self.add_line_about(name, &format!("may not write {table} yet"));
        }
        let Some(op) = process.write(self.now, key, value) else {
            return self.add_line_about(name, &format!("has no {key}: nothing happens"));
        };
        self.spread(name, table, &op);
    }

    /// Sends an op to the table's attached peers.
    fn spread(&mut self, name: &str, table: TableId, op: &Op) {
        let process = &self.nodes[name];
        let links = process.fan_out.iter().filter(|(of, _)| *of == table);
        let links: Vec<Incarnation> = links.map(|(_, to)| *to).collect();
        if links.is_empty() {
            let dot = self.names.dot(op.entry.dot);
            self.add_line_about(name, &format!("has written {dot}, which goes to nobody"));
        }
        for to in links {
            self.send(name, to, Packet::Op(table, op.clone()));
        }
    }

    fn event(&mut self, name: &str, event: Event) {
        let now = self.now;
        self.node(name).set_wall(now);
        let effects = self.node(name).node.handle(now, event);
        self.carry_out(name, effects);
    }

    fn carry_out(&mut self, name: &str, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, message } => self.send(name, to, Packet::Message(message)),
                Effect::Attach { table, to } => {
                    let process = self.node(name);
                    let seq = process.with(table, |table| table.attach(to));
                    process.fan_out.insert((table, to));
                    self.send(name, to, Packet::Message(Message::Attach { table, seq }));
                }
                Effect::CloseLink { .. } => unreachable!("no dialogue samples a link"),
                Effect::PathsChanged => {}
                Effect::Dial { address } => {
                    self.add_line_about(name, &format!("dials {address}"));
                    self.node(name).dialling.insert(address);
                }
                Effect::Writable { table } => {
                    let table_name = self.names.table(table).to_string();
                    self.add_line_about(name, &format!("may write {table_name} from now on"));
                    self.node(name).writable.insert(table);
                }
                Effect::Adopt { table, config, history } => {
                    let config_version = history.current();
                    let known = self.names.table(table).to_string();
                    self.node(name).with(table, |table| table.adopt(&config, history));
                    self.add_line_about(
                        name,
                        &format!("writes {known} in config version {config_version} from now on"),
                    );
                }
                Effect::ResolveConflicts { table, rank } => {
                    self.resolve_conflicts(name, table, rank == Some(0))
                }
                Effect::Override { table, exclusive } => {
                    self.override_writes(name, table, &exclusive)
                }
                Effect::Evict { .. } => panic!("no script limits the memory"),
                Effect::Serve { .. } | Effect::Replied { .. } => {
                    panic!("no script asks for atomic operations")
                }
                Effect::Notice(notice) => {
                    if let Some(text) = self.names.notice(&notice) {
                        self.add_line_about(name, &text);
                    }
                }
            }
        }
    }

    /// Replaces siblings by the newest value if this node `leads`. With the policy `merge_only`,
    /// raises an alarm instead if the values differ.
    fn resolve_conflicts(&mut self, name: &str, id: TableId, leads: bool) {
        let now = self.now;
        let views = self.nodes[name].node.table_views();
        let view = views.iter().find(|view| view.id == id).expect("it has the table");
        let decides = view.config.policy != Policy::MergeOnly;
        for resolvable in self.node(name).with(id, |table| table.resolvable(now, 100)) {
            if !decides && !resolvable.agree() {
                let cause = "the values differ";
                self.node(name).with(id, |table| table.alarm(&resolvable, now, cause));
                let key = String::from_utf8_lossy(&resolvable.key).into_owned();
                self.add_line_about(name, &format!("raises the alarm: {cause} of {key}"));
            } else if leads && let Some(op) = self.nodes[name].resolve(now, id, &resolvable) {
                self.spread(name, id, &op);
            }
        }
    }

    fn override_writes(&mut self, name: &str, id: TableId, exclusive: &[ExclusiveWrite]) {
        for exclusive in exclusive {
            if let Some(op) = self.nodes[name].override_writes(self.now, id, exclusive) {
                self.spread(name, id, &op);
            }
        }
    }

    fn render(&mut self, from: Incarnation, to: Incarnation, packet: &Packet) -> String {
        for process in self.nodes.values() {
            self.names.add_checksums(process);
        }
        match packet {
            Packet::Op(table, op) => self.names.op(*table, op),
            Packet::Message(message) => self.names.message(from, to, message),
        }
    }

    fn send(&mut self, name: &str, to: Incarnation, packet: Packet) {
        if let Packet::Message(
            message @ (Message::ClockRequest { .. } | Message::ClockReply { .. }),
        ) = packet
        {
            // Clocks are measured all the time. Those messages would drown the subject of the
            // dialogue.
            let from = self.incarnation(name);
            let to = self.name_of(to);
            return self.event(&to, Event::Received { from, message });
        }
        let direction = (name.to_string(), self.name_of(to));
        let text = self.render(self.incarnation(name), to, &packet);
        let peer = self.label(&direction.1);
        if self.full.contains(&direction) && is_bounded(&packet) {
            return self.add_line_about(name, &format!("-> {peer}, dropped: {text}"));
        }
        self.add_line_about(name, &format!("-> {peer}: {text}"));
        self.queues
            .get_mut(&direction)
            .expect("only those that are linked are sent to")
            .push_back(packet);
    }

    /// Lets packets arrive. A run of ops is acknowledged once, at its end.
    fn deliver(&mut self, direction: &Direction, limit: usize) {
        let from = self.incarnation(&direction.0);
        let to = self.incarnation(&direction.1);
        let mut unacknowledged = BTreeSet::new();
        for _ in 0..limit.min(self.queues[direction].len()) {
            let queue = self.queues.get_mut(direction).expect("it was there above");
            let packet = queue.pop_front().expect("that many are on the way");
            if matches!(packet, Packet::Message(_)) {
                self.acknowledge(&direction.1, from, &mut unacknowledged);
            }
            let text = self.render(from, to, &packet);
            let text = format!("gets from {}: {text}", self.label(&direction.0));
            self.add_line_about(&direction.1, &text);
            match packet {
                Packet::Op(table, op) => {
                    self.apply_op(&direction.1, from, table, &op);
                    unacknowledged.insert(table);
                }
                Packet::Message(message) => {
                    self.event(&direction.1, Event::Received { from, message })
                }
            }
        }
        self.acknowledge(&direction.1, from, &mut unacknowledged);
    }

    fn apply_op(&mut self, name: &str, from: Incarnation, table: TableId, op: &Op) {
        let now = self.now;
        self.node(name).set_wall(now);
        let arrival = self.node(name).with(table, |table| table.apply_op(from, &op.as_ref()));
        if arrival == OpArrival::Gap {
            let dot = self.names.dot(op.entry.dot);
            self.add_line_about(name, &format!("lacks ops before {dot}"));
            self.event(name, Event::Gap { from, table });
        }
    }

    fn acknowledge(&mut self, name: &str, to: Incarnation, tables: &mut BTreeSet<TableId>) {
        for table in std::mem::take(tables) {
            if let Some(seq) = self.node(name).with(table, |table| table.ack_for(to)) {
                self.send(name, to, Packet::Message(Message::Ack { table, seq }));
            }
        }
    }

    /// Runs the sync responses of one node to another, up to the given number of messages. Returns
    /// false if there was nothing to do.
    fn respond(&mut self, direction: &Direction, limit: usize) -> bool {
        let to = self.incarnation(&direction.1);
        let mut sent = 0;
        while sent < limit {
            match self.node(&direction.0).node.respond_step(to) {
                ResponseProgress::Idle => break,
                ResponseProgress::Walked => {}
                ResponseProgress::Send(message) => {
                    self.send(&direction.0, to, Packet::Message(message));
                    sent += 1;
                }
            }
        }
        sent > 0
    }

    /// Runs the final phase of the syncs whose responses are complete. Returns false if there were
    /// none.
    fn finish(&mut self, name: &str) -> bool {
        let now = self.now;
        let mut worked = false;
        while let Some(effects) = self.node(name).node.finish_sync_step(now) {
            self.carry_out(name, effects);
            worked = true;
        }
        worked
    }

    fn settle(&mut self) {
        let names: Vec<String> = self.nodes.keys().cloned().collect();
        let directions: Vec<Direction> = self.queues.keys().cloned().collect();
        let mut worked = true;
        while worked {
            worked = false;
            for direction in &directions {
                worked |= !self.queues[direction].is_empty();
                self.deliver(direction, usize::MAX);
            }
            for direction in &directions {
                worked |= self.respond(direction, usize::MAX);
            }
            for name in &names {
                worked |= self.finish(name);
            }
        }
    }

    fn tick(&mut self, names: &[&str], span: u64) {
        self.now = self.now.plus(span);
        for name in names {
            let wall = self.now.plus(self.nodes[*name].ahead);
            self.event(name, Event::Tick { wall });
            let node = &self.nodes[*name];
            let now = self.now;
            let time = node.node.clock().time(now);
            let may_sweep = node.node.may_sweep(now);
            for id in node.tables() {
                while node.with(id, |table| table.gc(now, time, may_sweep)) {}
            }
        }
    }

    fn drop_queue(&mut self, direction: Direction) {
        let from = self.incarnation(&direction.0);
        let to = self.incarnation(&direction.1);
        let queue = self.queues.get_mut(&direction).expect("there is a link");
        let (dropped, kept) = std::mem::take(queue).into_iter().partition(is_bounded);
        *queue = kept;
        let dropped: VecDeque<Packet> = dropped;
        for packet in &dropped {
            let text = self.render(from, to, packet);
            self.add_line(format!("dropped: {text}"));
        }
        self.full.insert(direction);
    }

    fn resume(&mut self, direction: &Direction) {
        assert!(self.queues[direction].is_empty(), "ops flow again when the rest has gone out");
        assert!(self.full.remove(direction), "nothing was dropped");
        let to = self.incarnation(&direction.1);
        for (table, _) in
            self.nodes[&direction.0].fan_out.clone().iter().filter(|(_, at)| *at == to)
        {
            let seq = self.node(&direction.0).with(*table, |table| table.last_written());
            self.send(&direction.0, to, Packet::Message(Message::Attach { table: *table, seq }));
            self.acknowledge(&direction.0, to, &mut BTreeSet::from([*table]));
        }
    }

    /// Adds to the transcript what no message shows: which writes are acknowledged by all peers,
    /// and how many tombstones are kept.
    fn add_state_changes(&mut self) {
        for process in self.nodes.values_mut() {
            for (id, was, is) in process.changes() {
                let name = label(&process.id);
                let table = self.names.table(id);
                if was.acked != is.acked {
                    let acked = format!("{name}.{}", is.acked);
                    self.transcript
                        .push(format!("{name} has all acknowledgements up to {acked} of {table}"));
                }
                if was.tombstones != is.tombstones {
                    let was = was.tombstones;
                    let is = is.tombstones;
                    self.transcript
                        .push(format!("{name} remembers {is} deletes of {table}, not {was}"));
                }
            }
        }
    }
}
