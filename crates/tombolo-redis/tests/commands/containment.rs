//! No script can escape the Lua sandbox, exceed its limits, or affect a later script.
//!
//! A test that is named after a security advisory of Redis or Valkey, such as
//! `cve_2015_4335_bytecode`, tries the attack that the advisory describes.
//! `docs/reference/security.md` lists the advisories.

use std::cell::Cell;
use std::time::Duration;

use tombolo_redis::lua::{self, Library, ScriptLimits};
use tombolo_redis::{CallHeader, protocol::Protocol};

use crate::support::{Database, quote};

fn eval_in(protocol: Protocol, script: &str) -> String {
    let time_limit = Some(Duration::from_millis(300));
    let header = CallHeader { time_limit, protocol, ..CallHeader::default() };
    Database::new().execute(&header, &format!("eval {} 0", quote(script.as_bytes())))
}

/// Runs a script in this thread's Lua state, which the earlier scripts have used too.
fn eval(script: &str) -> String {
    eval_in(Protocol::Resp2, script)
}

#[track_caller]
fn fails(script: &str, part: &str) {
    let reply = eval(script);
    assert!(reply.starts_with('-') && reply.contains(part), "{script:.200}: {reply:.200}");
}

const ENDLESS: [&str; 8] = [
    "while true do end",
    "xpcall(function() while true do end end, function() while true do end end)",
    "xpcall(error, function() while true do end end) while true do end",
    "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
    "tostring(setmetatable({}, {__tostring = function() while true do end end}))",
    "return ('a'):rep(1e5):find(('a-'):rep(30) .. 'b')",
    "local t = {} for i = 1, 1e4 do t[i] = i end while true do table.insert(t, -1e7, 1) end",
    "while true do loadstring('return ' .. ('a and '):rep(120000) .. 'a') end",
];

#[test]
fn every_script_ends_at_its_time_limit() {
    for script in ENDLESS {
        let reply = eval(script);
        assert!(
            reply.contains("took too long") || reply.contains("too complex"),
            "{script}: {reply}"
        );
    }
    fails(&format!("local a return {}a", "a and ".repeat(400_000)), "took too long");
}

#[test]
fn long_lists_are_moved_as_lua_does_it() {
    for meta in ["nil", "{__index = error, __newindex = error}"] {
        let script = format!(
            "local t = {{}} for i = 1, 100 do t[i] = i end setmetatable(t, {meta}) \
             table.insert(t, 2, 0) return {{table.remove(t, 1), t[1], t[2], t[100], #t, \
             select('#', table.remove(t, -5))}}"
        );
        assert_eq!(eval(&script), "*6 :1 :0 :2 :100 :100 :0 ");
    }
}

#[test]
fn the_compiler_can_be_killed() {
    let polls = Cell::new(0);
    let is_killed = || polls.replace(polls.get() + 1) > 0;
    let limits = ScriptLimits::new(None, Some(Duration::from_secs(3_600)), &is_killed);
    let source = format!("local a return {}a", "a and ".repeat(400_000));
    assert!(lua::check(source.as_bytes(), &limits).unwrap_err().contains("killed"));
}

#[test]
fn nothing_that_a_script_does_is_seen_by_the_next() {
    let inspect = "math.random() return {#redis, #_G, #string, cjson.encode(1/3), \
                collectgarbage('setpause', 200), type(redis.call('get', 'none')), \
                math.random(1e9), tostring(rawget(_G, 1)), ('').x == nil}";
    let before = eval(inspect);
    for script in [
        "table.insert(redis, 'x')",
        "table.insert(_G, 'x')",
        "rawset(string, 1, 'x')",
        "table.sort(_G)",
        "cjson.encode_number_precision(2)",
        "collectgarbage('setpause', 0) collectgarbage('stop')",
        "redis.setresp(3)",
        "math.randomseed(7)",
    ] {
        eval(script);
        assert_eq!(eval(inspect), before, "{script}");
    }
}

#[test]
fn a_library_cannot_change_its_flags_after_they_were_checked() {
    let source = "#!lua name=l\nlocal flags = {'no-writes'} redis.register_function{\
                  function_name = 'f', callback = function() end, flags = flags} \
                  flags[1] = 'no-writes\\r\\n$3\\r\\n999'";
    assert!(Library::load(source.as_bytes(), None).unwrap_err().contains("unknown flag"));
}

#[test]
fn cve_2014_5461_many_parameters_of_a_variadic_function() {
    let names: Vec<_> = (0..190).map(|number| format!("p{number}")).collect();
    let script = format!(
        "local function f({}, ...) return 1 end return coroutine.wrap(f)()",
        names.join(", ")
    );
    assert_eq!(eval(&script), ":1 ");
}

#[test]
fn cve_2015_4335_bytecode() {
    let dump = "string.dump(function() return 1 end)";
    assert!(eval(&format!("return select(2, loadstring({dump}))")).contains("compiled code"));
    let read = format!(
        "local code = {dump} \
         return select(2, load(function() local it = code code = nil return it end))"
    );
    assert!(eval(&read).contains("compiled code"));
    fails("\x1bLuaQ", "compiled code");
}

#[test]
fn cve_2015_8080_and_2020_14147_sizes_in_formats_of_struct() {
    for size in ["2147483648", "4294967297", "99999999999999999999"] {
        fails(&format!("return struct.pack('>I{size}', 10)"), "ERR");
        fails(&format!("return struct.unpack('c{size}', 'x')"), "ERR");
    }
}

#[test]
fn cve_2018_11218_many_values_of_cmsgpack() {
    assert_eq!(
        eval("local t = {} for i = 1, 7000 do t[i] = 1 end return #cmsgpack.pack(unpack(t))"),
        ":7000 "
    );
    eval("return select('#', cmsgpack.unpack(('\\1'):rep(1e5)))");
    fails("return cmsgpack.unpack(('\\145'):rep(1e5))", "ERR");
}

#[test]
fn cve_2018_11219_offsets_of_struct() {
    for offset in ["0", "-1", "2^31", "2^63", "-2^63"] {
        fails(&format!("return struct.unpack('f', 'four', {offset})"), "ERR");
    }
    fails("return struct.unpack('bc0', '\\255')", "ERR");
}

#[test]
fn cve_2021_32626_deep_and_wide_values_on_the_stack() {
    eval("local t = {} t[1] = t return t");
    eval("local t = {} t.map = {[t] = t} return t");
    assert_eq!(
        eval("local t = {} for i = 1, 7000 do t[i] = i end return #redis.call('mget', unpack(t))"),
        ":7000 "
    );
}

#[test]
fn cve_2021_32672_there_is_no_debugger() {
    assert_eq!(eval("redis.debug('x') return redis.breakpoint()"), "$-1 ");
    fails("return debug", "nonexistent global");
}

#[test]
fn cve_2022_0543_no_library_reaches_the_machine() {
    for name in ["package", "require", "module", "io", "dofile", "loadfile", "print"] {
        fails(&format!("return {name}"), "nonexistent global");
    }
    assert_eq!(eval("return os.execute or os.exit or os.getenv or os.remove"), "$-1 ");
    fails("os.clock = 1", "readonly table");
    fails("select(2, pairs(os)).clock = 1", "readonly table");
    fails("server.call = 1", "readonly table");
}

#[test]
fn cve_2022_24735_no_code_is_left_for_another_user() {
    for script in [
        "redis.call = print",
        "tostring = 1",
        "rawset(_G, 'unpack', 1)",
        "setmetatable(_G, nil)",
        "getmetatable(_G).__index = {}",
        "cjson.encode = 1",
    ] {
        fails(script, "ERR");
    }
    assert_eq!(eval("return tostring(unpack{cjson.encode(1)})"), "$1 1 ");
}

#[test]
fn cve_2022_24736_a_script_cannot_close_its_own_text() {
    fails("end f = nil function g()", "Error compiling");
    fails("return 1 end, function() return 2", "Error compiling");
}

#[test]
fn cve_2022_24834_lengths_in_cjson_and_cmsgpack() {
    fails("return cmsgpack.unpack('\\219\\255\\255\\255\\255x')", "ERR");
    fails("return cmsgpack.unpack('\\221\\255\\255\\255\\255')", "ERR");
    fails(
        "local s, t = ('\\0'):rep(1e6), {} for i = 1, 1e3 do t[i] = s end return cjson.encode(t)",
        "ERR",
    );
}

#[test]
fn cve_2024_31449_the_width_of_tohex() {
    assert_eq!(eval("return bit.tohex(65535, -2147483648)"), "$8 0000FFFF ");
}

#[test]
fn cve_2024_46981_no_finalizer_and_no_tuning_of_the_collector() {
    fails("return newproxy(true)", "nonexistent global");
    let script = "local ran = 0 setmetatable({}, {__gc = function() ran = 1 end}) \
                  collectgarbage('setstepmul', 1) collectgarbage() return ran";
    assert_eq!(eval(script), ":0 ");
    assert_eq!(eval("return collectgarbage('setstepmul', 5)"), ":200 ");
    // The objects that the server provides must not reveal their metatables either.
    assert_eq!(eval("return type(getmetatable(cjson.null)) == 'table' and 1 or 0"), ":0 ");
}

#[test]
fn cve_2025_46817_ranges_of_unpack() {
    for range in [
        "0, 2147483647",
        "-2, 2147483647",
        "-2147483648, 0",
        "'0', '2147483647'",
        "0, 2^32 + 2^31 - 1",
    ] {
        fails(&format!("return {{unpack({{}}, {range})}}"), "too many results");
    }
}

#[test]
fn cve_2025_46818_metatables_and_environments_of_others() {
    for name in ["getfenv", "setfenv", "newproxy"] {
        fails(&format!("return {name}"), "nonexistent global");
    }
    for value in ["''", "nil", "1", "true", "pcall", "coroutine.create(function() end)"] {
        fails(&format!("getmetatable({value}).__index = function() return 1 end"), "ERR");
    }
}

#[test]
fn cve_2025_46819_long_delimiters() {
    // The count of `=` overflows at 2 GiB, which is beyond the limits of texts and of Lua's memory.
    fails("return loadstring('return [' .. ('='):rep(2^30) .. '[x]]')", "ERR");
    fails("return loadstring('return [' .. ('='):rep(7e7) .. '[x]]')", "ERR");
    assert_eq!(eval(&format!("return [{0}[x]{0}]", "=".repeat(10_000))), "$1 x ");
}

#[test]
fn cve_2025_49844_no_collection_while_the_parser_runs() {
    let script = "local at = 0 local f = load(function() at = at + 1 collectgarbage() \
                  return ({'local t = {} ', 'error(\"x\")'})[at] end, '=' .. ('n'):rep(20)) \
                  collectgarbage() for i = 1, 1e4 do local _ = ('m'):rep(18) .. i end \
                  return select(2, pcall(f))";
    assert!(eval(script).contains(&format!("{}:1: x", "n".repeat(20))));
}

#[test]
fn cve_2025_67733_no_text_forges_a_reply() {
    for script in [
        "return redis.error_reply('a\\r\\n+b')",
        "return redis.status_reply('a\\r\\n+b')",
        "return {{ok = 'a\\r\\n+b'}, {err = 'a\\0\\r\\n+b'}}",
        "error('a\\0\\r\\n+b')",
        "error({err = 'a\\r\\n+b'})",
        "return {big_number = '1\\r\\n+b'}",
        "return redis.pcall('a\\r\\n+b')",
    ] {
        // `show` turns a real line end into one space. A sanitised `\r\n` becomes two spaces, so
        // every `+b` must follow two spaces.
        let reply = eval_in(Protocol::Resp3, script);
        assert_eq!(
            reply.matches(" +b").count(),
            reply.matches("  +b").count(),
            "{script}: {reply}"
        );
    }
}

#[test]
fn cve_2026_23631_a_function_keeps_its_library_while_it_runs() {
    // The engine owns the compiled code, so that nothing can replace or free it meanwhile.
    let text = b"#!lua name=l\nredis.register_function('f', function() \
                 return redis.pcall('function', 'flush').err and 1 end)";
    let sources =
        vec![tombolo_redis::ScriptSource { name: b"f", text, is_library: true, only_reads: false }];
    assert_eq!(
        Database::new().execute(&CallHeader { sources, ..CallHeader::default() }, "fcall f 0"),
        ":1 "
    );
}
