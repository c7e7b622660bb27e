//! EVAL, EVALSHA and SCRIPT.
//!
//! Scripts are stored in a replicated table under their SHA1, so that every node knows them.

use std::time::{Duration, Instant, SystemTime};

use tombolo::Declaration;
use tombolo::raw::{RawTable, Transaction, Value, cluster_time};

use super::{
    super::{
        failure::Failure,
        lua::{self, Script},
        number::parse_i64,
        parser::{Args, Command},
        reply::Reply,
        session::{Selected, Session},
        shared::Shared,
    },
    CommandResult, Flow, Slow,
    call::{BYTES, Call, Commands, Header, Replies},
    functions,
    inside::{self, Caller},
    spec::Spec,
};
use crate::declare::{PATIENCE, declare};

/// Table of the scripts. Its keys are SHA1s in hexadecimal digits, and its values the texts.
const SCRIPTS: &str = "tombolo:scripts";
/// Maximum number of scripts that the cluster stores.
const MOST: usize = 10_000;
/// Time for which a script sent with EVAL is kept after its last use. Scripts from SCRIPT LOAD do
/// not expire.
const KEPT: Duration = Duration::from_secs(24 * 3600);

/// A script that has to be executed.
pub(crate) struct Eval {
    /// Source of the script, to be stored for EVALSHA. `None` for a function.
    source: Option<Vec<u8>>,
    command: Commands,
    /// A key of the fragment that the script works on.
    key: Vec<u8>,
    only_reads: bool,
}

impl Eval {
    /// Runs the script in the session's table. `selected` is the database number that the client
    /// has selected.
    async fn run(&self, session: &mut Session, selected: Option<u8>) -> Result<Replies, Failure> {
        let protocol = session.client.details().protocol;
        let rights = session.rights();
        let header = Header { rights: &rights, selected, ..Header::of(session, protocol) };
        let call = Call::new(session, header, &self.command, &self.key)?;
        if self.only_reads { call.look(session).await } else { call.ask_leader(session).await }
    }
}

impl Shared {
    fn scripts(&self) -> Option<RawTable> {
        self.node.raw_table(SCRIPTS)
    }

    /// Number of scripts that the nodes keep.
    pub(super) fn script_count(&self) -> usize {
        self.scripts().map_or(0, |scripts| scripts.len())
    }

    fn script(&self, sha1: &[u8]) -> Option<Value> {
        self.scripts()?.get(&sha1.to_ascii_lowercase())
    }

    /// Keeps a script for EVALSHA, on all nodes. Without an expiry it stays until SCRIPT FLUSH.
    async fn keep_script(
        &self,
        source: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(RawTable, Option<tombolo::Receipt>), Failure> {
        let table = declare(&self.node, SCRIPTS, Declaration::default(), PATIENCE).await?;
        let sha1 = lua::sha1_of(source);
        // Programs that put values into the text of a script would fill the memory of every node.
        if table.len() >= MOST && table.get(sha1.as_bytes()).is_none() {
            let text = "ERR too many scripts are loaded; pass values as arguments of one script, \
                        and drop the others with SCRIPT FLUSH";
            return Err(Failure::other(text));
        }
        let receipt = table.put(sha1.as_bytes(), source, expires)?;
        Ok((table, Some(receipt)))
    }

    /// Keeps a script that came with EVAL, so that a client can use EVALSHA the next time.
    async fn note_use(&self, source: &[u8]) {
        let now = cluster_time();
        let is_fresh = self
            .script(lua::sha1_of(source).as_bytes())
            // Renew only after half of the lifetime: a write per call would cost more than most
            // scripts.
            .is_some_and(|known| known.expires().is_none_or(|expires| expires > now + KEPT / 2));
        if !is_fresh {
            // Ignore a failure: EVALSHA is then refused, and clients fall back to sending the whole
            // script.
            let _ = self.keep_script(source, Some(now + KEPT)).await;
        }
    }
}

/// Rewrites a command to include the source of the script or function that it names, for the
/// leader. Returns `None` if the command names no script, or an unknown one.
pub(super) fn with_source(
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Result<Option<Command>, Failure> {
    let name: &[u8] = match spec.name {
        "evalsha" => b"eval",
        "evalsha_ro" => b"eval_ro",
        "fcall" | "fcall_ro" => return functions::complete(session, args).map(Some),
        _ => return Ok(None),
    };
    let script = session.shared.script(args.at(1));
    Ok(script.map(|source| [name, &source].into_iter().chain(args.from(2)).collect()))
}

/// Returns true for a command that runs a script or function with the flag `no-writes`.
pub(super) fn only_reads(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let complete = with_source(session, spec, args).ok().flatten();
    let args = complete.as_ref().map_or(args, Command::args);
    args.at(0) == b"fcall_ro"
        || args.at(0).eq_ignore_ascii_case(b"eval") && lua::only_reads(args.at(1))
}

/// Returns the script source that a command contains, if any.
pub(super) fn source_in<'a>(spec: &Spec, args: Args<'a>) -> Option<&'a [u8]> {
    match spec.name {
        "eval" | "eval_ro" => args.get(1),
        "script|load" => args.get(2),
        _ => None,
    }
}

pub(super) async fn queue_now(
    session: &mut Session,
    source: &[u8],
    reply: &mut Reply,
) -> Result<(), Failure> {
    session.shared.note_use(source).await;
    reply.simple("QUEUED");
    Ok(())
}

pub(crate) fn eval(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    start(args.at(1).to_vec(), args, false)
}

pub(crate) fn eval_ro(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    start(args.at(1).to_vec(), args, true)
}

pub(crate) fn evalsha(session: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    let source = session.shared.script(args.at(1)).ok_or(Failure::NoScript)?;
    start(source.to_vec(), args, false)
}

pub(crate) fn evalsha_ro(session: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    let source = session.shared.script(args.at(1)).ok_or(Failure::NoScript)?;
    start(source.to_vec(), args, true)
}

fn start(source: Vec<u8>, args: Args<'_>, only_reads: bool) -> CommandResult {
    // Parse only to validate and to find the first key. The leader parses the arguments again.
    let script = parse(&source, args)?;
    // A script that only reads runs on this node, without a round trip to the leader.
    let only_reads = only_reads || lua::only_reads(&source);
    let name: &[u8] = if only_reads { b"eval_ro" } else { b"eval" };
    let key = script.keys.first().copied().unwrap_or_default().to_vec();
    let mut command = Commands::default();
    command.push([name, &source].into_iter().chain(args.from(2)))?;
    let source = Some(source);
    Ok(Flow::Slow(Slow::Eval(Box::new(Eval { source, command, key, only_reads }))))
}

/// Begins an FCALL whose words already contain the source of the library.
pub(super) fn start_function(args: Args<'_>) -> CommandResult {
    let mut command = Commands::default();
    command.push(args.from(0))?;
    let key = args.at(3).to_vec();
    let only_reads = args.at(0) == b"fcall_ro";
    Ok(Flow::Slow(Slow::Eval(Box::new(Eval { source: None, command, key, only_reads }))))
}

pub(super) async fn eval_now(
    session: &mut Session,
    eval: Eval,
    reply: &mut Reply,
) -> Result<(), Failure> {
    // Store the script before running it, so that EVALSHA works once the client has the reply.
    if let Some(source) = &eval.source {
        session.shared.note_use(source).await;
    }
    let home = session.selected();
    let mut replies = eval.run(session, home.number).await;
    let own = session.latest_write().map(|(_, receipt)| receipt);
    if let Some(tracking) = &mut session.tracking {
        tracking.script_ended(own);
    }
    // The script selected another database before its first access, so run it again there.
    if let Err(Failure::Elsewhere(number)) = replies {
        // Opening the database would create it.
        session.authorize_database(number)?;
        let table = session.shared.open_database(number).await?;
        session.select(Selected { table, number: Some(number) });
        replies = eval.run(session, home.number).await;
        session.select(home);
    }
    let answer = replies?.unwrap_or_default().concat();
    session.count_error_in(&answer);
    reply.raw(&answer);
    Ok(())
}

/// Finds the keys and arguments of an EVAL, EVALSHA or FCALL.
pub(super) fn parse<'a>(source: &'a [u8], args: Args<'a>) -> Result<Script<'a>, Failure> {
    let count = parse_i64(args.at(2)).ok_or(Failure::NotInteger)?;
    let count = usize::try_from(count)
        .map_err(|_| Failure::other("ERR Number of keys can't be negative"))?;
    let mut keys: Vec<&[u8]> = args.from(3).collect();
    if count > keys.len() {
        return Err(Failure::other("ERR Number of keys can't be greater than number of args"));
    }
    let arguments = keys.split_off(count);
    Ok(Script { source, function: None, keys, arguments })
}

pub(crate) fn eval_inside(
    transaction: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    run(transaction, caller, &parse(args.at(1), args)?, false, reply)
}

pub(crate) fn eval_ro_inside(
    transaction: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    run(transaction, caller, &parse(args.at(1), args)?, true, reply)
}

/// Fails an EVALSHA in a transaction: its script was unknown when the command was queued.
pub(crate) fn evalsha_inside(
    _: &mut Transaction,
    _: &Caller,
    _: Args<'_>,
    _: &mut Reply,
) -> CommandResult {
    Err(Failure::NoScript)
}

/// Runs a script in a transaction. If the script fails, its writes are rolled back.
pub(super) fn run(
    transaction: &mut Transaction,
    caller: &Caller,
    script: &Script<'_>,
    only_reads: bool,
    reply: &mut Reply,
) -> CommandResult {
    let only_reads = only_reads || lua::only_reads(script.source);
    let until = Instant::now() + transaction.time_left();
    caller.begins_script();
    // A failing script is rolled back to this point. Earlier commands of the transaction keep their
    // effect.
    let savepoint = transaction.savepoint();
    // A script can catch the errors of its commands, but a failure stored here always ends it.
    let mut fatal = None;
    let mut messages = Vec::new();
    let mut execute = |ask, args: Args<'_>, reply: &mut Reply| {
        if ask == lua::Ask::Permission {
            caller.tell_permission(args, reply);
            return Ok(());
        }
        let done = inside::execute_for_script(transaction, caller, args, only_reads, reply);
        messages.append(&mut reply.messages);
        let fits = messages.len() < BYTES;
        let done = done.and_then(|()| fits.then_some(()).ok_or(Failure::TransactionTooLarge));
        done.map_err(|failure| {
            let text = failure.to_string();
            fatal = Some(failure);
            text
        })
    };
    let ended = lua::run(script, until, &mut execute, reply);
    if let Some(failure) = fatal {
        transaction.roll_back_to(savepoint);
        return Err(failure);
    }
    ended.map_err(|text| {
        transaction.roll_back_to(savepoint);
        Failure::Other(text)
    })?;
    // Messages are handed on only now, so that a failed script publishes nothing.
    reply.messages = messages;
    Ok(Flow::Next)
}

pub(crate) fn load(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    lua::check(args.at(2)).map_err(Failure::Other)?;
    Ok(Flow::Slow(Slow::LoadScript(args.at(2).to_vec())))
}

pub(super) async fn load_now(
    session: &mut Session,
    source: &[u8],
    reply: &mut Reply,
) -> Result<(), Failure> {
    let (table, receipt) = session.shared.keep_script(source, None).await?;
    if let Some(receipt) = receipt {
        session.wrote_to(table, receipt);
    }
    reply.text(&lua::sha1_of(source));
    Ok(())
}

pub(crate) fn exists(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.array(args.len() - 2);
    for sha1 in args.from(2) {
        reply.integer(session.shared.script(sha1).is_some().into());
    }
    Ok(Flow::Next)
}

pub(crate) fn kill(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    if !lua::kill() {
        let text = "NOTBUSY No scripts in execution right now. Those that write run on the leader.";
        return Err(Failure::other(text));
    }
    reply.ok();
    Ok(Flow::Next)
}

/// True for ASYNC or SYNC, the modes of a FLUSH command. Both behave the same here.
pub(super) fn is_mode(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"async") || word.eq_ignore_ascii_case(b"sync")
}

pub(crate) fn flush(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if args.len() > 3 || args.get(2).is_some_and(|word| !is_mode(word)) {
        return Err(Failure::other("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    if let Some(table) = session.shared.scripts() {
        let mut names = Vec::new();
        table.for_each(|sha1, _| names.push(sha1.to_vec()));
        // Collect the names first, so that no delete runs during the walk over the table.
        for sha1 in names {
            if let Some(receipt) = table.delete(&sha1)? {
                session.wrote_to(table.clone(), receipt);
            }
        }
    }
    reply.ok();
    Ok(Flow::Next)
}
