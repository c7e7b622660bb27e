//! Scripts in the executor: their sources, databases, permissions, limits and side effects.
//!
//! For example, a script that publishes a message, writes a key and then fails must leave neither
//! the write nor the message. `containment.rs` has the tests of the sandbox.

use std::time::Duration;

use tombolo_redis::{
    Call, CallHeader, CallResponse, ExecutorHost, ScriptSource, protocol::Failure, serve,
};

use crate::support::{Database, TABLE, command, quote, show};

fn eval(script: &str) -> String {
    format!("eval {} 0", quote(script.as_bytes()))
}

#[test]
fn a_script_that_fails_leaves_no_write_and_no_message() {
    let mut database = Database::new();
    let script = "redis.call('incr', 'n') redis.call('publish', 'c', 'm')";
    let lines = [&eval(script)[..], &eval(&format!("{script} error('no')")), "get n"];
    let (replies, side_effects) = database.call(&CallHeader::default(), &lines).unwrap();
    assert!(replies[1].starts_with("-ERR"));
    assert_eq!(replies[2], "$1 1 ");
    assert_eq!(side_effects.messages.len(), 1);
    assert_eq!(
        side_effects.command_counts,
        ["incr", "publish", "incr", "publish"].map(|name| (name.into(), 1))
    );
}

#[test]
fn named_scripts_come_with_their_sources() {
    let mut database = Database::new();
    assert_eq!(database.run("evalsha abc 0"), format!("-{} ", Failure::NoScript));
    assert_eq!(database.run("fcall f 0"), "-ERR Function not found ");
    let library = b"#!lua name=l\nredis.register_function('f', function(keys) \
                    return redis.call('incr', keys[1]) end)";
    let sources = vec![
        ScriptSource {
            name: b"abc",
            text: b"return redis.call('incr', 'n')",
            is_library: false,
            only_reads: false,
        },
        ScriptSource { name: b"f", text: library, is_library: true, only_reads: false },
    ];
    let header = CallHeader { sources, ..CallHeader::default() };
    let lines = ["evalsha abc 0", "fcall f 1 n", "evalsha_ro abc 0", "fcall_ro f 1 n"];
    let (replies, _) = database.call(&header, &lines).unwrap();
    assert_eq!(replies[..2], [":1 ", ":2 "]);
    assert!(replies[2].contains("Write commands are not allowed from read-only scripts"));
    assert!(replies[3].contains("with write flag using *_ro command"));
}

#[test]
fn a_function_and_a_script_may_have_the_same_name() {
    let library = b"#!lua name=l\nredis.register_function('abc', function() return 2 end)";
    let script =
        ScriptSource { name: b"abc", text: b"return 1", is_library: false, only_reads: false };
    let function = ScriptSource { text: library, is_library: true, ..script };
    let replies = |sources| {
        let header = CallHeader { sources, ..CallHeader::default() };
        Database::new().call(&header, &["evalsha abc 0", "fcall abc 0"]).unwrap().0
    };
    assert_eq!(replies(vec![script, function]), [":1 ", ":2 "]);
    assert_eq!(replies(vec![script]), [":1 ", "-ERR Function not found "]);
    assert_eq!(replies(vec![function]), [&format!("-{} ", Failure::NoScript), ":2 "]);
}

#[test]
fn whole_numbers_and_a_negative_zero_are_converted_as_in_redis() {
    let mut database = Database::new();
    database.run("zadd z 5 a");
    let cases = [
        ("return {double = 5}", "$1 5 "),
        ("redis.setresp(3) return redis.call('zscore', 'z', 'a')", "$1 5 "),
        ("return redis.call('incrby', 'n', math.ceil(-0.5))", ":0 "),
        ("return #cmsgpack.pack(math.ceil(-0.5))", ":1 "),
        ("return {2^63, -2^64}", "*2 :-9223372036854775808 :-9223372036854775808 "),
    ];
    for (script, reply) in cases {
        assert_eq!(database.run(&eval(script)), reply, "{script}");
    }
}

#[test]
fn status_and_error_replies_keep_bytes_that_are_not_utf8() {
    let mut database = Database::new();
    // The replies are shown with one character for each byte.
    let cases = [
        (r"return {ok = 'a\255\r\nb'}", "+a\u{ff}  b "),
        (r"return {err = 'a\255\r\nb'}", "-a\u{ff}  b "),
        (r"return {big_number = '1\255\n'}", "$3 1\u{ff}  "),
        (r"return redis.error_reply('a\255')", "-ERR a\u{ff} "),
        (r"error('a\255\r\nb')", "-ERR user_script:1: a\u{ff}  b script: "),
        (r"error({err = 'a\255'})", "-a\u{ff} script: "),
    ];
    for (script, start) in cases {
        let line = eval(script);
        for reply in [database.run(&line), database.exec(&[&line]).remove(0)] {
            assert!(reply.starts_with(start), "{script}: {reply}");
        }
    }
}

/// Returns the reply of a script that gets `input` as `ARGV[1]`.
fn run_with(script: &str, input: &[u8]) -> String {
    Database::new().run(&format!("{} {}", eval(script), quote(input)))
}

#[test]
fn cjson_decodes_what_redis_decodes() {
    let cases: [(&[u8], &[u8]); _] = [
        ("\"\u{10ff80}\u{10ffff}\"".as_bytes(), "\u{10ff80}\u{10ffff}".as_bytes()),
        (br#""\udbff\udfff""#, "\u{10ffff}".as_bytes()),
        (b"\" \xff\t\n \"", b" \xff\t\n "),
        (br#""\"\\\/\b\f\n\t\r \u0000\u00E9 x""#, b"\"\\/\x08\x0c\n\t\r \0\xc3\xa9 x"),
        (br#""""#, b""),
        (b" \t\r\nfalse ", b"false"),
        (b"01", b"1"),
        (b"+1", b"1"),
        (b"-0", b"-0"),
        (b"-.5", b"-0.5"),
        (b"1.e2", b"100"),
        (b"25E-1", b"2.5"),
        (b"-0x1F", b"-31"),
        (b"0x1.8p4", b"24"),
        (b"1e999", b"inf"),
        (b"-Infinity", b"-inf"),
        (b"NaN", b"nan"),
        (b"12\0x", b"12"),
    ];
    for (text, value) in cases {
        let reply = run_with("return tostring(cjson.decode(ARGV[1]))", text);
        assert_eq!(reply, format!("${} {} ", value.len(), show(value)), "{}", show(text));
    }
    let nested = br#" [ 1 , { "a" : [ true , null , { } ] } , "b" ] "#;
    let reply = run_with("return cjson.encode(cjson.decode(ARGV[1]))", nested);
    assert_eq!(reply, r#"$28 [1,{"a":[true,null,{}]},"b"] "#);
}

#[test]
fn cjson_refuses_what_redis_refuses() {
    let cases = [
        ("", "value but found T_END at character 1"),
        (".5", "value but found invalid token at character 1"),
        ("-", "value but found invalid number at character 1"),
        ("1e+", "the end but found invalid token at character 2"),
        ("0x", "the end but found invalid token at character 2"),
        ("nul", "value but found invalid token at character 1"),
        ("1 2", "the end but found T_NUMBER at character 3"),
        ("[1,]", "value but found T_ARR_END at character 4"),
        ("[1}", "comma or array end but found T_OBJ_END at character 3"),
        (r#"{"a":1,}"#, "object key string but found T_OBJ_END at character 8"),
        (r#"{"a" 1}"#, "colon but found T_NUMBER at character 6"),
        (r#"{"a":1]"#, "comma or object end but found T_ARR_END at character 7"),
        ("\"a\0b\"", "value but found unexpected end of string at character 3"),
        (r#""a\"#, "value but found invalid escape code at character 3"),
        (r#""\ud800""#, "value but found invalid unicode escape code at character 2"),
        (r#""\u+123""#, "value but found invalid unicode escape code at character 2"),
    ];
    for (text, error) in cases {
        let reply = run_with("return cjson.decode(ARGV[1])", text.as_bytes());
        assert!(reply.starts_with(&format!("-ERR user_script:1: Expected {error} ")), "{reply}");
    }
    let strict = "cjson.decode_invalid_numbers(false) return cjson.decode(ARGV[1])";
    for text in ["01", "-01", "+1", "0x1", "-inf", "nan"] {
        assert!(run_with(strict, text.as_bytes()).starts_with("-ERR"), "{text}");
    }
    assert_eq!(run_with(strict, b"-10.5"), ":-10 ");
}

#[test]
fn cjson_decodes_up_to_1000_nesting_levels() {
    let decode = |open: &str, close: &str, depth| {
        let text = format!("{}1{}", open.repeat(depth), close.repeat(depth));
        run_with("return type(cjson.decode(ARGV[1]))", text.as_bytes())
    };
    for (open, close) in [("[", "]"), (r#"{"a":"#, "}")] {
        assert_eq!(decode(open, close, 1_000), "$5 table ");
        assert!(decode(open, close, 1_001).contains("too many nested data structures (1001)"));
    }
}

#[test]
fn cmsgpack_unpacks_deeper_nesting_than_it_packs() {
    let script = "local value, depth = cmsgpack.unpack(ARGV[1]), 0 \
                  while value ~= 7 do value, depth = value[1], depth + 1 end return depth";
    // An array with one item, and a map with the one key 1.
    for level in [&b"\x91"[..], b"\x81\x01"] {
        let unpack = |depth| run_with(script, &[level.repeat(depth), vec![7]].concat());
        assert_eq!(unpack(100), ":100 ");
        // An unoptimised build reaches the stack limit before the depth limit.
        assert!(unpack(1_001).starts_with("-ERR"));
    }
}

#[test]
fn a_large_library_is_fetched_and_loaded_once() {
    let function = |at| format!("redis.register_function('f{at}', function() return {at} end)\n");
    let counter = "local calls = 0 redis.register_function('count', function(_, args) \
                   calls = calls + 1 assert(not args[1]) return calls end)\n";
    let text = format!("#!lua name=l\n{counter}{}", (0..1_000).map(function).collect::<String>());
    let fetches = std::cell::Cell::new(0);
    let text_of = &|reference: &[u8]| {
        fetches.set(fetches.get() + 1);
        (reference == b"\0known").then(|| text.clone().into_bytes())
    };
    let mut database = Database::new();
    let mut call = |text: &[u8], line: &str| {
        let sources =
            vec![ScriptSource { name: b"count", text, is_library: true, only_reads: false }];
        let mut call = Call::new(&CallHeader { sources, ..CallHeader::default() });
        call.push(command(line).args());
        let host = ExecutorHost { text_of, ..ExecutorHost::new(&TABLE) };
        let response = database.transact(|at| serve(at, &host, call.bytes()));
        CallResponse::parse(&response).map(|_| String::from_utf8_lossy(&response[..2]).into_owned())
    };
    let lines = ["fcall count 0", "fcall count 0", "fcall count 0 fails", "fcall count 0"];
    assert_eq!(lines.map(|line| call(b"\0known", line).unwrap()), [":1", ":2", "-E", ":1"]);
    assert_eq!(fetches.get(), 1);
    assert!(matches!(call(b"\0unknown", "fcall count 0"), Err(Failure::NeedsLongRun)));
}

#[test]
fn a_script_may_select_another_database_before_its_first_access() {
    let mut database = Database::new();
    let header = |table_database| CallHeader {
        table_database: Some(table_database),
        selected: Some(0),
        ..CallHeader::default()
    };
    let early = eval("redis.call('select', 3) pcall(redis.call, 'incr', 'n') return 7");
    assert!(matches!(database.call(&header(0), &[&early]), Err(Failure::OtherDatabase(3))));
    assert_eq!(database.call(&header(3), &[&early]).unwrap().0, [":7 "]);
    let late = eval("redis.call('incr', 'n') redis.call('select', 3) redis.call('incr', 'n')");
    assert!(database.execute(&header(0), &late).contains("can use only one database"));
    assert_eq!(database.run("get n"), "$1 1 ");
}

#[test]
fn the_commands_of_a_script_are_checked_and_noted() {
    let header =
        CallHeader { permissions: b"off (~a +get)", monitor_limit: 1, ..CallHeader::default() };
    let script = eval("redis.call('get', 'a') redis.call('get', 'a') redis.call('get', 'b')");
    let (replies, side_effects) = Database::new().call(&header, &[&script]).unwrap();
    assert!(replies[0].contains("ACL failure in script: No permissions to access a key"));
    assert_eq!(
        (&side_effects.denials[0].reason[..], &side_effects.denials[0].object[..]),
        ("key", &b"b"[..])
    );
    assert_eq!(side_effects.monitored.len(), 1);
    assert_eq!(side_effects.monitored[0].args, [&b"get"[..], b"a"]);
}

#[test]
fn a_script_is_ended_by_its_limits() {
    let mut database = Database::new();
    let header = CallHeader { time_limit: Some(Duration::from_millis(1)), ..CallHeader::default() };
    assert!(database.execute(&header, &eval("while true do end")).contains("took too long"));
    let header = CallHeader { max_reply: 1_000, ..CallHeader::default() };
    let huge = eval("local t = {1} for i = 1, 60 do t = {t, t} end return t");
    assert_eq!(database.execute(&header, &huge), format!("-{} ", Failure::ReplyTooLarge(1_000)));
}

/// Unpatched Lua hashes only every 32nd byte of these strings. They would all collide, and each
/// would be compared with all the others.
#[test]
fn long_strings_that_differ_in_few_bytes_do_not_collide() {
    let header = CallHeader { time_limit: Some(Duration::from_secs(4)), ..CallHeader::default() };
    let script = "local jobs, text = {}, ('x'):rep(1000) \
                  for id = 100001, 140000 do jobs[id] = text .. id .. '}' end return 1";
    assert_eq!(Database::new().execute(&header, &eval(script)), ":1 ");
}

#[test]
fn a_script_has_memory_for_a_large_reply() {
    let mut database = Database::new();
    database.run(&eval("for i = 1, 150 do redis.call('set', i, ('x'):rep(1e6) .. i) end"));
    let copy = "local keys = redis.call('keys', '*') local all = redis.call('mget', unpack(keys)) \
                for i = 1, 150 do all[150 + i] = all[i] .. 'y' end return #all";
    assert_eq!(database.run(&eval(copy)), ":300 ");
}

#[test]
fn unpack_has_the_limit_that_it_has_in_redis() {
    let mut database = Database::new();
    let push = "local t = {} for i = 1, 7999 do t[i] = 1 end \
                return redis.call('lpush', 'l', unpack(t))";
    assert_eq!(database.run(&eval(push)), ":7999 ");
    assert_eq!(database.run(&eval("return {unpack({1, 2, 3}, 2)}")), "*2 :2 :3 ");
    assert!(database.run(&eval("unpack({}, 0, 2147483647)")).contains("too many results"));
}

#[test]
fn the_library_bit_computes_with_32_bits() {
    let script = "return {bit.band(7, 6, 3), bit.lshift(1, 33), bit.arshift(-8, 1), \
                  bit.rshift(-1, 28), bit.ror(1, 1), bit.bnot(0), bit.tobit(2^32 + 5)}";
    assert_eq!(Database::new().run(&eval(script)), "*7 :2 :2 :-4 :15 :-2147483648 :-1 :5 ");
}

#[test]
fn a_blocking_command_does_not_wait_in_a_script() {
    let mut database = Database::new();
    database.run("rpush l a");
    let pop = eval("return {redis.call('blpop', 'l', 0), redis.call('blpop', 'l', 0), 1}");
    assert_eq!(database.run(&pop), "*3 *2 $1 l $1 a $-1 :1 ");
}

#[test]
fn scripts_have_what_came_after_redis_7_0() {
    let mut database = Database::new();
    let cases = [
        ("return {server == redis, server.REDIS_VERSION_NUM >= 0x070400}", "*2 :1 :1 "),
        ("local start = os.clock() while os.clock() == start do end return 1", ":1 "),
        ("return {redis.call('echo', 0.1), redis.call('echo', 1e20)}", "*2 $3 0.1 $5 1e+20 "),
        ("redis.call('zadd', 'z', 1.1, 'm') return redis.call('zscore', 'z', 'm')", "$3 1.1 "),
        ("for name in pairs(os) do return name end", "$5 clock "),
        ("return {double = 0.1}", "$3 0.1 "),
        ("return {big_number = '123'}", "$3 123 "),
        ("return {verbatim_string = {format = 'mkd', string = 'hi'}}", "$2 hi "),
        ("redis.log(redis.LOG_DEBUG, 'a', nil, true, 1) return 1", ":1 "),
    ];
    for (script, reply) in cases {
        assert_eq!(database.run(&eval(script)), reply, "{script}");
    }
    let text = b"#!lua name=l\nserver.register_function('f', function() \
                 return server.LOG_NOTICE end)";
    let sources = vec![ScriptSource { name: b"f", text, is_library: true, only_reads: false }];
    assert_eq!(
        database.execute(&CallHeader { sources, ..CallHeader::default() }, "fcall f 0"),
        ":2 "
    );
}
