//! The Lua state of a thread, and the steps that run a script in it.
//!
//! Creating a Lua state takes longer than most scripts run, so each thread keeps an [`Engine`] and
//! reuses it. [`run`] takes these steps:
//!
//! 1. [`with_engine`] takes the thread's engine, resets it, and sets its memory limit.
//! 2. [`Engine::compile`] finds the script's function in the cache, or compiles it.
//! 3. The *prelude*, the Lua code in `prelude.lua` that builds the sandbox, calls the function.
//!    Each `redis.call` arrives at [`RunState::call`], which passes the command to the executor's
//!    callback, and converts the reply for Lua.
//! 4. [`ReplyWriter`] converts the script's result to a reply.
//!
//! Invariant: a script cannot affect a later script through the engine. The global environment is
//! read-only, and all other state is reset before each run. The only exception is the variables of
//! a function library, which live on between calls, as in Redis.
//!
//! # Libraries of functions
//!
//! A library is Lua code that begins with a line such as `#!lua name=mylib`, and calls
//! `redis.register_function` for each of its functions. [`Library::load`] runs that code once, and
//! returns the names and flags of the functions. It stores nothing: the server stores the source,
//! and each engine loads it again when a function is called.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{
    Error, Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, LuaString, MultiValue, StdLib,
    Table, Value, VmState,
};
use scoped_tls_hkt::scoped_thread_local;
use sha1::{Digest, Sha1};
use tombolo_data::Meter;

use super::builtins::{self, Random};
use super::compiler::{
    FunctionCache, LibraryHeader, ScriptHeader, ScriptText, WRONG_NAME, compile,
};
use super::errors::{
    ErrorReply, current_location, failure_bytes, failure_text, is_reply, text, text_of,
};
use super::limit::{self, ScriptLimits, TIME_IS_OVER};
use super::value::{self, ReplyWriter, TypeFields, strings};
use super::{json, patterns};
use crate::protocol::{
    Args, Command, Failure, Protocol, REDIS_VERSION, REDIS_VERSION_NUMBER, ReplyBuffer,
    format_float, quoted,
};
use crate::timeouts::LIBRARY_LOAD_TIMEOUT;

/// A Lua state is reused for the next script only if it uses less memory than this.
const MAX_REUSED_MEMORY: usize = 8 << 20;

/// Bytes of garbage that a reused Lua state may hold, beyond what Lua's own collector tolerates.
const MAX_RETAINED_GARBAGE: usize = 128 << 10;

/// Size up to which the buffers for a script's commands are kept, in bytes.
const MAX_REUSED_BUFFER: usize = 64 << 10;

/// Maximum number of Lua instructions between two checks of the limits.
const MAX_HOOK_INTERVAL: usize = 200;

/// Maximum number of bytes that Lua instructions may copy between two checks of the limits. One
/// instruction can copy all of the script's memory, so a script with more memory is checked more
/// often.
const MAX_COPIED_BETWEEN_CHECKS: usize = 4 << 30;

/// Maximum length of a line that a script writes into the log, in bytes.
const MAX_LOG_LINE_LEN: usize = 4_096;

const PRELUDE: &str = include_str!("prelude.lua");

const PURE: &str = include_str!("pure.lua");

/// What an engine is used for. Conflict functions need a more restricted environment than the
/// scripts of clients, so a thread has one engine for each purpose.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Clients,
    Conflicts,
}

/// A script with its keys and arguments.
pub(crate) struct Script<'a> {
    pub(crate) text: ScriptText<'a>,
    /// The entire command, such as `FCALL name numkeys key… arg…`. Position 1 names the function of
    /// a library, and the keys begin at position 3.
    pub(crate) args: Args<'a>,
    /// Number of the keys.
    pub(crate) keys: usize,
    /// Seed of `math.random`.
    pub(crate) seed: u64,
}

/// The executor's callback, which executes a command of a script and writes its reply.
pub(crate) type Execute<'e> = dyn FnMut(CallKind, Args<'_>, &mut ReplyBuffer) + 'e;

scoped_thread_local!(static mut EXECUTE: for<'a> &'a mut Execute<'a>);

/// Why a script passes a command to the executor.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    Run,
    /// `redis.acl_check_cmd`: the reply is 1 if the user may run the command, and 0 otherwise.
    Permission,
}

/// The SHA1 of a script in hexadecimal digits, which is its name.
pub fn sha1_of(source: &[u8]) -> String {
    let mut digits = [[0; 2]; 20];
    for (pair, byte) in digits.iter_mut().zip(Sha1::digest(source)) {
        *pair = [byte >> 4, byte & 0xf].map(|digit| b"0123456789abcdef"[usize::from(digit)]);
    }
    String::from_utf8(digits.as_flattened().to_vec()).expect("digits are ASCII")
}

/// Calls `run_in_engine` with this thread's Lua engine, within `limits`. `input` is the size of the
/// script's text and arguments in bytes, for which the engine gets extra memory.
pub(super) fn with_engine<R>(
    purpose: Purpose,
    limits: &ScriptLimits<'_>,
    input: usize,
    run_in_engine: impl FnOnce(&Engine) -> mlua::Result<R>,
) -> Result<R, String> {
    limits.apply(|| {
        let run = || {
            let ready = IDLE_ENGINES.with(|ready| ready[purpose as usize].take());
            let engine = ready.map_or_else(|| Engine::new(purpose).map(Box::new), Ok)?;
            let result = engine.prepare(input).and_then(|()| run_in_engine(&engine));
            if engine.lua.used_memory() < MAX_REUSED_MEMORY && engine.drop_garbage().is_ok() {
                IDLE_ENGINES.with(|ready| ready[purpose as usize].set(Some(engine)));
            }
            result
        };
        let failed = |error: Error| format!("ERR {}", text_of(&error));
        run().map_err(failed).inspect_err(|text| limit::inspect_failure(text))
    })
}

/// Outcome of a script.
pub(super) enum ScriptOutcome {
    Replied,
    /// The script has not run, because its text is not valid Lua, or because the command only names
    /// a stored text that this node lacks.
    Invalid(Failure),
    /// The script raised an error. Contains the error's text and line.
    Failed(Vec<u8>, i64),
}

thread_local! {
    /// Cached engine for this thread's next script. Creating an engine takes longer than most
    /// scripts run.
    static IDLE_ENGINES: [Cell<Option<Box<Engine>>>; 2] = const { [const { Cell::new(None) }; 2] };
}

/// The state of the running script, which the Rust functions behind `redis.*` share.
#[derive(Default)]
struct RunState {
    /// Protocol version in which the script receives replies.
    protocol: Cell<Protocol>,
    /// Lua's memory usage when the script began, in bytes.
    before: Cell<usize>,
    /// Size of the largest input so far, in bytes. The inputs are the script's arguments and the
    /// replies of its commands.
    input: Cell<usize>,
    /// Number of instructions between two checks of the limits.
    step: Cell<usize>,
    /// The buffers of the previous `redis.call`, which the next one reuses.
    buffers: Cell<(Command, ReplyBuffer)>,
}

impl RunState {
    /// Sets Lua's memory limit for the current run, including memory for an input of `input` bytes.
    fn grant_memory(&self, lua: &Lua, input: usize) -> mlua::Result<()> {
        self.input.set(input);
        let grant = limit::grant(input)?;
        lua.set_memory_limit(self.before.get() + grant)?;
        let step = (MAX_COPIED_BETWEEN_CHECKS / grant).clamp(4, MAX_HOOK_INTERVAL);
        if self.step.get() == step { Ok(()) } else { self.set_check_interval(lua, step) }
    }

    /// Checks the limits after each `step` instructions from now on.
    fn set_check_interval(&self, lua: &Lua, step: usize) -> mlua::Result<()> {
        self.step.set(step);
        // The hook is for all threads of the state, because a script can run in a coroutine.
        let triggers = HookTriggers::new().every_nth_instruction(step as u32);
        lua.set_global_hook(triggers, |_, _| {
            limit::spend(limit::WORK_PER_CHECK).map(|()| VmState::Continue)
        })
    }

    /// Executes a command for a script, and returns its reply as a Lua value. An error reply
    /// becomes a Lua error if `raises` is true (`redis.call`), and a table otherwise
    /// (`redis.pcall`).
    fn call(
        &self,
        lua: &Lua,
        kind: CallKind,
        values: &MultiValue,
        raises: bool,
    ) -> mlua::Result<Value> {
        let (mut command, mut reply) = self.buffers.take();
        command.clear();
        reply.truncate(0);
        reply.protocol = self.protocol.get();
        // Invalid arguments give an error reply instead of a Lua error, because `redis.pcall` must
        // return that reply to the script.
        match gather(values, &mut command)? {
            Ok(()) => EXECUTE.with(|execute| execute(kind, command.args(), &mut reply)),
            Err(refusal) => reply.error(refusal),
        }
        limit::spend(limit::WORK_PER_CHECK / 4)?;
        if let [b'-', error @ .., b'\r', b'\n'] = reply.bytes()
            && raises
        {
            return Err(Error::external(ErrorReply(String::from_utf8_lossy(error).into_owned())));
        }
        if reply.len() > self.input.get().max(MAX_REUSED_BUFFER) {
            self.grant_memory(lua, reply.len())?;
        }
        let value = value::from_reply(lua, reply.bytes());
        if command.size() + reply.allocated_bytes() <= MAX_REUSED_BUFFER {
            self.buffers.set((command, reply));
        }
        value
    }
}

/// A Lua state with the environment of scripts.
pub(super) struct Engine {
    lua: Lua,
    state: Rc<RunState>,
    random: Random,
    restore_json: Box<dyn Fn()>,
    /// Lua's own `load`.
    load: Function,
    compiled: FunctionCache,
    type_fields: TypeFields,
    /// The read-only view of the global variables in which scripts run.
    environment: Table,
    /// Lua's memory after the last full collection, in bytes.
    live_bytes: Cell<usize>,
    /// The function in `prelude.lua` that runs a script.
    run: Function,
    /// The function in `prelude.lua` that runs a function of a library.
    run_function: Function,
    /// The function in `prelude.lua` that loads a library, and returns its functions.
    pub(super) load_library: Function,
}

impl Engine {
    fn new(purpose: Purpose) -> mlua::Result<Engine> {
        // Lua's `io`, `os` and `package` are left out, so that scripts cannot reach the machine.
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let globals = lua.globals();
        patterns::install(&lua, &globals.get("string")?)?;
        let random = Random::default();
        random.install(&lua, &globals.get("math")?)?;
        let (json, restore_json) = json::library(&lua, purpose == Purpose::Conflicts)?;
        globals.raw_set("cjson", json)?;
        globals.raw_set("cmsgpack", builtins::msgpack_library(&lua)?)?;
        globals.raw_set("struct", builtins::struct_library(&lua)?)?;
        globals.raw_set("bit", builtins::bit_library(&lua)?)?;
        let load: Function = globals.get("load")?;
        let state = Rc::<RunState>::default();
        let host = host(&lua, load.clone())?;
        add_commands(&lua, &host, &state)?;
        if purpose == Purpose::Conflicts {
            host.raw_set("restrict", lua.load(PURE).set_name("=redis").into_function()?)?;
        }
        let (environment, run, run_function, load_library) =
            lua.load(PRELUDE).set_name("=redis").call(host)?;
        let restore_json = Box::new(restore_json);
        let compiled = FunctionCache::default();
        Ok(Engine {
            type_fields: TypeFields::new(&lua)?,
            environment,
            live_bytes: Cell::new(lua.used_memory()),
            lua,
            state,
            random,
            restore_json,
            load,
            compiled,
            run,
            run_function,
            load_library,
        })
    }

    /// Collects the garbage of the last script, if there is much.
    ///
    /// Lua collects only while it runs. So the large arguments of a thread's last script would stay
    /// in memory until that thread runs further scripts. Lua's own collector lets the memory
    /// double, so small scripts never cause a collection here.
    fn drop_garbage(&self) -> mlua::Result<()> {
        if self.lua.used_memory() > 2 * self.live_bytes.get() + MAX_RETAINED_GARBAGE {
            // These two variables still refer to the arguments of the last script.
            self.lua.globals().raw_set("KEYS", Value::Nil)?;
            self.lua.globals().raw_set("ARGV", Value::Nil)?;
            self.lua.gc_collect()?;
            self.live_bytes.set(self.lua.used_memory());
        }
        Ok(())
    }

    /// Resets all that an earlier script can have changed.
    fn prepare(&self, input: usize) -> mlua::Result<()> {
        self.state.protocol.set(Protocol::Resp2);
        self.state.before.set(self.lua.used_memory());
        self.random.seed(0);
        (self.restore_json)();
        self.state.grant_memory(&self.lua, input)
    }

    /// Returns the function of a script or library, or the error reply.
    pub(super) fn compile(&self, text: ScriptText<'_>) -> mlua::Result<Result<Function, Failure>> {
        if let Some(function) = self.compiled.get(text) {
            return Ok(Ok(function));
        }
        let Some(full_text) = text.full_text() else { return Ok(Err(Failure::NeedsLongRun)) };
        let body = match text.is_library {
            true => LibraryHeader::parse(&full_text).map(|header| header.body),
            false => ScriptHeader::parse(&full_text).map(|header| header.body),
        };
        let body = match body {
            Ok(body) => body,
            Err(refusal) => return Ok(Err(Failure::Other(refusal))),
        };
        if text.text_of.is_some() {
            limit::allow_for_compiling();
            self.state.grant_memory(&self.lua, self.state.input.get() + body.len())?;
        }
        let compiled = compile(&self.lua, &self.load, body, text.file().as_bytes())?;
        let what = if text.is_library { "function" } else { "script (new function)" };
        if let Ok(function) = &compiled {
            // Let the function see the read-only globals of scripts. For a library, `prelude.lua`
            // sets another environment while the library loads.
            function.set_environment(self.environment.clone())?;
            self.compiled.insert(text, body.len(), function);
        }
        Ok(compiled.map_err(|why| Failure::Other(format!("ERR Error compiling {what}: {why}"))))
    }

    pub(super) fn run(
        &self,
        script: &Script<'_>,
        execute: &mut Execute<'_>,
        reply: &mut ReplyBuffer,
    ) -> mlua::Result<ScriptOutcome> {
        let lua = &self.lua;
        let body = match self.compile(script.text)? {
            Ok(body) => body,
            Err(failure) => return Ok(ScriptOutcome::Invalid(failure)),
        };
        self.random.seed(script.seed);
        let (keys, arguments) = value::with_memory_for(lua, script.args.size(), || {
            let keys = strings(lua, script.args.from(3).take(script.keys))?;
            Ok((keys, strings(lua, script.args.from(3 + script.keys))?))
        })?;
        let (succeeded, result): (bool, Value) =
            EXECUTE.set(execute, || match script.text.is_library {
                false => self.run.call((body, keys, arguments)),
                true => {
                    let name = lua.create_string(script.args.at(1))?;
                    // A library's variables live on between calls, until `FUNCTION LOAD` loads the
                    // library again. Only a reference to the stored library reveals such a reload,
                    // because the reference contains the library's version. So if the command has
                    // brought the full text instead, do not keep the variables.
                    let keeps_variables = script.text.text_of.is_some();
                    self.run_function.call((body, name, keys, arguments, keeps_variables))
                }
            })?;
        if !succeeded {
            let (text, line) = failure_bytes(&result);
            limit::inspect_failure(&String::from_utf8_lossy(&text));
            return Ok(ScriptOutcome::Failed(text, line));
        }
        let protocol = self.state.protocol.get();
        ReplyWriter { reply, protocol, fields: &self.type_fields }.write(&result, 0)?;
        Ok(ScriptOutcome::Replied)
    }

    /// Loads a library afresh, and calls one of its functions as a conflict function, within a
    /// budget of work and memory. Returns true and the result, or false and the error.
    pub(super) fn run_pure(
        &self,
        library: ScriptText<'_>,
        name: &str,
        key: &[u8],
        values: &[&[u8]],
        (work, memory): (u64, usize),
    ) -> mlua::Result<(bool, Value)> {
        let lua = &self.lua;
        let body = self.compile(library)?.map_err(Error::runtime)?;
        // Every node must reach the limits at the same point. So neither the garbage collector nor
        // the instruction count may depend on earlier calls.
        lua.gc_stop();
        lua.set_memory_limit(lua.used_memory() + memory)?;
        self.state.set_check_interval(lua, limit::WORK_PER_CHECK as usize)?;
        limit::allow_work(work);
        let keys = strings(lua, [key].into_iter())?;
        let ended =
            self.run_function.call((body, name, keys, strings(lua, values.iter().copied())?));
        lua.gc_restart();
        ended
    }
}

/// Makes the table of values and functions from which `prelude.lua` builds the environment.
fn host(lua: &Lua, load: Function) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    host.raw_set("version", REDIS_VERSION)?;
    host.raw_set("version_number", REDIS_VERSION_NUMBER)?;
    host.raw_set("wrong_name", WRONG_NAME)?;
    host.raw_set("spend", lua.create_function(|_, units: f64| limit::spend(units as u64))?)?;
    host.raw_set("is_stopped", lua.create_function(|_, ()| Ok(limit::is_stopped()))?)?;
    let clock = |_: &Lua, ()| Ok(limit::processor_time().as_secs_f64());
    host.raw_set("clock", lua.create_function(clock)?)?;
    let caught = |_: &Lua, failure: Value| {
        // Look for Lua's out-of-memory error, but not in a table: converting a table to text would
        // call its `__tostring`, which could run code of the script.
        if !failure.is_table() {
            limit::inspect_failure(&text(&failure));
        }
        limit::check()
    };
    host.raw_set("caught", lua.create_function(caught)?)?;
    host.raw_set("line", lua.create_function(|lua, ()| Ok(current_location(lua).1))?)?;
    let text = |_: &Lua, failure: Value| {
        let is_reply = failure.as_error().is_some_and(is_reply);
        Ok((text(&failure), is_reply))
    };
    host.raw_set("text", lua.create_function(text)?)?;
    host.raw_set("sha1hex", lua.create_function(|lua, text: Value| sha1hex(lua, text))?)?;
    let write_log = |_: &Lua, (level, line): (i64, LuaString)| {
        log(level, &quoted(&line.as_bytes(), MAX_LOG_LINE_LEN));
        limit::spend(16 * limit::WORK_PER_CHECK)
    };
    host.raw_set("log", lua.create_function(write_log)?)?;
    let compile = move |lua: &Lua, (body, name): (LuaString, LuaString)| match compile(
        lua,
        &load,
        &body.as_bytes(),
        &name.as_bytes(),
    )? {
        Ok(function) => function.into_lua_multi(lua),
        Err(text) => (Value::Nil, text).into_lua_multi(lua),
    };
    host.raw_set("compile", lua.create_function(compile)?)?;
    Ok(host)
}

/// Adds the functions that use the state of the running script.
fn add_commands(lua: &Lua, host: &Table, state: &Rc<RunState>) -> mlua::Result<()> {
    for (name, raises) in [("call", true), ("pcall", false)] {
        let run = Rc::clone(state);
        let call =
            move |lua: &Lua, values: MultiValue| run.call(lua, CallKind::Run, &values, raises);
        host.raw_set(name, lua.create_function(call)?)?;
    }
    let run = Rc::clone(state);
    let permits = move |lua: &Lua, values: MultiValue| {
        Ok(run.call(lua, CallKind::Permission, &values, true)?.as_i64() == Some(1))
    };
    host.raw_set("acl_check_cmd", lua.create_function(permits)?)?;
    let run = Rc::clone(state);
    let set_protocol = move |_: &Lua, version: i64| {
        run.protocol.set(if version == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
        Ok(())
    };
    host.raw_set("set_protocol", lua.create_function(set_protocol)?)?;
    let run = Rc::clone(state);
    let kibibytes = move |lua: &Lua, ()| {
        // Report only the memory that this script has added. If the garbage of earlier scripts was
        // collected meanwhile, Lua may use less than at the start, so lower the starting value.
        run.before.set(run.before.get().min(lua.used_memory()));
        Ok((lua.used_memory() - run.before.get()) as f64 / 1024.0)
    };
    host.raw_set("kibibytes", lua.create_function(kibibytes)?)
}

/// Appends the arguments of `redis.call` to `command`. The inner error is the reply for invalid
/// arguments.
fn gather(values: &MultiValue, command: &mut Command) -> mlua::Result<Result<(), &'static str>> {
    if values.is_empty() {
        return Ok(Err("ERR Please specify at least one argument for this redis lib call"));
    }
    for value in values {
        match value {
            Value::String(text) => {
                let text = text.as_bytes();
                limit::check_output(command.size().max(text.len()))?;
                command.push(&text);
            }
            Value::Integer(number) => command.push(itoa::Buffer::new().format(*number).as_bytes()),
            // The pattern also matches a negative zero, as from `math.ceil(-0.5)`.
            Value::Number(0.0) => command.push(b"0"),
            Value::Number(number) => command.push(format_float(*number).as_bytes()),
            _ => return Ok(Err("ERR Lua redis lib command arguments must be strings or integers")),
        }
    }
    Ok(Ok(()))
}

fn sha1hex(lua: &Lua, text: Value) -> mlua::Result<String> {
    let Some(text) = lua.coerce_string(text)? else { return Ok(sha1_of(b"")) };
    limit::spend(text.as_bytes().len() as u64 / 8)?;
    Ok(sha1_of(&text.as_bytes()))
}

/// Writes a line of a script into the log. The levels are those of Redis, from 0 to 3.
fn log(level: i64, line: &str) {
    match level {
        0 | 1 => tracing::debug!("script: {line}"),
        2 => tracing::info!("script: {line}"),
        _ => tracing::warn!("script: {line}"),
    }
}

// ---- Entry points -------------------------------------------------------------------------------

/// Estimated memory that Lua needs for a key or an argument besides its bytes.
const ARG_OVERHEAD: usize = 32;

/// Compiles a script without running it.
///
/// # Errors
///
/// The text of the error reply, if the script is not valid.
pub fn check(source: &[u8], limits: &ScriptLimits<'_>) -> Result<(), String> {
    let text = ScriptText { source, text_of: None, is_library: false };
    let compile =
        || with_engine(Purpose::Clients, limits, source.len(), |engine| engine.compile(text));
    limits.with_growing_memory(compile)?.map(drop).map_err(|failure| failure.to_string())
}

/// Runs a script once, and writes its reply.
///
/// # Errors
///
/// The error of the script, or [`Failure::NeedsLongRun`] if the command only names a stored text
/// that this node lacks. The server then repeats the command with the full text.
pub(crate) fn run(
    script: &Script<'_>,
    limits: &ScriptLimits<'_>,
    execute: &mut Execute<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), Failure> {
    let input = script.text.source.len() + script.args.size() + ARG_OVERHEAD * script.args.len();
    let ended =
        with_engine(Purpose::Clients, limits, input, |engine| engine.run(script, execute, reply));
    match ended.map_err(Failure::Other)? {
        ScriptOutcome::Replied => Ok(()),
        ScriptOutcome::Invalid(failure) => Err(failure),
        ScriptOutcome::Failed(text, line) => {
            let mut text = limits.ended_for().map_or(text, |reason| format!("ERR {reason}").into());
            let name = String::from_utf8_lossy(script.args.at(1));
            // A script has no name of its own: clients know it by its hash.
            let name = match script.text {
                ScriptText { is_library: true, .. } => name.into_owned(),
                ScriptText { text_of: Some(_), .. } => name.to_ascii_lowercase(),
                ScriptText { source, .. } => sha1_of(source),
            };
            text.extend(format!(" script: {name}, on {}:{line}.", script.text.file()).bytes());
            Err(Failure::Script(text))
        }
    }
}

// Libraries of functions.

/// The error of a library that exceeds [`LIBRARY_LOAD_TIMEOUT`].
const TIMEOUT_ERROR: &str = "ERR FUNCTION LOAD timeout";

/// Maximum number of functions in a library.
const MAX_FUNCTIONS: usize = 1_024;

/// Maximum length of a function's name, and of its description, in bytes.
const MAX_TEXT_LEN: usize = 4_096;

/// The flags that a function can have.
const FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// A library whose source is valid.
#[derive(Debug, PartialEq, Eq)]
pub struct Library {
    /// The name in the first line of the source.
    pub name: String,
    /// The functions, in the order of their registration.
    pub functions: Vec<LibraryFunction>,
}

/// A function that a library has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibraryFunction {
    /// The name by which FCALL calls the function.
    pub name: String,
    /// A text for FUNCTION LIST.
    pub description: Option<String>,
    /// Flags such as `no-writes`.
    pub flags: Vec<String>,
}

impl Library {
    /// Runs a library, so that it registers its functions. That can take half a second.
    ///
    /// # Errors
    ///
    /// The text of the error reply, if the library is not valid.
    pub fn load(source: &[u8], meter: Option<Meter>) -> Result<Library, String> {
        let header = LibraryHeader::parse(source)?;
        let limits = ScriptLimits::new(meter, Some(LIBRARY_LOAD_TIMEOUT), &|| false);
        let load = || {
            with_engine(Purpose::Clients, &limits, source.len(), |engine| {
                functions_of(engine, source)
            })
        };
        let functions = limits.with_growing_memory(load).flatten().map_err(|text| {
            if text.contains(TIME_IS_OVER) { TIMEOUT_ERROR.to_owned() } else { text }
        })?;
        if functions.is_empty() {
            return Err("ERR No functions registered".to_owned());
        }
        Ok(Library { name: header.name, functions })
    }

    /// Returns true if a library uses the variable `server`, Valkey's name for `redis`, while it
    /// loads. Redis lacks that variable, and would refuse the library. `source` must be a valid
    /// library.
    pub(crate) fn needs_name_server(source: &[u8]) -> bool {
        let Ok(LibraryHeader { body, .. }) = LibraryHeader::parse(source) else { return false };
        let without_name = [b"#!lua name=trial\nlocal server;", body].concat();
        // A timeout on a busy machine says nothing about the library, so only other errors count.
        Library::load(&without_name, None).is_err_and(|error| error != TIMEOUT_ERROR)
    }
}

fn functions_of(
    engine: &Engine,
    source: &[u8],
) -> mlua::Result<Result<Vec<LibraryFunction>, String>> {
    let body = match engine.compile(ScriptText { source, text_of: None, is_library: true })? {
        Ok(body) => body,
        Err(failure) => return Ok(Err(failure.to_string())),
    };
    // The library runs once, to register its functions. It cannot call commands.
    let (succeeded, result): (bool, Value) = engine.load_library.call(body)?;
    let Some(table) = result.as_table().filter(|_| succeeded) else {
        let text = failure_text(&result);
        limit::inspect_failure(&text);
        return Ok(Err(format!("ERR Error registering functions: {text}")));
    };
    if table.raw_len() > MAX_FUNCTIONS {
        return Ok(Err(format!(
            "ERR a library can have at most {MAX_FUNCTIONS} functions; split it"
        )));
    }
    let functions = table.sequence_values::<Table>().map(|function| described(&function?));
    functions.collect::<mlua::Result<_>>().map(Ok)
}

/// Reads the description of a registered function. The library may have changed that table after
/// registering it, so everything is checked again.
fn described(function: &Table) -> mlua::Result<LibraryFunction> {
    let text = |name: &str| match function.raw_get::<Option<LuaString>>(name)? {
        Some(text) if text.as_bytes().len() > MAX_TEXT_LEN => {
            Err(Error::runtime(format!("a {name} can have at most {MAX_TEXT_LEN} bytes")))
        }
        text => Ok(text.map(|text| text.to_string_lossy())),
    };
    let mut flags = Vec::new();
    let given: Option<Table> = function.raw_get("flags")?;
    for flag in given.iter().flat_map(Table::sequence_values::<Value>) {
        let flag = flag?;
        let known = FLAGS.into_iter().find(|known| flag.as_string().is_some_and(|it| it == known));
        let known = known
            .ok_or_else(|| Error::runtime("Error registering functions: ERR unknown flag given"))?;
        if !flags.iter().any(|earlier| earlier == known) {
            flags.push(known.to_owned());
        }
    }
    let name = text("function_name")?.unwrap_or_default();
    Ok(LibraryFunction { name, description: text("description")?, flags })
}

#[cfg(test)]
mod tests {
    use super::{Library, LibraryFunction};

    fn refusal(source: &str) -> String {
        Library::load(source.as_bytes(), None).unwrap_err()
    }

    #[test]
    fn a_library_names_its_functions() {
        let source = "#!lua name=\"mine\"\nlocal one = 1\n\
                      redis.register_function('f', function() return one end)\n\
                      redis.register_function{function_name='g', callback=function() end,\
                      description='reads', flags={'no-writes'}}";
        let function = |name: &str, description: Option<&str>, flags: &[&str]| LibraryFunction {
            name: name.to_owned(),
            description: description.map(str::to_owned),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        };
        let functions =
            vec![function("f", None, &[]), function("g", Some("reads"), &["no-writes"])];
        let library = Library { name: "mine".to_owned(), functions };
        assert_eq!(Library::load(source.as_bytes(), None), Ok(library));
    }

    #[test]
    fn wrong_libraries_are_refused_with_the_errors_of_redis() {
        let cases = [
            ("return 1", "Missing library metadata"),
            ("#!lua name=a", "Invalid library metadata"),
            ("#!lua\n", "Library name was not given"),
            ("#! name=a\n", "Engine '' not found"),
            ("#!js name=a\n", "Engine 'js' not found"),
            ("#!lua name=a b=c\n", "Invalid metadata value given: b=c"),
            ("#!lua name=a-b\n", "Library names can only contain"),
            ("#!lua name=a\nreturn 1", "No functions registered"),
            ("#!lua name=a\nbad code", "Error compiling function"),
            ("#!lua name=a\nx = 1", "Attempt to modify a readonly table"),
            ("#!lua name=a\nredis.call('ping')", "nonexistent global variable 'call'"),
            ("#!lua name=a\nwhile true do end", "FUNCTION LOAD timeout"),
        ];
        for (source, text) in cases {
            let refusal = refusal(source);
            assert!(refusal.starts_with("ERR ") && refusal.contains(text), "{source}: {refusal}");
        }
    }
}
