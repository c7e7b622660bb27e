//! The node as its group sees it, and the start of both.

use super::saved::malformed;
use super::state::{Command, Message, Refusal, Strict, encode};
use crate::clock::now;
use crate::engine::Engine;
use crate::mesh::link::Link;
use crate::model::start_error::StartError;
use crate::sequencer::{Job, Sequencer};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tombolo_core::{Done, Dot, Incarnation, MemberState, Reply, RequestId, TableId};
use tombolo_data::Entry;
use tombolo_raft::{Capture, Group, Host, Surroundings};

/// Least number of writes that a recovery leaves out: more than a lost log had beyond this node's.
const LOST: u64 = 1 << 32;

/// The folder of the group in the data directory.
const FOLDER: &str = "strict";

/// Checks that this release may open the group's files in the data directory `dir`.
pub(crate) fn check(dir: &Path) -> Result<(), StartError> {
    let unreadable = |(file, reason)| Err(StartError::Unreadable { file, reason });
    Group::unreadable_file(&dir.join(FOLDER)).map_or(Ok(()), unreadable)
}

/// Starts the strict tables of a node. `dir` is its data directory.
pub(crate) fn start(engine: &Arc<Engine>, dir: Option<PathBuf>) -> Arc<Strict> {
    let strict = Arc::new_cyclic(|strict| Strict {
        engine: Arc::clone(engine),
        group: Arc::new(Group::new(engine.me().name.clone(), Arc::new(Node(Weak::clone(strict))))),
        reign: watch::Sender::default(),
        applied: watch::Sender::default(),
        claimed: watch::Sender::default(),
        sequencer: Sequencer::new(Arc::clone(engine.procedures())),
        requests: 0.into(),
        logged: Default::default(),
        ended: CancellationToken::new(),
    });
    let receiver = Arc::downgrade(&strict);
    let receive = move |link: &Link, message: &[u8]| {
        receiver.upgrade().is_none_or(|strict| strict.receive(link, message))
    };
    engine.links().set_strict(Box::new(receive));
    let running = Arc::clone(&strict);
    engine.runtime().spawn(async move {
        let _ends = running.ended.clone().drop_guard();
        let stop = running.engine.life().ended();
        Arc::clone(&running.group).run(dir.map(|dir| dir.join(FOLDER)), stop).await;
    });
    let group = Arc::clone(&strict.group);
    let had_strict = engine.tables().had_strict();
    engine.spawn(async move {
        had_strict.await;
        group.need();
    });
    engine.spawn_vital(Arc::clone(&strict).reign());
    strict
}

impl Strict {
    /// Takes in a message of a peer. Returns false if it is malformed.
    fn receive(self: &Arc<Self>, link: &Link, message: &[u8]) -> bool {
        let Ok((head, rest)) = postcard::take_from_bytes(message) else {
            return message.is_empty() && self.group.receive(&link.peer.name, link.number, &[]);
        };
        match head {
            Message::Group => return self.group.receive(&link.peer.name, link.number, rest),
            Message::Request { reign, table, number } => {
                let id = RequestId { origin: link.incarnation, number };
                self.take_in(
                    TableId(table),
                    Job { id, term: reign, call: rest.into(), ticket: () },
                );
            }
            Message::Reply { number, index, refusal } => {
                let Some(reply) = Refusal::reply(refusal, rest) else { return false };
                self.answer(number, reply, index);
            }
        }
        true
    }

    fn apply(&self, command: &[u8]) -> io::Result<()> {
        let (command, entry) = postcard::take_from_bytes(command).or(Err(malformed()))?;
        let declaration = match command {
            Command::Begin(reign) => {
                self.begin_reign(reign, &Reply::Again);
                return Ok(());
            }
            Command::Round { reign, .. } if reign != self.reign.borrow().id => return Ok(()),
            Command::Round { declaration, .. } => declaration,
        };
        let Some(table) = self.table_of(declaration)? else { return Ok(()) };
        assert!(table.is_strict(), "the log writes to no table that merges");
        let me = self.me();
        let mut own = Vec::new();
        let answered = |id: RequestId, answer: &[u8], seq| {
            if id.origin == me {
                let dot = Some(Dot { origin: Incarnation::LOG, seq });
                own.push((id.number, Done { dot, told: Some(answer.into()), ..Done::default() }));
            }
        };
        let applied =
            Entry::parse(entry).and_then(|parsed| table.apply(parsed, entry.len(), answered));
        own.into_iter().for_each(|(number, done)| self.answer(number, Reply::Done(done), 0));
        // A table that is dropped meanwhile loses its records.
        applied.or_else(|error| table.is_withdrawn().then_some(()).ok_or(io::Error::other(error)))
    }
}

/// The host of the group. It does nothing once the node is gone.
struct Node(Weak<Strict>);

impl Node {
    fn strict(&self) -> io::Result<Arc<Strict>> {
        self.0.upgrade().ok_or_else(|| io::Error::other("the node has stopped"))
    }
}

impl Host for Node {
    fn surroundings(&self) -> Surroundings {
        let Some(strict) = self.0.upgrade() else { return Surroundings::default() };
        let engine = &strict.engine;
        // The members belong to no table, so a large transaction does not hold them up.
        let node = engine.driver().lock_for(None);
        let members = node.members();
        let (left, staying): (Vec<_>, Vec<_>) =
            members.others().partition(|known| known.state == MemberState::Left);
        Surroundings {
            links: engine
                .mesh()
                .links()
                .iter()
                .map(|it| (it.peer.name.clone(), it.number))
                .collect(),
            expected: engine.membership().expected().least.max(1 + staying.len()),
            left: left.iter().map(|known| known.member.id.name.clone()).collect(),
            forgotten: members.forgotten().map(str::to_owned).collect(),
        }
    }

    fn send(&self, to: &str, urgent: bool, message: &[u8]) {
        let Some(strict) = self.0.upgrade() else { return };
        let Some(link) = strict.engine.mesh().named(to) else { return };
        link.send_strict(urgent, &[&encode(&Message::Group), message]);
        if !urgent {
            strict.engine.mesh().flush_data(&link);
        }
    }

    fn apply(&self, command: &[u8]) -> io::Result<()> {
        self.strict()?.apply(command)
    }

    fn applied(&self, index: u64) {
        self.0.upgrade().inspect(|strict| _ = strict.applied.send_replace(index));
    }

    fn skip_lost(&self) -> io::Result<()> {
        let strict = self.strict()?;
        // The numbers go on from the time in microseconds, which also outruns those of a recovery
        // that this node has not heard of. So no fencing token is given twice.
        let least = now().0 * 1_000;
        for table in strict.engine.tables().all().iter().filter(|table| table.is_strict()) {
            strict.logged.lock().insert(table.id());
            table.peek(|it| it.skip_logged(least.saturating_sub(it.logged()).max(LOST)));
        }
        Ok(())
    }

    fn capture(&self) -> Capture {
        self.strict().map_or_else(
            |error| Box::new(|_: &mut dyn io::Write| Err(error)) as Capture,
            |it| it.capture(),
        )
    }

    fn install(&self, captured: Option<&mut dyn Read>) -> io::Result<()> {
        self.strict()?.install(captured)
    }
}
