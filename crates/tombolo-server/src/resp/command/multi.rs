//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! The leader executes all commands on records together. The client's node executes the other
//! commands once the leader has answered.

use std::{collections::HashSet, mem::take};

use tombolo::raw::RawTable;

use super::{
    super::{
        failure::Failure,
        parser::{Args, Command},
        reply::{Protocol, Reply},
        session::{Selected, Session},
    },
    CommandResult, Flow, Slow,
    call::{Call, Commands, Header, Replies, Watched},
    execute, finish, greeting, pause, refuse, scripts,
    spec::{self, Spec},
};

/// Maximum number of keys that a connection can watch.
const WATCHED: usize = 64 * 1024;
/// Maximum total size of a connection's watched keys, in bytes.
const WATCHED_BYTES: usize = 4 << 20;

/// The commands that were queued since MULTI.
pub(crate) struct Queue {
    /// The table that was selected before MULTI. A SELECT counts only if EXEC succeeds.
    home: Selected,
    /// The table that the queued commands on records work in.
    place: Option<Selected>,
    /// Queued commands on records, for the leader.
    for_leader: Commands,
    /// Queued commands that touch no records, for this node.
    for_this_node: Commands,
    /// For each queued command in order: its number, and true if the leader executes it.
    order: Vec<(u16, bool)>,
    writes: bool,
    /// First key of the queued commands. In a table with several fragments, this key selects the
    /// fragment.
    key: Option<Vec<u8>>,
    /// True if a command was refused, so that EXEC has to fail.
    is_broken: bool,
}

/// A key that a connection watches, and its table.
pub(crate) struct Watch {
    table: RawTable,
    key: Watched,
}

impl Watch {
    fn has_changed(&self) -> bool {
        Watched::new(&self.table, &self.key.key) != self.key
    }
}

/// A transaction that EXEC has begun.
pub(crate) struct Exec {
    queue: Queue,
    watched: Vec<Watched>,
}

pub(crate) fn multi(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    if session.queue.is_some() {
        return Err(Failure::other("ERR MULTI calls can not be nested"));
    }
    session.queue = Some(Box::new(Queue::new(session.selected())));
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn discard(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let queue = session.queue.take();
    let queue = queue.ok_or_else(|| Failure::other("ERR DISCARD without MULTI"))?;
    session.select(queue.home);
    session.watch = Vec::new();
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn watch(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if session.queue.is_some() {
        return Err(Failure::other("ERR WATCH inside MULTI is not allowed"));
    }
    let Session { table, watch, .. } = session;
    let keys = watch.iter().map(|known| &known.key.key[..]).chain(args.from(1));
    if watch.len() + args.len() > WATCHED || keys.map(<[u8]>::len).sum::<usize>() > WATCHED_BYTES {
        return Err(Failure::Other(format!(
            "ERR a connection can watch {WATCHED} keys, of {WATCHED_BYTES} bytes together"
        )));
    }
    let here = watch.iter().filter(|known| known.table.name() == table.name());
    let mut known: HashSet<&[u8]> = here.map(|known| &known.key.key[..]).collect();
    // A key that is watched twice keeps its first version.
    let new = args.from(1).filter(|key| known.insert(key));
    let new = new.map(|key| Watch { table: table.clone(), key: Watched::new(table, key) });
    let new: Vec<Watch> = new.collect();
    watch.extend(new);
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn unwatch(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    session.watch = Vec::new();
    reply.ok();
    Ok(Flow::Next)
}

/// Queues a command that came after MULTI.
pub(super) fn queue(
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let is_on_records = spec.has(spec::READ | spec::WRITE);
    if is_on_records && !spec.is_for_transactions() {
        return Err(Failure::NotInside(spec.name));
    }
    let complete = scripts::with_source(session, spec, args)?;
    let writes = spec.has(spec::WRITE) && !scripts::only_reads(session, spec, args);
    let selected = session.selected();
    let Some(queue) = &mut session.queue else { return Ok(Flow::Next) };
    if is_on_records {
        let place = queue.place.get_or_insert_with(|| selected.clone());
        if place.table.name() != selected.table.name() {
            return Err(Failure::OneDatabase);
        }
        queue.for_leader.push(complete.as_ref().map_or(args, Command::args).from(0))?;
        queue.writes |= writes;
        if queue.key.is_none() {
            queue.key = spec.first_key(args).map(<[u8]>::to_vec);
        }
    } else {
        queue.for_this_node.push(args.from(0))?;
    }
    queue.order.push((session.command, is_on_records));
    if spec.name == "select" {
        // Selected at once, so that the next commands are checked in their own table.
        return greeting::select(session, args, reply);
    }
    if let Some(source) = scripts::source_in(spec, args) {
        // Store the script now: clients may send EVALSHA next, even within this transaction.
        return Ok(Flow::Slow(Slow::QueueScript(source.to_vec())));
    }
    reply.simple("QUEUED");
    Ok(Flow::Next)
}

impl Queue {
    fn new(home: Selected) -> Queue {
        Queue {
            home,
            place: None,
            for_leader: Commands::default(),
            for_this_node: Commands::default(),
            order: Vec::new(),
            writes: false,
            key: None,
            is_broken: false,
        }
    }

    pub(super) fn writes(&self) -> bool {
        self.writes
    }

    /// Makes EXEC fail, because a command was refused.
    pub(super) fn spoil(&mut self) {
        self.is_broken = true;
    }
}

pub(crate) fn exec(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let queue = session.queue.take().ok_or_else(|| Failure::other("ERR EXEC without MULTI"))?;
    // EXEC ends all watches, whether it succeeds or not.
    let watch = take(&mut session.watch);
    session.select(queue.home.clone());
    if queue.is_broken {
        return Err(Failure::other("EXECABORT Transaction discarded because of previous errors."));
    }
    // The leader checks the watched keys of the transaction's table when it executes the
    // transaction. Watched keys of other tables can only be checked against this node's copy.
    let place = queue.place.as_ref().unwrap_or(&queue.home).table.name();
    let is_here = |watch: &Watch| watch.table.name() == place;
    let (here, elsewhere): (Vec<Watch>, Vec<Watch>) = watch.into_iter().partition(is_here);
    if elsewhere.iter().any(Watch::has_changed) {
        reply.null_array();
        return Ok(Flow::Next);
    }
    let watched = here.into_iter().map(|watch| watch.key).collect();
    Ok(Flow::Slow(Slow::Exec(Box::new(Exec { queue: *queue, watched }))))
}

/// Lets the leader execute commands in the selected table, or this node if they only read.
async fn ask(
    session: &mut Session,
    protocol: Protocol,
    watched: &[Watched],
    commands: &Commands,
    key: &[u8],
    writes: bool,
) -> Result<Replies, Failure> {
    // The table may have been dropped since the commands were queued.
    session.open_again()?;
    if writes {
        pause::wait_for_end(session).await?;
        // The client may have lost its rights while it waited.
        if !session.follows_user() {
            return Err(Failure::NotAuthenticated);
        }
    }
    let rights = session.rights();
    let header = Header { rights: &rights, watched, ..Header::of(session, protocol) };
    let call = Call::new(session, header, commands, key)?;
    // Only a transaction that writes needs the leader. A read-only one uses this node's copy.
    if writes { call.ask_leader(session).await } else { call.look(session).await }
}

/// Executes a command of a transaction whose reply begins at `start`.
async fn execute_here(session: &mut Session, command: &Command, start: usize, reply: &mut Reply) {
    let limit = session.shared.settings.max_reply;
    // The reply limit applies to each command separately, so also limit the transaction's total.
    if reply.len() - start > limit {
        refuse(session, &Failure::ReplyTooLarge(limit), reply.len(), reply);
        return;
    }
    // `in_turn` keeps the command from MONITOR, which already showed it when it was queued.
    session.in_turn = true;
    let mut flow = execute(session, command.args(), reply);
    session.in_turn = false;
    while let Flow::Slow(slow) = flow {
        // `finish` can call this function again, and a recursive future must be boxed.
        flow = Box::pin(finish(slow, session, reply)).await;
    }
}

pub(super) async fn exec_now(
    session: &mut Session,
    exec: Exec,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let Exec { queue, watched } = exec;
    let Queue { home, place, for_leader, for_this_node, order, writes, key, .. } = queue;
    let mut replies = Vec::new();
    // Watched keys are compared on the leader too, even if no command needs it.
    if !for_leader.is_empty() || !watched.is_empty() {
        session.select(place.unwrap_or_else(|| home.clone()));
        if let Some(tracking) = &session.tracking {
            tracking.transaction_reads(&for_leader);
        }
        // If no command names a key, the first watched key selects the fragment.
        let key = key.or_else(|| Some(watched.first()?.key.clone())).unwrap_or_default();
        let answer = ask(session, reply.protocol, &watched, &for_leader, &key, writes).await;
        session.select(home);
        // A watched key has changed.
        let Some(answer) = answer? else {
            reply.null_array();
            return Ok(());
        };
        replies = answer;
    }
    let mut replies = replies.into_iter();
    // Copy the commands first: a command that waits must not keep borrowing from the queue.
    let mut others = Vec::new();
    let Ok(()) = for_this_node.for_each::<std::convert::Infallible>(|args| {
        others.push(args.from(0).collect::<Command>());
        Ok(())
    });
    let mut others = others.into_iter();
    let own_number = session.command;
    let start = reply.len();
    reply.array(order.len());
    for (number, is_from_leader) in order {
        if is_from_leader {
            let answer = replies.next().unwrap_or_default();
            session.ended_on_leader(number, &answer);
            reply.raw(&answer);
        } else if let Some(command) = others.next() {
            session.received(number);
            execute_here(session, &command, start, reply).await;
            session.ended_inside();
        }
    }
    // The queued commands replaced the current command. Restore EXEC for the statistics.
    session.received(own_number);
    Ok(())
}
