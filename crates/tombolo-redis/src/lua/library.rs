//! Validates a library of functions for `FUNCTION LOAD`.
//!
//! A library is Lua code that begins with a line such as `#!lua name=mylib`, and calls
//! `redis.register_function` for each of its functions. [`Library::load`] runs that code once, and
//! returns the names and flags of the functions. It stores nothing: the server stores the source,
//! and each engine loads it again when a function is called.

use mlua::{Error, LuaString, Table, Value};
use tombolo_data::Meter;

use super::compiler::{LibraryHeader, ScriptText};
use super::engine::{Engine, Purpose, with_engine};
use super::errors::failure_text;
use super::limit::{self, ScriptLimits, TIME_IS_OVER};
use crate::timeouts::LIBRARY_LOAD_TIMEOUT;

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
