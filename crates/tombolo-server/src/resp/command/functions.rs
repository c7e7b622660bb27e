//! FUNCTION and FCALL.
//!
//! Libraries are records of a replicated table, so that every node has them. A record begins with
//! the names of the library's functions, so a function can be found without running the library.

use tombolo::Declaration;
use tombolo::raw::{RawTable, Transaction, glob};

use super::{
    super::{
        failure::{Failure, quoted},
        lua::{Library, LibraryFunction, Script},
        parser::{Args, Command},
        rdb,
        reply::Reply,
        session::Session,
        shared::Shared,
    },
    Category, CommandResult, Flow, Slow,
    call::{Commands, each_command},
    inside::Caller,
    introspection, scripts,
    spec::{Spec, sub},
};
use crate::declare::{PATIENCE, declare};

/// Table of the libraries, by their names.
const LIBRARIES: &str = "tombolo:functions";
/// Maximum number of libraries in a cluster.
const MOST: usize = 1_000;

/// Categories of the subcommands that change libraries.
const CHANGING: &[Category] = &[Category::Write, Category::Scripting];

#[rustfmt::skip]
pub(super) const SUBCOMMANDS: &[Spec] = &[
    sub("function|load", -3, 0, "[REPLACE] function-code", "Loads a library on every node.", load)
        .listed_in(CHANGING),
    sub("function|delete", 3, 0, "library-name", "Deletes a library.", delete)
        .listed_in(CHANGING),
    sub("function|flush", -2, 0, "[ASYNC|SYNC]", "Deletes all libraries.", flush)
        .listed_in(CHANGING),
    sub("function|list", -2, 0, "[LIBRARYNAME library-name-pattern] [WITHCODE]",
        "The libraries and their functions.", list),
    sub("function|dump", 2, 0, "", "All libraries, for RESTORE here or in Redis.", dump),
    sub("function|restore", -3, 0, "serialized-value [FLUSH|APPEND|REPLACE]",
        "Loads what DUMP returned.", restore)
        .listed_in(CHANGING),
    sub("function|kill", 2, 0, "", "Ends the functions and scripts that run on this node.",
        scripts::kill),
    sub("function|stats", 2, 0, "", "The numbers of libraries and functions.", stats),
    sub("function|help", 2, 0, "", "This text.", introspection::help),
];

/// A library with its source.
struct Loaded {
    library: Library,
    source: Vec<u8>,
}

impl Loaded {
    fn to_bytes(&self) -> Result<Vec<u8>, Failure> {
        let mut record = Commands::default();
        for LibraryFunction { name, description, flags } in &self.library.functions {
            let flags = flags.join(",");
            let words = [Some(name), Some(&flags), description.as_ref()];
            record.push(words.into_iter().flatten().map(|word| word.as_bytes()))?;
        }
        record.push([&self.source[..]])?;
        Ok(record.into_bytes())
    }

    fn parse(name: &[u8], record: &[u8]) -> Loaded {
        let mut functions = Vec::new();
        let mut source = Vec::new();
        let text = |word: &[u8]| String::from_utf8_lossy(word).into_owned();
        let Ok(()) = each_command::<std::convert::Infallible>(record, |words| {
            // In the record, the source is the only command with one word. All others describe a
            // function.
            let Some(flags) = words.get(1) else {
                source = words.at(0).to_vec();
                return Ok(());
            };
            let flags = text(flags);
            functions.push(LibraryFunction {
                name: text(words.at(0)),
                description: words.get(2).map(text),
                flags: flags
                    .split(',')
                    .filter(|flag| !flag.is_empty())
                    .map(str::to_owned)
                    .collect(),
            });
            Ok(())
        });
        Loaded { library: Library { name: text(name), functions }, source }
    }

    fn function(&self, name: &str) -> Option<&LibraryFunction> {
        self.library.functions.iter().find(|function| function.name.eq_ignore_ascii_case(name))
    }
}

impl Shared {
    /// Returns all libraries, sorted by name.
    fn libraries(&self) -> Vec<Loaded> {
        let mut found = Vec::new();
        if let Some(table) = self.node.raw_table(LIBRARIES) {
            table.for_each(|name, record| found.push(Loaded::parse(name, record.value)));
        }
        found.sort_by(|one, other| one.library.name.cmp(&other.library.name));
        found
    }

    /// Returns the source of the library that has a function, and true if the function only reads.
    fn library_with(&self, function: &[u8]) -> Option<(Vec<u8>, bool)> {
        let mut found = None;
        self.node.raw_table(LIBRARIES)?.for_each(|_, record| {
            found = found.take().or_else(|| source_with(record.value, function));
        });
        found
    }

    /// Numbers of libraries and of functions.
    pub(super) fn function_counts(&self) -> (usize, usize) {
        let libraries = self.libraries();
        (libraries.len(), libraries.iter().map(|it| it.library.functions.len()).sum())
    }
}

/// Returns the source of a library, and true if `function` only reads. `None` if the library does
/// not have the function.
fn source_with(record: &[u8], function: &[u8]) -> Option<(Vec<u8>, bool)> {
    let mut only_reads = None;
    let mut source = None;
    let Ok(()) = each_command::<std::convert::Infallible>(record, |words| {
        // One line holds the source. Each other line holds a function's name and its flags.
        match words.get(1) {
            Some(flags) if words.at(0).eq_ignore_ascii_case(function) => {
                only_reads = Some(flags.split(|byte| *byte == b',').any(|it| it == b"no-writes"));
            }
            Some(_) => {}
            None => source = only_reads.map(|only_reads| (words.at(0).to_vec(), only_reads)),
        }
        Ok(())
    });
    source
}

/// Change of the libraries on all nodes.
pub(crate) struct Change {
    /// Sources of the libraries to load.
    sources: Vec<Vec<u8>>,
    /// Names of the libraries to delete.
    gone: Vec<String>,
    replaces: bool,
    replies_with_name: bool,
}

pub(crate) fn load(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    let options = args.len() - 3;
    let mut replaces = false;
    for word in args.from(2).take(options) {
        if replaces || !word.eq_ignore_ascii_case(b"replace") {
            let word = quoted(word, 128);
            return Err(Failure::Other(format!("ERR Unknown option given: {word}")));
        }
        replaces = true;
    }
    let sources = vec![args.at(args.len() - 1).to_vec()];
    let change = Change { sources, gone: Vec::new(), replaces, replies_with_name: true };
    Ok(Flow::Slow(Slow::Functions(change)))
}

pub(crate) fn delete(session: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    let libraries = session.shared.libraries();
    let found = libraries.into_iter().find(|it| it.library.name.as_bytes() == args.at(2));
    let found = found.ok_or_else(|| Failure::other("ERR Library not found"))?;
    Ok(take_away(vec![found.library.name]))
}

pub(crate) fn flush(session: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    if args.len() > 3 {
        return Err(wrong_arguments(args));
    }
    if !args.get(2).is_none_or(scripts::is_mode) {
        return Err(Failure::other("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    let libraries = session.shared.libraries().into_iter();
    Ok(take_away(libraries.map(|it| it.library.name).collect()))
}

fn take_away(gone: Vec<String>) -> Flow {
    let change = Change { sources: Vec::new(), gone, replaces: true, replies_with_name: false };
    Flow::Slow(Slow::Functions(change))
}

pub(crate) fn restore(session: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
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
    let sources = rdb::decode_libraries(args.at(2)).map_err(|it| Failure::Other(it.to_string()))?;
    let libraries = if flushes { session.shared.libraries() } else { Vec::new() };
    let gone = libraries.into_iter().map(|it| it.library.name).collect();
    let change = Change { sources, gone, replaces, replies_with_name: false };
    Ok(Flow::Slow(Slow::Functions(change)))
}

fn wrong_arguments(args: Args<'_>) -> Failure {
    let name = quoted(args.at(1), 128);
    let text = "unknown subcommand or wrong number of arguments for";
    Failure::Other(format!("ERR {text} '{name}'. Try FUNCTION HELP."))
}

pub(super) async fn change_now(
    session: &mut Session,
    change: Change,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let Change { sources, gone, replaces, replies_with_name } = change;
    // Load on a blocking thread: a library's code may run long, and other clients must be served.
    let load = |source: Vec<u8>| Ok(Loaded { library: Library::load(&source)?, source });
    let load_all = move || sources.into_iter().map(load).collect::<Result<Vec<_>, String>>();
    let loaded = tokio::task::spawn_blocking(load_all).await;
    // The blocking task is cancelled only when the runtime shuts down.
    let new = loaded.map_err(|_| Failure::Stopped)?.map_err(Failure::Other)?;
    let table = declare(&session.shared.node, LIBRARIES, Declaration::default(), PATIENCE).await?;
    let mut kept = session.shared.libraries();
    kept.retain(|known| !gone.contains(&known.library.name));
    let is_new = |known: &Loaded| new.iter().any(|it| it.library.name == known.library.name);
    if let Some(known) = kept.iter().find(|known| is_new(known) && !replaces) {
        let name = &known.library.name;
        let name = if replies_with_name { format!("'{name}'") } else { name.clone() };
        return Err(Failure::Other(format!("ERR Library {name} already exists")));
    }
    kept.retain(|known| !is_new(known));
    check_names(&kept, &new)?;
    if kept.len() + new.len() > MOST {
        return Err(Failure::Other(format!("ERR the nodes keep {MOST} libraries; delete others")));
    }
    write(session, &table, &gone, &new)?;
    match new.first().filter(|_| replies_with_name) {
        Some(new) => reply.text(&new.library.name),
        None => reply.ok(),
    }
    Ok(())
}

/// Checks that no function of a new library has the same name as a function of another library.
fn check_names(kept: &[Loaded], new: &[Loaded]) -> Result<(), Failure> {
    for (place, loaded) in new.iter().enumerate() {
        for LibraryFunction { name, .. } in &loaded.library.functions {
            let mut others = kept.iter().chain(&new[..place]);
            if others.any(|other| other.function(name).is_some()) {
                return Err(Failure::Other(format!("ERR Function {name} already exists")));
            }
        }
    }
    Ok(())
}

/// Deletes the old libraries and writes the new ones in one transaction.
fn write(
    session: &mut Session,
    table: &RawTable,
    gone: &[String],
    new: &[Loaded],
) -> Result<(), Failure> {
    let records = new.iter().map(Loaded::to_bytes).collect::<Result<Vec<_>, _>>()?;
    // Use one transaction, so that no node ever sees a function duplicated or missing.
    let (receipt, ()) = table.transact(b"", |at: &mut Transaction| {
        for name in gone {
            at.delete(name.as_bytes())?;
        }
        for (Loaded { library, .. }, record) in new.iter().zip(&records) {
            at.put(library.name.as_bytes(), record, None)?;
        }
        Ok::<(), Failure>(())
    })?;
    if let Some(receipt) = receipt {
        session.wrote_to(table.clone(), receipt);
    }
    Ok(())
}

pub(crate) fn list(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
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
    let mut found = session.shared.libraries();
    // Redis compares the names of libraries without regard to case.
    found.retain(|loaded| {
        let name = loaded.library.name.to_ascii_lowercase();
        let matches =
            |pattern: &[u8]| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes());
        pattern.is_none_or(matches)
    });
    reply.array(found.len());
    for Loaded { library, source } in found {
        reply.map(if with_code { 4 } else { 3 });
        reply.text("library_name");
        reply.text(&library.name);
        reply.text("engine");
        reply.text("LUA");
        reply.text("functions");
        reply.array(library.functions.len());
        library.functions.iter().for_each(|function| describe(function, reply));
        if with_code {
            reply.text("library_code");
            reply.bulk(&source);
        }
    }
    Ok(Flow::Next)
}

fn describe(function: &LibraryFunction, reply: &mut Reply) {
    reply.map(3);
    reply.text("name");
    reply.text(&function.name);
    reply.text("description");
    match &function.description {
        Some(text) => reply.text(text),
        None => reply.null(),
    }
    reply.text("flags");
    reply.set(function.flags.len());
    function.flags.iter().for_each(|flag| reply.simple(flag));
}

pub(crate) fn dump(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let libraries = session.shared.libraries();
    reply.bulk(&rdb::encode_libraries(libraries.iter().map(|it| &it.source[..])));
    Ok(Flow::Next)
}

pub(crate) fn stats(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let (libraries, functions) = session.shared.function_counts();
    reply.map(2);
    // Report no running script, because functions may run on another node, the leader.
    reply.text("running_script");
    reply.null();
    reply.text("engines");
    reply.map(1);
    reply.text("LUA");
    reply.map(2);
    reply.text("libraries_count");
    reply.count(libraries);
    reply.text("functions_count");
    reply.count(functions);
    Ok(Flow::Next)
}

pub(crate) fn fcall(session: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    scripts::start_function(complete(session, args)?.args())
}

/// Returns an FCALL as the leader gets it: with the source of the library as the last word. If the
/// function only reads, the command is FCALL_RO.
pub(super) fn complete(session: &Session, args: Args<'_>) -> Result<Command, Failure> {
    let found = session.shared.library_with(args.at(1));
    let (source, only_reads) = found.ok_or_else(|| Failure::other("ERR Function not found"))?;
    // Checked before the source is added, which would count as an argument.
    scripts::parse(&source, args).map_err(|failure| match failure {
        Failure::NotInteger => Failure::other("ERR Bad number of keys provided"),
        other => other,
    })?;
    if !only_reads && args.at(0).eq_ignore_ascii_case(b"fcall_ro") {
        let text = "ERR Can not execute a script with write flag using *_ro command.";
        return Err(Failure::other(text));
    }
    let command: &[u8] = if only_reads { b"fcall_ro" } else { b"fcall" };
    Ok([command].into_iter().chain(args.from(1)).chain([&source[..]]).collect())
}

pub(crate) fn fcall_inside(
    transaction: &mut Transaction,
    caller: &Caller,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // The client's node appended the source, so that the leader needs no copy of the library.
    let source = args.at(args.len() - 1);
    let Script { keys, mut arguments, .. } = scripts::parse(source, args)?;
    // The last argument is the appended source, which the function must not see.
    arguments.pop();
    let script = Script { source, function: Some(args.at(1)), keys, arguments };
    let only_reads = args.at(0) == b"fcall_ro";
    scripts::run(transaction, caller, &script, only_reads, reply)
}
