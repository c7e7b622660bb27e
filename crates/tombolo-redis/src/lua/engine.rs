//! The Lua state of a thread, with the environment of scripts.
//!
//! The environment is read-only, so that successive scripts can share one state.

use std::{
    cell::{Cell, RefCell},
    hash::{BuildHasher, RandomState},
    rc::Rc,
    time::Duration,
};

use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value,
    VmState, chunk::ChunkMode,
};
use sha1::{Digest, Sha1};

use super::{
    bits,
    errors::{LIBRARY, SCRIPT, failure_text, is_reply, place, text, text_of, unless_error},
    json, limit, msgpack, pack, patterns, value,
};
use crate::protocol::{
    Args, Command, Protocol, REDIS_VERSION, REDIS_VERSION_NUMBER, Reply, precise,
};

/// Limit of the memory of one run in bytes, beside the room for its largest input.
const MEMORY: usize = 256 << 20;
/// A Lua state is reused for the next script only if it uses less memory than this.
const KEPT_MEMORY: usize = 4 << 20;
/// Number of Lua instructions between two checks of the time limit. A single instruction may copy
/// megabytes.
const STEP: u32 = 100;
pub(super) const WRONG_NAME: &str = "Library names can only contain letters, numbers, or \
                                     underscores(_) and must be at least one character long";

const PRELUDE: &str = include_str!("prelude.lua");

/// A script with its keys and arguments.
pub(crate) struct Script<'a> {
    pub(crate) source: &'a [u8],
    /// The function to call, if the source is a library.
    pub(crate) function: Option<&'a [u8]>,
    pub(crate) keys: Vec<&'a [u8]>,
    pub(crate) arguments: Vec<&'a [u8]>,
}

impl Script<'_> {
    /// Name of the source in error messages.
    pub(super) fn file(&self) -> &'static str {
        if self.function.is_some() { LIBRARY } else { SCRIPT }
    }
}

/// Executes a command of a script, and writes its reply. An error ends the script.
pub(crate) type Execute<'e> = dyn FnMut(Ask, Args<'_>, &mut Reply) -> Result<(), String> + 'e;

/// Purpose for which a script names a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ask {
    Run,
    /// Asks for a permission: the reply is 1 if the user may run the command, otherwise 0.
    Permission,
}

/// The SHA1 of a script in hexadecimal digits, which is its name.
pub fn sha1_of(source: &[u8]) -> String {
    Sha1::digest(source).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Calls `use_it` with this thread's Lua engine. Any script that it runs has this `time_limit`.
pub(super) fn with_engine<R>(
    time_limit: Option<Duration>,
    use_it: impl FnOnce(&Engine) -> mlua::Result<R>,
) -> Result<R, String> {
    let broken = |error: Error| format!("ERR {}", text_of(&error));
    let ready = READY.take();
    let engine = ready.map_or_else(Engine::new, Ok).map_err(broken)?;
    let _running = limit::Running::within(time_limit);
    let result = use_it(&engine);
    // Discard the engine after an aborted script, which may have left it in any state.
    if engine.lua.used_memory() < KEPT_MEMORY && limit::check().is_ok() {
        READY.set(Some(engine));
    }
    result.map_err(broken)
}

/// Outcome of a script.
pub(super) enum Ended {
    Replied,
    /// The source is not valid Lua. Contains the error reply.
    Invalid(String),
    /// The script raised an error. Contains the error's text and line.
    Failed(String, i64),
}

thread_local! {
    /// Cached engine for this thread's next script. Creating an engine takes longer than most
    /// scripts run.
    static READY: Cell<Option<Engine>> = const { Cell::new(None) };
}

/// A Lua state with the environment of scripts.
pub(super) struct Engine {
    pub(super) lua: Lua,
    /// Protocol version in which the running script receives replies.
    protocol: Rc<Cell<Protocol>>,
    /// Functions that the prelude uses.
    host: Table,
    /// Function of the prelude that runs a script.
    run: Function,
    /// Function of the prelude that runs a function of a library.
    run_function: Function,
    /// Function of the prelude that returns the functions of a library.
    pub(super) load_library: Function,
    restore_json: Box<dyn Fn()>,
}

impl Engine {
    fn new() -> mlua::Result<Engine> {
        // `io`, `os` and `package` are left out, so that scripts cannot reach the machine.
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        lua.set_memory_limit(MEMORY)?;
        let globals = lua.globals();
        patterns::install(&lua, &globals.get("string")?)?;
        let (json, restore_json) = json::library(&lua)?;
        globals.raw_set("cjson", json)?;
        globals.raw_set("cmsgpack", msgpack::library(&lua)?)?;
        globals.raw_set("struct", pack::library(&lua)?)?;
        globals.raw_set("bit", bits::library(&lua)?)?;
        // Only one node runs a script, so its random numbers need not be the same everywhere.
        let seed = RandomState::new().hash_one(0) as u32;
        globals.get::<Table>("math")?.get::<Function>("randomseed")?.call::<()>(seed)?;
        let protocol = Rc::new(Cell::new(Protocol::Resp2));
        let host = host(&lua, Rc::clone(&protocol))?;
        let prelude = lua.load(PRELUDE).set_name("=redis").set_mode(ChunkMode::Text);
        let (run, run_function, load_library) = prelude.call(&host)?;
        // The hook is for all threads of the state, because a script can run in a coroutine.
        let triggers = HookTriggers::new().every_nth_instruction(STEP);
        lua.set_global_hook(triggers, |_, _| limit::check().map(|()| VmState::Continue))?;
        let restore_json = Box::new(restore_json);
        Ok(Engine { lua, protocol, host, run, run_function, load_library, restore_json })
    }

    pub(super) fn run(
        &self,
        script: &Script<'_>,
        body: &[u8],
        execute: &mut Execute<'_>,
        reply: &mut Reply,
    ) -> mlua::Result<Ended> {
        let Engine { lua, protocol, .. } = self;
        protocol.set(Protocol::Resp2);
        // The previous script may have changed the settings of `cjson`.
        (self.restore_json)();
        let body = match compile(lua, body, script.file()) {
            Ok(body) => body,
            Err(text) => return Ok(Ended::Invalid(text)),
        };
        let largest_input = Cell::new(0);
        let make_room = |input: usize| {
            largest_input.set(input.max(largest_input.get()));
            // Lua collects garbage only when its memory has doubled.
            lua.set_memory_limit(MEMORY + 2 * largest_input.get()).map(drop)
        };
        make_room(script.keys.iter().chain(&script.arguments).map(|word| word.len()).sum())?;
        let keys = strings(lua, &script.keys)?;
        let arguments = strings(lua, &script.arguments)?;
        // `call` and `pcall` share `execute` through a `RefCell`. Only one of them runs at a time.
        let execute = RefCell::new(execute);
        let ask = |ask, lua: &Lua, words: MultiValue| {
            let reply = call(protocol.get(), ask, &words, &mut **execute.borrow_mut())?;
            make_room(reply.len())?;
            value::from_reply(lua, &mut reply.bytes())
        };
        let run = |lua: &Lua, words| ask(Ask::Run, lua, words);
        let permits = |lua: &Lua, words| {
            lua.convert::<i64>(unless_error(ask(Ask::Permission, lua, words)?)?).map(|it| it == 1)
        };
        // The functions are scoped, because they borrow this script's transaction.
        lua.scope(|scope| {
            let redis: Table = self.host.raw_get("redis")?;
            redis.raw_set("pcall", scope.create_function(run)?)?;
            let call = scope.create_function(|lua, words| unless_error(run(lua, words)?))?;
            redis.raw_set("call", call)?;
            redis.raw_set("acl_check_cmd", scope.create_function(permits)?)?;
            let (succeeded, result): (bool, Value) = match script.function {
                None => self.run.call((body, keys, arguments))?,
                Some(name) => {
                    let name = lua.create_string(name)?;
                    self.run_function.call((body, name, keys, arguments))?
                }
            };
            if succeeded {
                value::write(reply, &result, protocol.get(), 0)?;
                return Ok(Ended::Replied);
            }
            let (text, line) = failure_text(&result);
            Ok(Ended::Failed(text, line))
        })
    }
}

/// Makes the table of functions for the prelude.
fn host(lua: &Lua, protocol: Rc<Cell<Protocol>>) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    // `prelude.lua` builds the `redis` library from these values and functions.
    host.raw_set("version", REDIS_VERSION)?;
    host.raw_set("version_number", REDIS_VERSION_NUMBER)?;
    host.raw_set("wrong_name", WRONG_NAME)?;
    host.raw_set("check", lua.create_function(|_, ()| limit::check())?)?;
    host.raw_set("line", lua.create_function(|lua, ()| Ok(place(lua).1))?)?;
    let text = |_: &Lua, failure: Value| {
        let is_reply = failure.as_error().is_some_and(is_reply);
        Ok((text(&failure), is_reply))
    };
    host.raw_set("text", lua.create_function(text)?)?;
    host.raw_set("sha1hex", lua.create_function(|lua, text: Value| sha1hex(lua, text))?)?;
    let write_log = lua.create_function(|_, (level, line): (i64, LuaString)| {
        log(level, &line.to_string_lossy());
        Ok(())
    })?;
    host.raw_set("log", write_log)?;
    let set_protocol = lua.create_function(move |_, version: i64| {
        protocol.set(if version == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
        Ok(())
    })?;
    host.raw_set("set_protocol", set_protocol)?;
    Ok(host)
}

pub(super) fn compile(lua: &Lua, body: &[u8], file: &str) -> Result<Function, String> {
    // Accept only source text: Lua does not verify bytecode, which could corrupt memory.
    let chunk = lua.load(body).set_name(file).set_mode(ChunkMode::Text);
    chunk.into_function().map_err(|error| {
        let text = text_of(&error);
        format!("ERR Error compiling script (new function): {text}")
    })
}

fn strings(lua: &Lua, words: &[&[u8]]) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(words.len(), 0)?;
    words.iter().try_for_each(|word| table.raw_push(lua.create_string(word)?))?;
    Ok(table)
}

/// Executes a command for a script, and returns its reply.
fn call(
    protocol: Protocol,
    ask: Ask,
    words: &MultiValue,
    execute: &mut Execute<'_>,
) -> mlua::Result<Reply> {
    let mut reply = Reply::new(protocol);
    if words.is_empty() {
        // Return an error reply instead of raising a Lua error, because `pcall` must return it.
        reply.error("ERR Please specify at least one argument for this redis lib call");
        return Ok(reply);
    }
    let mut command = Command::default();
    for word in words {
        limit::check_output(command.size())?;
        match word {
            Value::String(text) => command.push(&text.as_bytes()),
            Value::Integer(number) => command.push(number.to_string().as_bytes()),
            Value::Number(number) => command.push(precise(*number).as_bytes()),
            _ => {
                reply.error("ERR Lua redis lib command arguments must be strings or integers");
                return Ok(reply);
            }
        }
    }
    execute(ask, command.args(), &mut reply).map_err(Error::runtime)?;
    Ok(reply)
}

fn sha1hex(lua: &Lua, text: Value) -> mlua::Result<String> {
    let text = lua.coerce_string(text)?;
    Ok(text.map_or_else(|| sha1_of(b""), |text| sha1_of(&text.as_bytes())))
}

/// Writes a line of a script into the log. The levels are those of Redis, from 0 to 3.
fn log(level: i64, line: &str) {
    // Escaped, so that a script cannot forge further lines.
    let line = line.escape_debug();
    match level {
        0 | 1 => tracing::debug!("script: {line}"),
        2 => tracing::info!("script: {line}"),
        _ => tracing::warn!("script: {line}"),
    }
}
