//! `SCRIPT` and `FUNCTION`: manage the scripts of `EVALSHA`, and the libraries of `FCALL`.
//!
//! A client may load a script through node A, and then call it through node B, which forwards the
//! call to the leader C. So scripts and libraries are records of internal tables, which replicate
//! to all nodes. [`crate::resp::scripts`] and [`crate::resp::libraries`] own those tables, and this
//! file has the handlers. The commands that run Lua, such as `EVAL` and `FCALL`, are data commands
//! of the crate `tombolo_redis`.
//!
//! `FUNCTION LOAD`, `DELETE`, `FLUSH` and `RESTORE` all build a [`LibraryChange`], and pass it to
//! [`apply`]. For example, `FUNCTION LOAD REPLACE "#!lua name=shop …"` takes these steps:
//!
//! 1. [`load_all`] runs the library's code on a blocking thread, to learn which functions it
//!    registers.
//! 2. The new library `shop` is checked together with the libraries that stay: they must fit the
//!    limits, and must not share a function name.
//! 3. All deletes and writes are made in one batch. The reply then waits for acknowledgements, like
//!    the reply to any write.
//!
//! Invariant: a change that fails in step 1 or 2 writes nothing, so a `FUNCTION RESTORE` loads
//! either all its libraries or none.
//!
//! Step 2 sees only this node's copy, and no leader is involved. So two nodes can concurrently load
//! libraries with the same function name. `FCALL` then uses the library whose name sorts last.

use std::sync::Arc;

use tokio::time::Instant;
use tombolo_data::{Allowance, Meter};
use tombolo_node::RawTable;
use tombolo_redis::lua::{self, Library, LibraryFunction};
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, quoted};
use tombolo_redis::rdb;
use tombolo_redis::spec::{Category, CommandResult, Group, Spec};

use super::all_databases::is_mode;
use super::entry::{CommandEntry, boxed, help, keep_matching, later, now};
use crate::resp::libraries::{Libraries, LoadedLibrary};
use crate::resp::scripts::{self, ScriptStore, kill_scripts};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const SCRIPT_COMMANDS: &[CommandEntry] = &[
    help(Spec::container("script", Group::Scripting, "Loaded scripts.")),
    later(boxed!(script_load), Spec::server("script|load", 3, 0, Group::Scripting, "script",
        "Loads a script on every node.")).script_at(2).takes_mib(32),
    now(script_exists, Spec::server("script|exists", -3, 0, Group::Scripting, "sha1 [sha1 ...]",
        "Tests for each script if it is loaded.")).takes_mib(1),
    now(script_show, Spec::server("script|show", 3, 0, Group::Scripting, "sha1",
        "Returns the text of a loaded script.")),
    now(kill, Spec::server("script|kill", 2, 0, Group::Scripting, "",
        "Kills the scripts that are running on any node.")),
    now(script_flush, Spec::server("script|flush", -2, 0, Group::Scripting, "[ASYNC|SYNC]",
        "Removes all loaded scripts.")),
    help(Spec::help("script|help", Group::Scripting)),
];

async fn script_load(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    scripts::load(session, args.at(2)).await?;
    reply.text(&lua::sha1_of(args.at(2)));
    Ok(())
}

fn script_exists(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.array(args.len() - 2);
    for sha1 in args.from(2) {
        reply.integer(ScriptStore(session.server().node()).find(sha1).is_some().into());
    }
    Ok(())
}

fn script_show(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.bulk(&ScriptStore(session.server().node()).find(args.at(2)).ok_or(Failure::NoScript)?);
    Ok(())
}

pub(super) fn kill(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if !kill_scripts(session.server().node()) {
        return Err(Failure::other("NOTBUSY No scripts in execution right now."));
    }
    reply.ok();
    Ok(())
}

fn script_flush(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if args.len() > 3 || args.get(2).is_some_and(|arg| !is_mode(arg)) {
        return Err(Failure::other("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    if let Some((table, receipt)) = ScriptStore(session.server().node()).flush()? {
        session.writes_mut().record_write(&table, receipt);
    }
    reply.ok();
    Ok(())
}

// `FUNCTION`.

#[rustfmt::skip]
pub(super) const FUNCTION_COMMANDS: &[CommandEntry] = &[
    help(Spec::container("function", Group::Scripting, "Manages libraries of Lua functions.")),
    later(boxed!(function_load), Spec::server("function|load", -3, 0, Group::Scripting,
        "[REPLACE] function-code", "Loads a library on every node.").listed_in(WRITE_CATEGORIES))
        .takes_mib(32),
    later(boxed!(function_delete), Spec::server("function|delete", 3, 0, Group::Scripting,
        "library-name", "Deletes a library.").listed_in(WRITE_CATEGORIES)),
    later(boxed!(function_flush), Spec::server("function|flush", -2, 0, Group::Scripting,
        "[ASYNC|SYNC]", "Deletes all libraries.").listed_in(WRITE_CATEGORIES)),
    now(function_list, Spec::server("function|list", -2, 0, Group::Scripting,
        "[LIBRARYNAME library-name-pattern] [WITHCODE]",
        "Returns the libraries and their functions.")),
    now(function_dump, Spec::server("function|dump", 2, 0, Group::Scripting, "",
        "Serializes all libraries, for FUNCTION RESTORE in Tombolo or Redis.")),
    later(boxed!(function_restore), Spec::server("function|restore", -3, 0, Group::Scripting,
        "serialized-value [FLUSH|APPEND|REPLACE]", "Loads what DUMP returned.")
        .listed_in(WRITE_CATEGORIES)).takes_mib(32),
    now(kill, Spec::server("function|kill", 2, 0, Group::Scripting, "",
        "Kills the functions and scripts that are running on any node.")),
    now(function_stats, Spec::server("function|stats", 2, 0, Group::Scripting, "",
        "Returns the numbers of libraries and functions.")),
    help(Spec::help("function|help", Group::Scripting)),
];

/// Categories of the subcommands that change libraries.
const WRITE_CATEGORIES: &[Category] = &[Category::Write, Category::Scripting];

/// A change of the libraries, which applies to all nodes.
struct LibraryChange {
    /// The libraries to load.
    texts: Option<LibraryPayload>,
    /// Names of the libraries to delete, sorted.
    deleted: Vec<String>,
    replaces: bool,
    replies_with_name: bool,
}

impl LibraryChange {
    fn deleting(deleted: Vec<String>) -> LibraryChange {
        LibraryChange { texts: None, deleted, replaces: true, replies_with_name: false }
    }
}

/// Libraries as a client sends them.
enum LibraryPayload {
    Source(Vec<u8>),
    Dump(Vec<u8>),
}

async fn function_load(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let options = args.len() - 3;
    let mut replaces = false;
    for arg in args.from(2).take(options) {
        if replaces || !arg.eq_ignore_ascii_case(b"replace") {
            let arg = quoted(arg, 128);
            return Err(Failure::Other(format!("ERR Unknown option given: {arg}")));
        }
        replaces = true;
    }
    let texts = Some(LibraryPayload::Source(args.at(args.len() - 1).to_vec()));
    let change = LibraryChange { texts, deleted: Vec::new(), replaces, replies_with_name: true };
    apply(session, change, reply).await
}

async fn function_delete(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let libraries = session.server().libraries().all()?;
    let found = libraries.into_iter().find(|it| it.library.name.as_bytes() == args.at(2));
    let found = found.ok_or_else(|| Failure::other("ERR Library not found"))?;
    apply(session, LibraryChange::deleting(vec![found.library.name.clone()]), reply).await
}

async fn function_flush(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    if args.len() > 3 {
        return Err(wrong_arguments(args));
    }
    if !args.get(2).is_none_or(is_mode) {
        return Err(Failure::other("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    let libraries = session.server().libraries().all()?.into_iter();
    apply(
        session,
        LibraryChange::deleting(libraries.map(|it| it.library.name.clone()).collect()),
        reply,
    )
    .await
}

async fn function_restore(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    if args.len() > 4 {
        return Err(wrong_arguments(args));
    }
    let text = "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
    let policy = args.get(3).unwrap_or(b"append").to_ascii_lowercase();
    // `FLUSH` deletes all libraries first, so no name can clash.
    let (replaces, flushes) = match &policy[..] {
        b"append" => (false, false),
        b"replace" => (true, false),
        b"flush" => (true, true),
        _ => return Err(Failure::other(text)),
    };
    let texts = Some(LibraryPayload::Dump(args.at(2).to_vec()));
    let libraries = if flushes { session.server().libraries().all()? } else { Vec::new() };
    let deleted = libraries.into_iter().map(|it| it.library.name.clone()).collect();
    let change = LibraryChange { texts, deleted, replaces, replies_with_name: false };
    apply(session, change, reply).await
}

fn wrong_arguments(args: Args<'_>) -> Failure {
    let name = quoted(args.at(1), 128);
    let text = "unknown subcommand or wrong number of arguments for";
    Failure::Other(format!("ERR {text} '{name}'. Try FUNCTION HELP."))
}

async fn apply(
    session: &mut Session,
    change: LibraryChange,
    reply: &mut ReplyBuffer,
) -> Result<(), Failure> {
    let LibraryChange { texts, deleted, replaces, replies_with_name } = change;
    let table = session.server().libraries().table().await?;
    let new = load_all(session, &table, texts).await?;
    let mut kept = session.server().libraries().all()?;
    kept.retain(|known| deleted.binary_search(&known.library.name).is_err());
    let is_new = |known: &LoadedLibrary| new.iter().any(|it| it.library.name == known.library.name);
    if let Some(known) = kept.iter().find(|known| is_new(known) && !replaces) {
        let name = &known.library.name;
        let name = if replies_with_name { format!("'{name}'") } else { name.clone() };
        return Err(Failure::Other(format!("ERR Library {name} already exists")));
    }
    kept.retain(|known| !is_new(known));
    if !new.is_empty() {
        session.server().libraries().check(kept.iter().map(Arc::as_ref).chain(&new))?;
    }
    if let Some(receipt) = Libraries::replace(&table, &deleted, &new)? {
        session.writes_mut().record_write(&table, receipt);
    }
    match new.first().filter(|_| replies_with_name) {
        Some(new) => reply.text(&new.library.name),
        None => reply.ok(),
    }
    Ok(())
}

/// Runs the code of libraries on a blocking thread, to find their functions. Fails if they exceed
/// the limits for libraries.
async fn load_all(
    session: &mut Session,
    table: &RawTable,
    texts: Option<LibraryPayload>,
) -> Result<Vec<LoadedLibrary>, Failure> {
    let Some(texts) = texts else { return Ok(Vec::new()) };
    let (LibraryPayload::Source(bytes) | LibraryPayload::Dump(bytes)) = &texts;
    session.charge_memory(bytes.len())?;
    let server = Arc::clone(session.server());
    let table = table.clone();
    let load = move |meter: Option<&Meter>| {
        meter.inspect(|meter| meter.begin(Allowance::LONG));
        let sources = match &texts {
            LibraryPayload::Source(source) => vec![source.clone()],
            LibraryPayload::Dump(dump) => rdb::decode_libraries(dump, meter)?,
        };
        let began = Instant::now();
        let mut new = Vec::new();
        for source in sources {
            if began.elapsed() > server.script_time() {
                return Err(Failure::other("ERR FUNCTION LOAD timeout"));
            }
            let library = Library::load(&source, meter.cloned()).map_err(Failure::Other)?;
            new.push(LoadedLibrary::new(library, source));
            server.libraries().check(new.iter())?;
        }
        Ok(new)
    };
    session
        .run_blocking(move || table.read_long(|at| load(at.meter())))
        .await?
        .ok_or(Failure::Loading)?
}

fn function_list(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut pattern = None;
    let mut with_code = false;
    let mut rest = args.from(2);
    while let Some(arg) = rest.next() {
        match arg.to_ascii_lowercase().as_slice() {
            b"withcode" if !with_code => with_code = true,
            b"libraryname" if pattern.is_none() => {
                let text = "ERR library name argument was not given";
                pattern = Some(rest.next().ok_or_else(|| Failure::other(text))?);
            }
            _ => {
                let arg = quoted(arg, 128);
                return Err(Failure::Other(format!("ERR Unknown argument {arg}")));
            }
        }
    }
    let mut found = session.server().libraries().all()?;
    // Redis compares the names of libraries without regard to case.
    let pattern = pattern.map(<[u8]>::to_ascii_lowercase);
    keep_matching(&mut found, pattern.as_deref(), |it| {
        it.library.name.to_ascii_lowercase().into_bytes()
    })?;
    reply.array(found.len());
    for LoadedLibrary { library, source, .. } in found.iter().map(Arc::as_ref) {
        reply.map(if with_code { 4 } else { 3 });
        reply.field("library_name").text(&library.name);
        reply.field("engine").text("LUA");
        reply.field("functions").each(&library.functions, describe);
        if with_code {
            reply.field("library_code").bulk(source);
        }
    }
    Ok(())
}

fn describe(reply: &mut ReplyBuffer, function: &LibraryFunction) {
    reply.map(3);
    reply.field("name").text(&function.name);
    reply.field("description").or_null(function.description.as_deref(), ReplyBuffer::text);
    reply.field("flags").set(function.flags.len());
    function.flags.iter().for_each(|flag| reply.simple(flag));
}

fn function_dump(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let libraries = session.server().libraries().all()?;
    reply.bulk(&rdb::encode_libraries(libraries.iter().map(|it| &it.source[..])));
    Ok(())
}

fn function_stats(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.server().libraries().check_synced()?;
    let (libraries, functions) = session.server().libraries().counts();
    reply.map(2);
    // Report no running script, because functions may run on another node, the leader.
    reply.field("running_script").null();
    reply.field("engines").map(1);
    reply.field("LUA").map(2);
    reply.field("libraries_count").count(libraries);
    reply.field("functions_count").count(functions);
    Ok(())
}
