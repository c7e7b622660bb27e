//! Execution of commands inside a transaction or a script.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use tombolo::raw::{RESERVED, Transaction};

use crate::resp::acl::{Denied, Request, User};

use super::{
    super::{
        databases::DATABASES, failure::Failure, number::parse_i64, parser::Args, reply::Reply,
        statistics::Words,
    },
    CommandResult, Flow,
    client_pause::counts_as_write,
    lookup,
    records::Records,
    spec::{self, Spec},
    types,
};

/// Limit of the reply to one command, which a message to the asking node must hold.
const REPLY_LIMIT: usize = 32 << 20;

/// Limit of the refusals that one call reports.
const REFUSALS: usize = 16;

/// The client that a transaction or script comes from. The node that executes it may be another one
/// than the client is connected to.
pub(crate) struct Caller {
    /// The user, unless it may do everything.
    user: Option<User>,
    /// Messages for the node of the client: `refused` with the reason and the object for ACL LOG,
    /// and `called` with the database and the words of a command for MONITOR.
    notes: RefCell<Vec<Note>>,
    /// Calls that scripts have made of each command. Each becomes a note `ran`.
    ran: RefCell<BTreeMap<&'static str, u64>>,
    /// Number of refusals that are still to be noted.
    refusals: Cell<usize>,
    /// Number of commands that are still to be noted for MONITOR.
    shown: Cell<usize>,
    /// Number of the table that the transaction works in. `None` if it was selected by its name.
    here: Option<u8>,
    /// Number of the database that the client has selected.
    home: Option<u8>,
    /// Number of the database that the running script has selected.
    selected: Cell<Option<u8>>,
    /// True once a command on records was executed.
    has_begun: Cell<bool>,
}

/// Words of a message.
type Note = Vec<Vec<u8>>;

impl Caller {
    /// `rights` are what [`User::rights_in`] writes, and `numbers` those of the transaction's table
    /// and of the client's database. `shown` is the number of commands that MONITOR shows.
    pub(crate) fn new(rights: &[u8], [here, home]: [Option<u8>; 2], shown: usize) -> Caller {
        Caller {
            user: (!rights.is_empty()).then(|| User::parse(rights)),
            notes: RefCell::default(),
            ran: RefCell::default(),
            refusals: Cell::new(REFUSALS),
            shown: Cell::new(shown),
            here,
            home,
            selected: Cell::new(home),
            has_begun: Cell::default(),
        }
    }

    /// Notes that a script begins. A SELECT in an earlier one does not count for it.
    pub(super) fn begins_script(&self) {
        self.selected.set(self.home);
    }

    /// Checks that a command on records belongs to the table of the transaction.
    fn check_database(&self) -> Result<(), Failure> {
        let selected = self.selected.get();
        if selected == self.here {
            self.has_begun.set(true);
            return Ok(());
        }
        let elsewhere = selected.filter(|_| !self.has_begun.get());
        Err(elsewhere.map_or(Failure::OneDatabase, Failure::Elsewhere))
    }

    fn check(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), Denied> {
        let Some(user) = &self.user else { return Ok(()) };
        // The rights are those in the table of the transaction.
        user.check(&Request { spec, args, table: "", database: &|_| String::new() })
    }

    /// Answers `redis.acl_check_cmd`.
    pub(super) fn tell_permission(&self, args: Args<'_>, reply: &mut Reply) {
        match lookup::resolve(args) {
            Ok(Some((_, spec))) if spec.takes(args.len()) => {
                reply.integer(self.check(spec, args).is_ok().into());
            }
            Ok(Some(_)) => reply.error("ERR Wrong number of args for redis.acl_check_cmd()"),
            _ => reply.error("ERR Invalid command passed to redis.acl_check_cmd()"),
        }
    }

    /// Checks a command of a script. Returns the error in the words of Redis.
    fn check_for_script(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), &'static str> {
        self.check(spec, args).map_err(|denied| {
            self.note(&self.refusals, || {
                let object = denied.object(spec, args).to_vec();
                vec![b"refused".to_vec(), denied.reason().into(), object]
            });
            denied.text_in_script()
        })
    }

    /// Notes a command of a script, for the statistics and for MONITOR.
    fn calls(&self, spec: &Spec, args: Args<'_>) {
        *self.ran.borrow_mut().entry(spec.name).or_default() += 1;
        self.note(&self.shown, || {
            let database = self.selected.get().map_or_else(String::new, |it| it.to_string());
            let Words(words) = Words::of(args);
            [b"called".to_vec(), database.into()].into_iter().chain(words).collect()
        });
    }

    /// Adds a note, unless there are enough of its kind.
    fn note(&self, left: &Cell<usize>, note: impl FnOnce() -> Note) {
        if let Some(fewer) = left.get().checked_sub(1) {
            left.set(fewer);
            self.notes.borrow_mut().push(note());
        }
    }

    pub(crate) fn into_notes(self) -> Vec<Note> {
        let ran = self.ran.into_inner().into_iter();
        let ran =
            ran.map(|(name, calls)| vec!["ran".into(), name.into(), calls.to_string().into()]);
        self.notes.into_inner().into_iter().chain(ran).collect()
    }
}

/// Executes a command, and writes its reply.
///
/// # Errors
///
/// If the whole transaction has to fail. An error of the command alone is its reply.
pub(crate) fn execute(
    transaction: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<(), Failure> {
    match lookup::resolve(args) {
        Ok(Some((_, spec))) if spec.takes(args.len()) => {
            // The asked node has checked the right to the script itself.
            let denied = caller.check(spec, args).err().filter(|_| spec.by_caller.is_none());
            let Some(denied) = denied else {
                return run(spec, transaction, caller, args, reply);
            };
            reply.error(&format!(
                "NOPERM ACLs rules changed between the moment the transaction was accumulated and \
                 the EXEC call. This command is no longer allowed for the following reason: {}",
                denied.text_in_exec()
            ));
        }
        // The asked node has refused such commands already, unless its version knows more of them.
        Ok(Some((_, spec))) => reply.error(&Failure::Arity(spec.name).to_string()),
        Ok(None) => reply.error("ERR unknown command"),
        Err(failure) => reply.error(&failure.to_string()),
    }
    Ok(())
}

/// Executes a command of a script. Redis has errors of its own for these.
pub(super) fn execute_for_script(
    transaction: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    only_reads: bool,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let refusal = match lookup::resolve(args) {
        Ok(None) | Err(_) => "ERR Unknown Redis command called from script",
        Ok(Some((_, spec))) if !spec.takes(args.len()) => {
            "ERR Wrong number of args calling Redis command from script"
        }
        Ok(Some((_, spec))) if !spec.is_for_scripts() => {
            "ERR This Redis command is not allowed from script"
        }
        Ok(Some((_, spec))) => match caller.check_for_script(spec, args) {
            Err(refusal) => refusal,
            Ok(()) if only_reads && counts_as_write(spec) => {
                "ERR Write commands are not allowed from read-only scripts."
            }
            Ok(()) => {
                // Noted, because the client may be connected to another node.
                caller.calls(spec, args);
                return run(spec, transaction, caller, args, reply);
            }
        },
    };
    reply.error(refusal);
    Ok(())
}

/// SELECT in a script. The client's own database stays selected.
pub(crate) fn select(
    _: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let number = parse_i64(args.at(1)).ok_or(Failure::NotInteger)?;
    let number = u8::try_from(number).ok().filter(|number| *number < DATABASES);
    let number = number.ok_or_else(|| Failure::other("ERR DB index is out of range"))?;
    caller.selected.set(Some(number));
    reply.ok();
    Ok(Flow::Next)
}

/// Executes a command on whatever types its keys have.
pub(super) fn command(
    spec: &Spec,
    transaction: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // The commands of a script have not passed the same check of the connection.
    if spec.keys_of(args).any(|key| key.starts_with(&RESERVED)) {
        return Err(Failure::Reserved);
    }
    let typed = match spec.typed {
        Some(command) => Some(command),
        // The keys of PUBLISH are channels.
        None if !spec.has(spec::READ | spec::WRITE) => None,
        None => types::generic::find(spec, transaction, args)?,
    };
    match (typed, spec.inside, spec.atomic) {
        (Some(run), ..) => run(transaction, args, reply).map(|()| Flow::Next),
        (_, Some(run), _) => run(transaction, args, reply),
        (.., Some(parse)) => Records::execute(transaction, parse(args)?, reply),
        _ => Err(Failure::NotInside(spec.name)),
    }
}

/// Executes a command that is a transaction of its own.
pub(super) fn alone(
    spec: &Spec,
    transaction: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
    limit: usize,
) -> CommandResult {
    let flow = command(spec, transaction, args, reply)?;
    // As an error this ends the transaction. Otherwise the client would lose what it has popped.
    if reply.has_overflowed() { Err(Failure::ReplyTooLarge(limit)) } else { Ok(flow) }
}

fn run(
    spec: &Spec,
    transaction: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let start = reply.begin(REPLY_LIMIT);
    let done = match spec.by_caller {
        Some(run) => run(transaction, caller, args, reply),
        None if spec.has(spec::READ | spec::WRITE) => {
            caller.check_database().and_then(|()| command(spec, transaction, args, reply))
        }
        None => command(spec, transaction, args, reply),
    };
    // Nobody can add a member during a transaction, so waiting for one ends at once, as in Redis.
    if done.is_ok() && spec.has(spec::BLOCKING) && reply.len() == start {
        types::waiting::reply_nothing(spec, reply);
    }
    let failure = match done {
        // The transaction itself cannot go on, for example because it is too large.
        Err(failure @ (Failure::Transaction(_) | Failure::Elsewhere(_))) => return Err(failure),
        Err(failure) => failure,
        Ok(_) if !reply.has_overflowed() => return Ok(()),
        // The client would lose what the command has taken.
        Ok(_) if spec.has(spec::WRITE) => return Err(Failure::ReplyTooLarge(REPLY_LIMIT)),
        Ok(_) => Failure::ReplyTooLarge(REPLY_LIMIT),
    };
    reply.truncate(start);
    reply.error(&failure.to_string());
    Ok(())
}
