//! Runs conflict functions: Lua functions that compute one value from the siblings of a key; see
//! rule "Siblings".
//!
//! For example, two sides of a partition have set `score` to 5 and to 7, and the function returns
//! the greater value. Every node runs the function for itself, so the nodes converge only if all
//! get the same result. Three things protect that:
//!
//! - The environment (`pure.lua`) has no data, clock, random numbers or memory addresses, and the
//!   library's variables are fresh for each call.
//! - The budget counts work instead of time, so a slow node decides as a fast one does.
//! - The function is called twice, and both results must be equal.
//!
//! A generous time limit remains, for work that the count cannot see. If a function fails or
//! exceeds a limit, the conflict stays unresolved.

use std::time::Duration;

use mlua::Value;

use super::compiler::ScriptText;
use super::engine::{Purpose, with_engine};
use super::errors::failure_text;
use super::limit::ScriptLimits;

/// The work that one call of a conflict function may do: a base amount, and an amount for each byte
/// of its input. A unit is about one Lua instruction.
const WORK_BUDGET: [u64; 2] = [1_000_000, 200];

/// The bytes that a call may allocate: a base amount, and an amount for each byte of its input. No
/// garbage is collected during the call.
const MEMORY_BUDGET: [usize; 2] = [32 << 20, 32];

/// The CPU time limit of one call of a conflict function, in nanoseconds: a base amount, and an
/// amount for each byte of its input. Normally [`WORK_BUDGET`] is used up long before. This limit
/// only matters if single instructions are slow, as `tonumber` is for megabytes of digits.
const TIME_BUDGET: [u64; 2] = [1_000_000_000, 10_000];

/// Maximum total size of a key and its values, in bytes.
const MAX_INPUT_BYTES: usize = 4 << 20;

/// Maximum number of characters of a function's error that are reported.
const MAX_ERROR_CHARS: usize = 500;

/// Calls the `function` of a `library` with a key and its concurrent values, the newest last.
/// Returns the value that replaces them, or `None` if the key is to be deleted.
///
/// As with `FCALL`, the function gets a table of keys and a table of arguments, which are the
/// values. It is called twice, to detect a result that is not deterministic.
///
/// # Errors
///
/// Why the conflict was not resolved, as a text that continues "the function …", such as "failed:
/// …".
pub fn resolve_conflict(
    library: &[u8],
    function: &str,
    key: &[u8],
    values: &[&[u8]],
) -> Result<Option<Vec<u8>>, String> {
    let input = key.len() + values.iter().map(|value| value.len()).sum::<usize>();
    if input > MAX_INPUT_BYTES {
        return Err(format!(
            "was not called, because the key and its values have {input} bytes, and the limit is \
             {MAX_INPUT_BYTES}"
        ));
    }
    let text = ScriptText { source: library, text_of: None, is_library: true };
    let budget = (
        WORK_BUDGET[0] + WORK_BUDGET[1] * input as u64,
        MEMORY_BUDGET[0] + MEMORY_BUDGET[1] * input,
    );
    let time = Duration::from_nanos(TIME_BUDGET[0] + TIME_BUDGET[1] * input as u64);
    let call = || {
        let limits = ScriptLimits::for_conflict(time);
        let called = with_engine(Purpose::Conflicts, &limits, library.len(), |engine| {
            let (succeeded, result) = engine.run_pure(text, function, key, values, budget)?;
            Ok(if succeeded { resolution(&result) } else { Err(failed(&failure_text(&result))) })
        });
        called.map_err(|text| failed(&text))?
    };
    let first = call()?;
    if call()? == first {
        Ok(first)
    } else {
        Err("is not deterministic: it returned two different results for the same input".to_owned())
    }
}

fn failed(text: &str) -> String {
    format!(
        "failed: {}",
        text.trim_start_matches("ERR ").chars().take(MAX_ERROR_CHARS).collect::<String>()
    )
}

fn resolution(result: &Value) -> Result<Option<Vec<u8>>, String> {
    let field = |name| result.as_table()?.raw_get::<Option<String>>(name).ok()?;
    match (result, field("err")) {
        (Value::String(value), _) => Ok(Some(value.as_bytes().to_vec())),
        (_, Some(error)) => Err(failed(&error)),
        _ if field("ok").as_deref() == Some("DELETE") => Ok(None),
        _ => Err(format!(
            "returned {}; it must return a string, or redis.status_reply('DELETE')",
            result.type_name()
        )),
    }
}

#[cfg(test)]
mod tests {
    fn decided(body: &str) -> Result<Option<String>, String> {
        let library = format!(
            "#!lua name=l\nlocal calls = 0\n\
             redis.register_function('f', function(keys, values) {body} end)"
        );
        let value = super::resolve_conflict(library.as_bytes(), "f", b"k", &[b"old", b"new"])?;
        Ok(value.map(|it| String::from_utf8(it).unwrap()))
    }

    #[test]
    fn results_depend_on_nothing_but_the_arguments() {
        let cases = [
            ("return keys[1] .. table.concat(values)", "koldnew"),
            ("calls = calls + 1 return tostring(calls)", "1"),
            ("return tostring({}) .. tostring(tostring)", "tablefunction"),
            (
                "return cjson.encode({z = 1, a = {y = 1, b = 2}, m = 3})",
                r#"{"a":{"b":2,"y":1},"m":3,"z":1}"#,
            ),
            ("local s = '' for k in pairs({z = 1, a = 1, 7}) do s = s .. k end return s", "1az"),
            ("local t = {z = 1, a = 1, m = 1} return next(t) .. next(t, 'a')", "am"),
        ];
        for (body, value) in cases {
            assert_eq!(decided(body), Ok(Some(value.to_owned())), "{body}");
        }
        assert_eq!(decided("return redis.status_reply('DELETE')"), Ok(None));
    }

    #[test]
    fn a_function_that_breaks_a_rule_says_which() {
        let cases = [
            ("", "returned nil"),
            ("return redis.error_reply('NO way')", "failed: NO way"),
            ("return redis.call('get', 'k')", "cannot use redis.call"),
            ("return tostring(math.random())", "cannot use math.random"),
            ("return tostring(os.clock())", "cannot use os.clock"),
            ("for _ in pairs({[{}] = 1}) do end", "whose keys are of the type table"),
            ("while true do pcall(function() while true do end end) end", "used up its budget"),
            ("local s = ('1'):rep(2^21) for _ = 1, 1e5 do tonumber(s) end", "CPU time"),
            ("local s = 'x' while true do s = s .. s end", "memory"),
            ("return ('a'):rep(1e4):find(('a-'):rep(30) .. 'b')", "used up its budget"),
        ];
        for (body, part) in cases {
            let cause = decided(body).unwrap_err();
            assert!(cause.contains(part), "{body}: {cause}");
            assert_eq!(decided("return 'next'"), Ok(Some("next".to_owned())), "after {body}");
        }
    }
}
