//! FUNCTION: the libraries whose functions FCALL can name.

use std::sync::Arc;

use tokio::time::Instant;
use tombolo_data::{Allowance, Meter};
use tombolo_node::RawTable;
use tombolo_redis::lua::{Library, LibraryFunction};
use tombolo_redis::protocol::{Args, Failure, Reply, quoted};
use tombolo_redis::rdb;
use tombolo_redis::spec::{Category, Done, Group, Spec};

use super::flush::is_mode;
use super::matching::keep_matching;
use super::row::{Row, boxed, help, later, now};
use super::scripts;

use crate::resp::libraries::{Libraries, Loaded};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    help(Spec::container("function", Group::Scripting, "Manages libraries of Lua functions.")),
    later(boxed!(load), Spec::server("function|load", -3, 0, Group::Scripting,
        "[REPLACE] function-code", "Loads a library on every node.").listed_in(CHANGING))
        .takes_mib(32),
    later(boxed!(delete), Spec::server("function|delete", 3, 0, Group::Scripting, "library-name",
        "Deletes a library.").listed_in(CHANGING)),
    later(boxed!(flush), Spec::server("function|flush", -2, 0, Group::Scripting, "[ASYNC|SYNC]",
        "Deletes all libraries.").listed_in(CHANGING)),
    now(list, Spec::server("function|list", -2, 0, Group::Scripting,
        "[LIBRARYNAME library-name-pattern] [WITHCODE]",
        "Returns the libraries and their functions.")),
    now(dump, Spec::server("function|dump", 2, 0, Group::Scripting, "",
        "Serializes all libraries, for FUNCTION RESTORE in Tombolo or Redis.")),
    later(boxed!(restore), Spec::server("function|restore", -3, 0, Group::Scripting,
        "serialized-value [FLUSH|APPEND|REPLACE]", "Loads what DUMP returned.")
        .listed_in(CHANGING)).takes_mib(32),
    now(scripts::kill, Spec::server("function|kill", 2, 0, Group::Scripting, "",
        "Kills the functions and scripts that are running on any node.")),
    now(stats, Spec::server("function|stats", 2, 0, Group::Scripting, "",
        "Returns the numbers of libraries and functions.")),
    help(Spec::help("function|help", Group::Scripting)),
];

/// Categories of the subcommands that change libraries.
const CHANGING: &[Category] = &[Category::Write, Category::Scripting];

/// Change of the libraries on all nodes.
struct Change {
    /// The libraries to load.
    texts: Option<Texts>,
    /// Names of the libraries to delete, sorted.
    gone: Vec<String>,
    replaces: bool,
    replies_with_name: bool,
}

/// Libraries as a client sends them.
enum Texts {
    Source(Vec<u8>),
    Dump(Vec<u8>),
}

impl Change {
    fn deleting(gone: Vec<String>) -> Change {
        Change { texts: None, gone, replaces: true, replies_with_name: false }
    }
}

async fn load(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let options = args.len() - 3;
    let mut replaces = false;
    for word in args.from(2).take(options) {
        if replaces || !word.eq_ignore_ascii_case(b"replace") {
            let word = quoted(word, 128);
            return Err(Failure::Other(format!("ERR Unknown option given: {word}")));
        }
        replaces = true;
    }
    let texts = Some(Texts::Source(args.at(args.len() - 1).to_vec()));
    let change = Change { texts, gone: Vec::new(), replaces, replies_with_name: true };
    apply(session, change, reply).await
}

async fn delete(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let libraries = session.shared.libraries.all()?;
    let found = libraries.into_iter().find(|it| it.library.name.as_bytes() == args.at(2));
    let found = found.ok_or_else(|| Failure::other("ERR Library not found"))?;
    apply(session, Change::deleting(vec![found.library.name.clone()]), reply).await
}

async fn flush(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    if args.len() > 3 {
        return Err(wrong_arguments(args));
    }
    if !args.get(2).is_none_or(is_mode) {
        return Err(Failure::other("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    let libraries = session.shared.libraries.all()?.into_iter();
    apply(session, Change::deleting(libraries.map(|it| it.library.name.clone()).collect()), reply)
        .await
}

async fn restore(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    if args.len() > 4 {
        return Err(wrong_arguments(args));
    }
    let text = "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
    let policy = args.get(3).unwrap_or(b"append").to_ascii_lowercase();
    // FLUSH deletes all libraries first, so none can be in the way.
    let (replaces, flushes) = match &policy[..] {
        b"append" => (false, false),
        b"replace" => (true, false),
        b"flush" => (true, true),
        _ => return Err(Failure::other(text)),
    };
    let texts = Some(Texts::Dump(args.at(2).to_vec()));
    let libraries = if flushes { session.shared.libraries.all()? } else { Vec::new() };
    let gone = libraries.into_iter().map(|it| it.library.name.clone()).collect();
    let change = Change { texts, gone, replaces, replies_with_name: false };
    apply(session, change, reply).await
}

fn wrong_arguments(args: Args<'_>) -> Failure {
    let name = quoted(args.at(1), 128);
    let text = "unknown subcommand or wrong number of arguments for";
    Failure::Other(format!("ERR {text} '{name}'. Try FUNCTION HELP."))
}

async fn apply(session: &mut Session, change: Change, reply: &mut Reply) -> Result<(), Failure> {
    let Change { texts, gone, replaces, replies_with_name } = change;
    let table = session.shared.libraries.table().await?;
    let new = load_all(session, &table, texts).await?;
    let mut kept = session.shared.libraries.all()?;
    kept.retain(|known| gone.binary_search(&known.library.name).is_err());
    let is_new = |known: &Loaded| new.iter().any(|it| it.library.name == known.library.name);
    if let Some(known) = kept.iter().find(|known| is_new(known) && !replaces) {
        let name = &known.library.name;
        let name = if replies_with_name { format!("'{name}'") } else { name.clone() };
        return Err(Failure::Other(format!("ERR Library {name} already exists")));
    }
    kept.retain(|known| !is_new(known));
    if !new.is_empty() {
        session.shared.libraries.check(kept.iter().map(Arc::as_ref).chain(&new))?;
    }
    if let Some(receipt) = Libraries::replace(&table, &gone, &new)? {
        session.writes.wrote(&table, receipt);
    }
    match new.first().filter(|_| replies_with_name) {
        Some(new) => reply.text(&new.library.name),
        None => reply.ok(),
    }
    Ok(())
}

/// Runs the code of libraries, on a thread of its own. Refuses more than the nodes could keep.
async fn load_all(
    session: &mut Session,
    table: &RawTable,
    texts: Option<Texts>,
) -> Result<Vec<Loaded>, Failure> {
    let Some(texts) = texts else { return Ok(Vec::new()) };
    let (Texts::Source(bytes) | Texts::Dump(bytes)) = &texts;
    session.hold(bytes.len())?;
    let shared = Arc::clone(&session.shared);
    let table = table.clone();
    let load = move |meter: Option<&Meter>| {
        meter.inspect(|meter| meter.begin(Allowance::LONG));
        let sources = match &texts {
            Texts::Source(source) => vec![source.clone()],
            Texts::Dump(dump) => rdb::decode_libraries(dump, meter)?,
        };
        let began = Instant::now();
        let mut new = Vec::new();
        for source in sources {
            if began.elapsed() > shared.script_time() {
                return Err(Failure::other("ERR FUNCTION LOAD timeout"));
            }
            let library = Library::load(&source, meter.cloned()).map_err(Failure::Other)?;
            new.push(Loaded::new(library, source));
            shared.libraries.check(new.iter())?;
        }
        Ok(new)
    };
    session
        .on_a_thread(move || table.look_long(|at| load(at.meter())))
        .await?
        .ok_or(Failure::Loading)?
}

fn list(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let mut pattern = None;
    let mut with_code = false;
    let mut words = args.from(2);
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"withcode" if !with_code => with_code = true,
            b"libraryname" if pattern.is_none() => {
                let text = "ERR library name argument was not given";
                pattern = Some(words.next().ok_or_else(|| Failure::other(text))?);
            }
            _ => {
                let word = quoted(word, 128);
                return Err(Failure::Other(format!("ERR Unknown argument {word}")));
            }
        }
    }
    let mut found = session.shared.libraries.all()?;
    // Redis compares the names of libraries without regard to case.
    let pattern = pattern.map(<[u8]>::to_ascii_lowercase);
    keep_matching(&mut found, pattern.as_deref(), |it| {
        it.library.name.to_ascii_lowercase().into_bytes()
    })?;
    reply.array(found.len());
    for Loaded { library, source, .. } in found.iter().map(Arc::as_ref) {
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

fn describe(reply: &mut Reply, function: &LibraryFunction) {
    reply.map(3);
    reply.field("name").text(&function.name);
    reply.field("description").or_null(function.description.as_deref(), Reply::text);
    reply.field("flags").set(function.flags.len());
    function.flags.iter().for_each(|flag| reply.simple(flag));
}

fn dump(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let libraries = session.shared.libraries.all()?;
    reply.bulk(&rdb::encode_libraries(libraries.iter().map(|it| &it.source[..])));
    Ok(())
}

fn stats(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    session.shared.libraries.check_filled()?;
    let (libraries, functions) = session.shared.libraries.counts();
    reply.map(2);
    // Report no running script, because functions may run on another node, the leader.
    reply.field("running_script").null();
    reply.field("engines").map(1);
    reply.field("LUA").map(2);
    reply.field("libraries_count").count(libraries);
    reply.field("functions_count").count(functions);
    Ok(())
}
