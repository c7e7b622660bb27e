//! Lua scripts, functions and transactions: compared with Redis, across several nodes, and when
//! they fail.
//!
//! For example, a script that is loaded through n1 must be known on n2, and a script that fails or
//! exceeds a limit must leave no write behind. The tests of `tombolo-redis` cover the sandbox
//! itself.

use std::time::Duration;

use crate::support::{
    Client, Server,
    redis::{Redis, is_wanted, reply},
    trio, until,
};
use tombolo_server::resp::RespSettings;

/// Scripts whose replies must be those of Redis. Each gets the keys `a` and `b`, and the arguments
/// `1` and `two`.
const SCRIPTS: &[&str] = &[
    // Conversion of values.
    "return 'hello'",
    "return {KEYS[1], KEYS[2], ARGV[1], ARGV[2], #KEYS, #ARGV}",
    "return {1, 2.9, -2.9, true, false, 'x', {1, {2}}, nil, 3}",
    "return {ok = 'fine'}",
    "return {err = 'ERR no'}",
    "return {err = 'no code'}",
    "return {double = 3.5}",
    "return {map = {a = 1}}",
    "return 1e18",
    "return _G",
    "return",
    "return tostring(1e15) .. tostring(0.1) .. tostring(2^63)",
    "local a = {}; local b = {a}; a[1] = b; return 1",
    "redis.setresp(3); return redis.call('get', 'nothing')",
    "redis.setresp(3); return {true, false}",
    // Patterns.
    "local t = {} for k, v in ('a=1, b=2'):gmatch('(%w+)=(%w+)') do t[#t+1] = v .. k end return t",
    "local t = {} for a in ('^a b'):gmatch('^?%a*') do t[#t+1] = a end return t",
    "return #string.gsub(string.rep('ab', 1e5), 'b', 'cd')",
    "return {struct.unpack('>Lc0', struct.pack('>Lc0', 3, 'abc'))}",
    "return {cjson.new().encode({1}), redis.acl_check_cmd('get', 'a')}",
    // Commands.
    "return redis.call('set', KEYS[1], ARGV[1])",
    "return redis.call('get', KEYS[1])",
    "return {redis.call('incr', KEYS[1]), redis.call('incrby', KEYS[1], 10)}",
    "return redis.call('incrbyfloat', KEYS[1], 0.5)",
    "return redis.call('incr', KEYS[1])",
    "return redis.pcall('incr', KEYS[1])",
    "return redis.pcall('incr', KEYS[1]).err",
    "return type(redis.call('get', 'nothing'))",
    "return type(redis.call('set', KEYS[2], 'x').ok)",
    "return redis.call('mget', KEYS[1], 'nothing', KEYS[2])",
    "return redis.call('exists', KEYS[1], KEYS[2])",
    "return redis.call('del', KEYS[1], KEYS[2], 'nothing')",
    "return {redis.call('set', 'n', 9007199254740991), redis.call('get', 'n')}",
    "return {redis.call('set', 'n', 0.25), redis.call('get', 'n')}",
    "return {redis.call('set', 'n', 1e20), redis.call('get', 'n')}",
    "return {redis.call('set', 'e', 1, 'EX', 100), redis.call('ttl', 'e')}",
    "return {redis.call('expire', 'e', 50), redis.call('persist', 'e'), redis.call('ttl', 'e')}",
    "return redis.call('append', 'n', 'abc')",
    "return redis.call('setrange', 'n', 2, 'xyz') .. redis.call('get', 'n')",
    "return redis.call('getset', 'n', 'new')",
    "return redis.call('rename', 'n', 'm')",
    "return redis.call('set', 'm', 'x', 'NX')",
    "return redis.call('set', 'm', 'x', 'XX', 'GET')",
    "return redis.call('type', 'm')",
    "return redis.call('object', 'refcount', 'nothing')",
    "return redis.call('memory', 'usage', 'nothing')",
    "return redis.call('keys', 'm*')",
    "return redis.call('ping')",
    "return redis.call('echo', 'x')",
    "return #redis.call('time')",
    "return redis.call('select', 5)",
    "redis.call('select', 5); redis.call('set', 'k', ARGV[2]); return redis.call('get', 'k')",
    "return redis.call('get', 'k')",
    "redis.call('select', '5'); return redis.call('dbsize')",
    // Errors.
    "return redis.call('select', 16)",
    "return redis.call('select', 'x')",
    "return redis.call()",
    "return redis.call('nonsense')",
    "return redis.call('get')",
    "return redis.call('get', {})",
    "return redis.call('get', 'a', 'b')",
    "return redis.call('eval', 'return 1', 0)",
    "return redis.call('auth', 'x')",
    "return redis.call('multi')",
    "error('text')",
    "error({err = 'MINE text'})",
    "\n\nerror('in line three')",
    "local f = nil; f()",
    "return a",
    "a = 10",
    "this is no Lua",
    "return pcall(redis.call, 'nonsense')",
    "return {pcall(function() error('x') end)}",
    "return {pcall(function() error({err = 'X y'}) end)}",
    "return {pcall(function() return foo end)}",
    "return select(2, xpcall(function() error('x') end, function(e) return 'seen ' .. e end))",
    "return redis.error_reply('MY_CODE text')",
    "return redis.error_reply('text')",
    "return redis.error_reply('-MY_CODE text')",
    "return redis.error_reply('')",
    "return redis.error_reply()",
    "return redis.status_reply('MY_OK')",
    "return redis.status_reply(1)",
    "redis.sha1hex()",
    "redis.setresp(4)",
    "redis.log('x', 'x')",
    "redis.log('x')",
    "redis.set_repl(9)",
    "return {big_number = '12'}",
    "return {verbatim_string = {format = 'txt', string = 'hi'}}",
    // The protection of the environment.
    "setmetatable(_G, {})",
    "getmetatable(_G).__index = {}",
    "redis = function() end",
    "_G = {}",
    "redis.call = 1",
    "cjson.encode = 1",
    "bit.band = 1",
    "loadfile('x')",
    "print('x')",
    "return loadstring(string.dump(function() return 1 end))()",
    "return loadstring('return 1 + 1')()",
    "return io.open()",
    // Libraries.
    "return redis.sha1hex('Pizza & Mandolino')",
    "return cjson.encode({1, 2, 'x', true, cjson.null, 0.1, 1e20})",
    "return cjson.encode({a = {}})",
    "return cjson.encode({[1] = 1, [3] = 3})",
    "return cjson.encode({[1] = 1, [30] = 3})",
    "return cjson.encode('a\"/\\\\\\n\\0\\127é')",
    "return cjson.encode({x = 0 / 0})",
    "return cjson.encode({[false] = 1})",
    "return cjson.decode('[0.0, -5e3, \"x\", null, true, {\"a\": 1}]')",
    "return tostring(cjson.decode('[null]')[1])",
    "return cjson.decode('\"\\\\u00e9\\\\ud83d\\\\ude00\"')",
    "cjson.decode_max_depth(1); return {pcall(cjson.decode, '{\"a\": [1]}')}[1]",
    "return cmsgpack.pack(0.1, 'x', -1, 300, {1, 2}, {a = true}, nil)",
    "return {cmsgpack.unpack(cmsgpack.pack(1, 'x', {1, 2, {3}}))}",
    "return {cmsgpack.unpack_one(cmsgpack.pack('a', 'b'), 0)}",
    "return struct.pack('>I2i4bdc0s', 1, -2, 3, 0.5, 'abc', 'z')",
    "return {struct.unpack('>I2i4b', struct.pack('>I2i4b', 1, -2, 3))}",
    "return struct.size('I2i4')",
    "return {bit.band(12, 10), bit.bor(12, 10), bit.bxor(12, 10), bit.lshift(1, 31), bit.bnot(0)}",
    "return {bit.tohex(255), bit.tohex(255, -4), bit.rol(1, 33), bit.arshift(-8, 1)}",
    "math.randomseed(10); local n = math.random(); math.randomseed(10); return n == math.random()",
    // Scripts from real applications.
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "local n = redis.call('incr', KEYS[1]); if n == 1 then redis.call('expire', KEYS[1], 9) end \
     return {n, redis.call('pttl', KEYS[1]) > 0}",
    "#!lua\nreturn 1",
    "#!lua flags=no-writes\nreturn redis.call('set', 'x', 1)",
    "#!lua flags=no-writes\nreturn redis.call('publish', 'x', 1)",
    "#!lua flags=what\nreturn 1",
    "#!lua badger=data\nreturn 1",
    "#!other\nreturn 1",
];

fn eval(client: &mut Client, command: &str, script: &str) -> Vec<String> {
    let words = [command, script, "2", "a", "b", "1", "two"];
    client.command(&words.map(str::as_bytes));
    let mut parts = Vec::new();
    reply(client, &mut parts);
    parts
}

#[test]
fn every_script_replies_as_in_redis() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let mut model = redis.connect();
    let mut client = server.connect();
    let mut differences = Vec::new();
    for script in SCRIPTS {
        let expected = eval(&mut model, "eval", script);
        let got = eval(&mut client, "eval", script);
        if got != expected {
            differences.push(format!("{script}\n  Redis:   {expected:?}\n  Tombolo: {got:?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn clients(servers: &[Server; 3]) -> [Client; 3] {
    let mut clients = servers.each_ref().map(Server::connect);
    for client in &mut clients {
        until("the table is loaded", || client.call("dbsize").is_number());
    }
    clients
}

#[test]
fn a_script_is_known_on_every_node() {
    let servers = trio();
    let [mut one, mut two, mut three] = clients(&servers);
    one.refused("evalsha e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", &["NOSCRIPT"]);
    one.ask(
        r#"script load "return redis.call('incr', KEYS[1])""#,
        "$40|2bab3b661081db58bd2341920e0ba7cf5dc77b25|",
    );
    for (client, count) in [(&mut three, 1), (&mut two, 2), (&mut one, 3)] {
        client.ask("evalsha 2BAB3B661081DB58BD2341920E0BA7CF5DC77B25 1 n", &format!(":{count}|"));
    }
    two.ask("get n", "$1|3|");
    two.ask("script exists 2bab3b661081db58bd2341920e0ba7cf5dc77b25 x", "*2|:1|:0|");
    two.ask("script flush", "+OK|");
    three.refused("evalsha 2bab3b661081db58bd2341920e0ba7cf5dc77b25 1 n", &["NOSCRIPT"]);
}

#[test]
fn a_script_that_fails_or_takes_too_long_has_changed_nothing() {
    let short = RespSettings { ack_timeout: Duration::from_secs(4), ..RespSettings::default() };
    let server = Server::start(short);
    let mut client = server.connect();
    client.ask("set k before", "+OK|");
    client.refused(r#"eval "redis.call('set', 'k', 'x'); error('stop')" 0"#, &["stop"]);
    client.refused(r#"eval "redis.call('set', 'k', 'x'); while true do end" 0"#, &["too long"]);
    let stubborn = "while true do pcall(function() while true do end end) end";
    client.refused(&format!(r#"eval "redis.call('set', 'k', 'x'); {stubborn}" 0"#), &["too long"]);
    client.ask("get k", "$6|before|");
    client.ask("dbsize", ":1|");
    client.ask(r#"eval "return 'goes on'" 0"#, "$7|goes on|");
}

#[test]
fn a_message_of_a_script_comes_when_every_node_has_its_writes() {
    let servers = trio();
    let [mut one, mut two, mut three] = clients(&servers);
    three.ask("subscribe news", "*3|$9|subscribe|$4|news|:1|");
    let publish = "redis.call('set', KEYS[1], ARGV[1]); redis.call('publish', 'news', ARGV[1])";
    one.refused(&format!(r#"eval "{publish}; error('no')" 1 k lost"#), &["no"]);
    let mut reader = servers[2].connect();
    for number in 0..20 {
        let client = if number % 2 == 0 { &mut one } else { &mut two };
        let value = format!("v{number:02}");
        client.send(format!("eval \"{publish}\" 1 k {value}\r\n"));
        three.expect(format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$3\r\n{value}\r\n"));
        reader.ask("get k", &format!("$3|{value}|"));
        client.expect("$-1\r\n");
    }
    one.ask("multi", "+OK|");
    one.ask(&format!(r#"eval "{publish}; return 1" 1 k all"#), "+QUEUED|");
    one.ask("exec", "*1|:1|");
    three.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$3\r\nall\r\n");
}

#[test]
fn a_script_that_needs_too_much_memory_is_ended() {
    // A busy machine needs a long time to fill this much memory, so raise the time limit.
    let ack_timeout = Duration::from_secs(60);
    let server =
        Server::start(RespSettings { ack_timeout, max_reply: 1 << 20, ..RespSettings::default() });
    let mut client = server.connect();
    let grow = "local t = {}; while true do t[#t + 1] = ('x'):rep(1e7) .. #t end";
    client.refused(&format!(r#"eval "redis.call('set', 'k', 'x'); {grow}" 0"#), &["memory"]);
    client.ask("get k", "$-1|");
    let publish = "for _ = 1, 7 do redis.call('publish', 'c', ('x'):rep(1e6)) end";
    client.refused(&format!(r#"eval "redis.call('set', 'k', 'x'); {publish}" 0"#), &["limit"]);
    client.ask("get k", "$-1|");
}

#[test]
fn a_script_cannot_make_endless_texts_of_small_tables() {
    // A busy machine needs a long time to build the first 64 MiB, so raise the time limit.
    let long_timeout =
        RespSettings { ack_timeout: Duration::from_secs(60), ..RespSettings::default() };
    let server = Server::start(long_timeout);
    let mut client = server.connect();
    let nested = "local t = ('x'):rep(1e4); for _ = 1, 15 do t = {t, t} end";
    let flat = "local t = {}; local s = ('x'):rep(1e6); for i = 1, 100 do t[i] = s end";
    for (table, text) in [
        (nested, "cjson.encode(t)"),
        (nested, "cmsgpack.pack(t)"),
        (flat, "struct.pack(('s'):rep(100), unpack(t))"),
        (flat, "redis.call('del', unpack(t))"),
    ] {
        client.refused(&format!(r#"eval "{table}; return {text}" 0"#), &["over the limit"]);
    }
}

#[test]
fn exec_does_nothing_if_a_watched_key_changed_on_any_node() {
    let servers = trio();
    let [mut one, mut two, mut three] = clients(&servers);
    one.ask("set k 1", "+OK|");
    for client in [&mut one, &mut two] {
        client.ask("watch k", "+OK|");
    }
    three.ask("set k 1", "+OK|");
    for client in [&mut one, &mut two] {
        client.ask("multi", "+OK|");
        client.ask("incr k", "+QUEUED|");
        client.ask("exec", "*-1|");
        client.ask("get k", "$1|1|");
        client.ask("multi", "+OK|");
        client.ask("get k", "+QUEUED|");
        client.ask("exec", "*1|$1|1|");
    }
    two.ask("watch k other", "+OK|");
    two.ask("multi", "+OK|");
    two.ask("incr k", "+QUEUED|");
    two.ask("ping", "+QUEUED|");
    two.ask("mget k other", "+QUEUED|");
    two.ask("exec", "*3|:2|+PONG|*2|$1|2|$-1|");
    three.ask("get k", "$1|2|");
}

#[test]
fn watched_keys_of_several_databases_are_compared() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    let mut other = server.connect();
    for changes in [false, true] {
        client.ask("select 1", "+OK|");
        client.ask("watch k", "+OK|");
        client.ask("select 2", "+OK|");
        client.ask("watch k", "+OK|");
        if changes {
            other.ask("select 1", "+OK|");
            other.ask("set k 1", "+OK|");
        }
        client.ask("multi", "+OK|");
        client.ask("incr n", "+QUEUED|");
        client.ask("exec", if changes { "*-1|" } else { "*1|:1|" });
    }
}

#[test]
fn a_transaction_reports_how_values_are_stored() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("multi", "+OK|");
    for command in ["rpush list a", "object refcount list", "set text abc", "memory usage text"] {
        client.ask(command, "+QUEUED|");
    }
    let replies = client.call("exec");
    assert_eq!(replies[1], 1);
    assert!(replies[3].as_u64().unwrap() > 3);
}

#[test]
fn a_refused_command_makes_the_transaction_fail() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("multi", "+OK|");
    client.ask("set a 1", "+QUEUED|");
    client.refused("nonsense", &["unknown command"]);
    client.refused("get", &["wrong number of arguments"]);
    client.refused("exec", &["EXECABORT Transaction discarded because of previous errors."]);
    client.ask("get a", "$-1|");
    // As in Redis, an error of one command during `EXEC` does not undo the other commands.
    client.ask("multi", "+OK|");
    client.ask("set a x", "+QUEUED|");
    client.ask("incr a", "+QUEUED|");
    client.ask("set b 1", "+QUEUED|");
    client.ask("exec", "*3|+OK|-ERR value is not an integer or out of range|+OK|");
    client.ask("mget a b", "*2|$1|x|$1|1|");
}

#[test]
fn a_transaction_works_in_the_database_that_it_selects() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("multi", "+OK|");
    client.ask("select 5", "+QUEUED|");
    client.ask("set k five", "+QUEUED|");
    client.ask("select 0", "+QUEUED|");
    client.ask("ping", "+QUEUED|");
    client.ask("exec", "*4|+OK|+OK|+OK|+PONG|");
    client.ask("get k", "$-1|");
    client.ask("multi", "+OK|");
    client.ask("select 5", "+QUEUED|");
    client.ask("exec", "*1|+OK|");
    client.ask("get k", "$4|five|");
    // The `SELECT` in a transaction that is not executed has no effect.
    client.ask("multi", "+OK|");
    client.ask("select 0", "+QUEUED|");
    client.ask("discard", "+OK|");
    client.ask("get k", "$4|five|");
    client.ask("multi", "+OK|");
    client.ask("get k", "+QUEUED|");
    client.ask("select 0", "+QUEUED|");
    client.ask("get k", "+QUEUED|");
    client.ask("exec", "*3|$4|five|+OK|$-1|");
}

#[test]
fn a_script_works_in_one_database() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    let set = "redis.call('select', 3); redis.call('set', 'k', 'three')";
    client.refused(
        &format!(r#"eval "{set}; redis.call('select', 0); redis.call('set', 'k', 'zero')" 0"#),
        &["can use only one database"],
    );
    client.ask(&format!(r#"eval "{set}; redis.call('select', 0)" 0"#), "$-1|");
    client.ask("get k", "$-1|");
    client
        .ask(r#"eval_ro "redis.call('select', 3); return redis.call('get', 'k')" 0"#, "$5|three|");
}

const LIBRARY: &str = "#!lua name=lib\nlocal calls = 0\n\
    redis.register_function('write', function(keys, args) calls = calls + 1; \
    return redis.call('set', keys[1], args[1]) end)\n\
    redis.register_function{function_name='read', callback=function(keys) \
    return redis.call('get', keys[1]) end, flags={'no-writes'}, description='reads'}\n\
    redis.register_function('fail', function() error('stop') end)\n\
    redis.register_function('late', function() redis.register_function('x', print) end)";

/// Commands on libraries. `LIBRARY` stands for a library, `OTHER` for one with the same function,
/// and `BAD` for one that is not valid.
const CALLS: &[&str] = &[
    "fcall read 1 k",
    "function list",
    "function load LIBRARY",
    "function load LIBRARY",
    "function load REPLACE LIBRARY",
    "function load replace OTHER",
    "function load replace BAD",
    "function load nonsense LIBRARY",
    "fcall write 1 k v",
    "fcall READ 1 k",
    "fcall_ro read 1 k",
    "fcall_ro write 1 k v",
    "fcall fail 0",
    "fcall late 0",
    "fcall read x",
    "fcall read 2 k",
    "fcall read -1 k",
    "function list libraryname L* withcode",
    "function list libraryname x*",
    "function list nonsense",
    "function list libraryname",
    "function stats",
    "function delete nothing",
    "function delete lib",
    "fcall read 1 k",
    "function flush nonsense",
    "function flush sync",
    "function restore nonsense",
];

#[test]
fn functions_are_those_of_redis() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let server = Server::start(RespSettings::default());
    let mut both = [redis.connect(), server.connect()];
    for line in CALLS {
        let [expected, got] = both.each_mut().map(|client| {
            let word = |word| match word {
                "LIBRARY" => LIBRARY,
                "OTHER" => "#!lua name=other\nredis.register_function('read', function() end)",
                "BAD" => "#!lua name=other\nredis.register_function('x')",
                other => other,
            };
            client.command(&line.split(' ').map(|it| word(it).as_bytes()).collect::<Vec<_>>());
            let mut parts = Vec::new();
            reply(client, &mut parts);
            // Redis lists the functions in no defined order.
            if line.starts_with("function list") {
                parts.sort();
            }
            parts
        });
        assert_eq!(got, expected, "{line}");
    }
    for (from, to) in [(0, 1), (1, 0)] {
        both[from].command(&[b"function", b"load", b"replace", LIBRARY.as_bytes()]);
        both[from].expect("$3\r\nlib\r\n");
        both[from].command(&[b"function", b"dump"]);
        let dump = both[from].bulk();
        both[to].ask("function flush", "+OK|");
        both[to].command(&[b"function", b"restore", &dump]);
        both[to].expect("+OK\r\n");
        both[to].ask("fcall write 1 k restored", "+OK|");
    }
}

#[test]
fn a_function_is_known_on_every_node() {
    let servers = trio();
    let [mut one, mut two, mut three] = clients(&servers);
    three.command(&[b"function", b"load", LIBRARY.as_bytes()]);
    three.expect("$3\r\nlib\r\n");
    one.ask("fcall write 1 k one", "+OK|");
    two.ask("fcall read 1 k", "$3|one|");
    two.ask("multi", "+OK|");
    two.ask("fcall write 1 k two", "+QUEUED|");
    two.ask("fcall read 1 k", "+QUEUED|");
    two.ask("exec", "*2|+OK|$3|two|");
    one.ask("function delete lib", "+OK|");
    three.refused("fcall read 1 k", &["Function not found"]);
}

#[test]
fn a_library_that_is_loaded_again_begins_with_fresh_variables() {
    let counter = b"#!lua name=c\nlocal n = 0 \
                    redis.register_function('count', function() n = n + 1 return n end)";
    let servers = trio();
    for mut client in clients(&servers) {
        for _ in 0..3 {
            client.command(&[b"function", b"load", b"replace", counter]);
            client.expect("$1\r\nc\r\n");
            client.ask("fcall count 0", ":1|");
        }
    }
}

#[test]
fn no_library_function_escapes_the_limits_of_a_script() {
    let short = RespSettings { ack_timeout: Duration::from_secs(4), ..RespSettings::default() };
    let server = Server::start(short);
    let mut client = server.connect();
    let nested = "local t = {} for i = 1, 1e5 do t = {t} end";
    let cases = [
        ("string.find(('a'):rep(3e5), ('a?'):rep(3e5))", "too complex"),
        ("string.gsub(('a'):rep(200), ('a*'):rep(20) .. 'b', '')", "too long"),
        ("local function f() return ('a'):gsub('.', f) end f()", "stack overflow"),
        // These two scripts end at the depth limit or at the stack limit, depending on the build
        // profile.
        (&format!("cjson.encode_max_depth(1e9) {nested} cjson.encode(t)"), "ERR"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e6))", "ERR"),
    ];
    for (script, error) in cases {
        client.refused(&format!(r#"eval "{script}" 0"#), &[error]);
    }
    client.ask(r#"eval "return 'goes on'" 0"#, "$7|goes on|");
}

#[test]
fn no_range_of_indices_ends_or_stalls_the_node() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    let keys: Vec<String> = (0..30).map(|power| format!("[{}]=1", 1 << power)).collect();
    let sparse = format!("local t = {{{}}}", keys.join(","));
    for script in [
        "return {unpack({}, 0, 2147483647)}",
        "return {unpack({}, -2147483648, 2147483647)}",
        "return {unpack({}, '0', '2147483647')}",
        "return {unpack({}, 2^32, 2^32 + 2147483647)}",
        "return {unpack({}, 2^31, 0)}",
        "table.insert({}, -2147483647, 1)",
        &format!("{sparse} return {{unpack(t, -2^30)}}"),
        &format!("{sparse} table.insert(t, 1, 1)"),
        &format!("{sparse} table.remove(t, 1)"),
        &format!("{sparse} table.foreachi(t, math.randomseed)"),
    ] {
        client.refused(&format!(r#"eval "{script}" 0"#), &["too many"]);
    }
    let usual = "local t = {1, 3} table.insert(t, 2, 2) table.insert(t, 4) table.remove(t, 1)";
    client.ask(&format!(r#"eval "{usual} return {{unpack(t, 2)}}" 0"#), "*2|:3|:4|");
}

#[test]
fn a_record_stays_with_its_owner_when_a_script_changes_its_expiry() {
    let [one, two] = crate::support::pair();
    let mut owner = one.connect();
    owner.ask("tombolo create online policy newest owner_down hide", "+OK|");
    owner.ask("select online", "+OK|");
    owner.ask("set ada 1", "+OK|");
    let mut other = two.connect();
    other.ask("select online", "+OK|");
    let script = "redis.call('set', 'bob', 1) return redis.call('expire', 'ada', 900)";
    other.ask(&format!(r#"eval "{script}" 0"#), ":1|");
    drop(two);
    until("the records of the other node are hidden", || owner.call("get bob").is_null());
    owner.ask("get ada", "$1|1|");
}

#[test]
fn a_script_in_a_transaction_is_known_to_the_commands_after_it() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("multi", "+OK|");
    client.ask(r#"eval "return 1" 0"#, "+QUEUED|");
    client.ask("evalsha e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", "+QUEUED|");
    client.ask("exec", "*2|:1|:1|");
}
