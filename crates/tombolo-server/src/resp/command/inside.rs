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

/// Maximum size of one command's reply, which must fit into a message to the requesting node.
const REPLY_LIMIT: usize = 32 << 20;

/// Maximum number of ACL refusals that one call reports.
const REFUSALS: usize = 16;

/// The client that a transaction or script comes from. The client may be connected to another node
/// than the executing one.
pub(crate) struct Caller {
    /// The client's user; `None` for an unrestricted user.
    user: Option<User>,
    /// Messages for the node of the client: `refused` with the reason and the object for ACL LOG,
    /// and `called` with the database and the words of a command for MONITOR.
    notes: RefCell<Vec<Note>>,
    /// Number of times that scripts have called each command. Each count becomes a `ran` note.
    ran: RefCell<BTreeMap<&'static str, u64>>,
    /// Number of further refusals that may be recorded.
    refusals: Cell<usize>,
    /// Number of further commands that may be recorded for MONITOR.
    shown: Cell<usize>,
    /// Database number of the transaction's table. `None` if the table was selected by name.
    here: Option<u8>,
    /// Number of the database that the client has selected.
    home: Option<u8>,
    /// Number of the database that the running script has selected.
    selected: Cell<Option<u8>>,
    /// True once a command on records was executed.
    has_begun: Cell<bool>,
    /// Maximum size of the replies, in bytes.
    pub(super) limit: usize,
}

/// A message for the client's node, as a list of words.
type Note = Vec<Vec<u8>>;

impl Caller {
    /// Creates a caller. `rights` come from [`User::rights_in`]. `here` and `home` are the database
    /// numbers of the transaction and the client. `shown` limits the commands recorded for MONITOR.
    pub(crate) fn new(
        rights: &[u8],
        [here, home]: [Option<u8>; 2],
        shown: usize,
        limit: usize,
    ) -> Caller {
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
            limit,
        }
    }

    /// Resets the selected database for a new script, so that an earlier script's SELECT has no
    /// effect.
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
        // A script can be restarted in another database only before it has touched any record.
        let elsewhere = selected.filter(|_| !self.has_begun.get());
        Err(elsewhere.map_or(Failure::OneDatabase, Failure::Elsewhere))
    }

    fn check(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), Denied> {
        let Some(user) = &self.user else { return Ok(()) };
        // The rights were already narrowed to the transaction's table, so no table name is needed.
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

    /// Checks the ACL rights for a script's command. The error has Redis's wording.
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

    /// Adds a note, unless the quota `left` is used up.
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
            // The client's node has already checked the right to run the script itself.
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
        // The client's node refuses such commands already, unless it runs a version with more
        // commands.
        Ok(Some((_, spec))) => reply.error(&Failure::Arity(spec.name).to_string()),
        Ok(None) => reply.error("ERR unknown command"),
        Err(failure) => reply.error(&failure.to_string()),
    }
    Ok(())
}

/// Executes a command that a script calls, with the error texts that Redis uses in scripts.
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
                // Record the call in the answer, because the client may be connected to another
                // node.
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
    // A script's commands bypass the connection's check for reserved keys, so check here.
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
    // Fail, so that the transaction is rolled back. Otherwise the client would lose the popped
    // elements.
    if reply.has_overflowed() { Err(Failure::ReplyTooLarge(limit)) } else { Ok(flow) }
}

fn run(
    spec: &Spec,
    transaction: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let limit = caller.limit.min(REPLY_LIMIT);
    let start = reply.begin(limit);
    let done = match spec.by_caller {
        Some(run) => run(transaction, caller, args, reply),
        None if spec.has(spec::READ | spec::WRITE) => {
            caller.check_database().and_then(|()| command(spec, transaction, args, reply))
        }
        None => command(spec, transaction, args, reply),
    };
    // No other client can add a member during a transaction, so a blocking command times out at
    // once, as in Redis.
    if done.is_ok() && spec.has(spec::BLOCKING) && reply.len() == start {
        types::waiting::reply_nothing(spec, reply);
    }
    let failure = match done {
        // The transaction itself cannot go on, for example because it is too large.
        Err(failure @ (Failure::Transaction(_) | Failure::Elsewhere(_))) => return Err(failure),
        Err(failure) => failure,
        Ok(_) if !reply.has_overflowed() => return Ok(()),
        // Fail the whole transaction. Otherwise the client would lose the elements that the command
        // removed.
        Ok(_) if spec.has(spec::WRITE) => return Err(Failure::ReplyTooLarge(limit)),
        Ok(_) => Failure::ReplyTooLarge(limit),
    };
    reply.truncate(start);
    reply.error(&failure.to_string());
    Ok(())
}
