//! SYNC, which sends the numbered databases as a data file of Redis; and streams in dumps.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use serde_json::json;
use tombolo_redis::rdb::{Entry, Item, LEFT_OUT, ReadError, Reader};
use tombolo_server::resp::Settings;

use crate::support::redis::{Redis, is_wanted};
use crate::support::{Client, Server, cut, heal, pair, server, strict_trio, until, whole};

const LIBRARY: &str = "#!lua name=shop\nredis.register_function('one', function() return 1 end)";

/// Asks for an export as `redis-cli --rdb` does. Returns the mark that ends it.
fn begin(client: &mut Client) -> String {
    client.ask("replconf capa eof rdb-only 1", "+OK|");
    client.send("SYNC\r\n");
    let line = client.line();
    line.strip_prefix("$EOF:").unwrap_or_else(|| panic!("{line}")).to_owned()
}

/// The content of a file.
#[derive(Default, Debug)]
struct Content {
    /// The expiry and the items of each key.
    keys: BTreeMap<(u64, String), (Option<u64>, Vec<String>)>,
    libraries: Vec<Vec<u8>>,
    left_out: Vec<String>,
}

fn read(client: &mut Client, mark: &str) -> Result<Content, ReadError> {
    let stream = &mut client.stream;
    let mut file = Reader::open(&mut *stream)?;
    let mut content = Content::default();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    while let Some(entry) = file.next_entry()? {
        match entry {
            Entry::Key(key) => {
                let mut items = Vec::new();
                file.items(|item| {
                    items.push(match item {
                        Item::String(it) | Item::Element(it) | Item::Member(it) => text(it),
                        Item::Scored(name, score) => format!("{} {score}", text(name)),
                        Item::Field(name, it, at) => format!("{} {} {at:?}", text(name), text(it)),
                        Item::Stream(item) => format!("{item:?}"),
                    });
                    Ok::<(), ReadError>(())
                })?;
                let name = (key.database, text(&key.name));
                assert_eq!(content.keys.insert(name, (key.expires, items)), None);
            }
            Entry::Library(source) => content.libraries.push(source),
            Entry::Aux { name, value } if name == LEFT_OUT.as_bytes() => {
                content.left_out.push(text(&value));
            }
            _ => {}
        }
    }
    assert!(file.has_checksum());
    let mut rest = String::new();
    stream.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, mark);
    Ok(content)
}

fn export(client: &mut Client) -> Content {
    let mark = begin(client);
    read(client, &mark).unwrap()
}

fn run(client: &mut Client, lines: &str) {
    for line in lines.split(';') {
        let reply = client.call(line.trim());
        assert!(reply.get("error").is_none(), "{line}: {reply}");
    }
}

/// Writes 24 MB, which is more than the buffers of a connection hold.
fn fill(client: &mut Client, letter: char) {
    let script = format!("redis.call('set', KEYS[1], string.rep('{letter}', 240000))");
    (0..100).for_each(|key| run(client, &format!("eval \"{script}\" 1 {key}")));
}

#[test]
fn an_export_has_every_type_database_and_library_and_names_what_it_lacks() {
    let (server, mut client) = server();
    client.command(&[b"function", b"load", LIBRARY.as_bytes()]);
    assert_eq!(client.reply(), "shop");
    run(
        &mut client,
        "set text hello pxat 9000000000000; incrby counter 5; rpush list b a; select 15;
         sadd set x; zadd scores 1.5 m; pexpireat scores 9000000000001; hset hash f 1 g 2;
         hpexpireat hash 9000000000002 fields 1 g; xadd events 1-1 k v;
         tombolo create carts index 3; select 3; set cart 1;
         tombolo create other; select other; set lost 1",
    );
    let mut content = export(&mut server.connect());
    assert_eq!(content.keys.remove(&(15, "events".into())).unwrap().1.len(), 2);
    let keys = [
        (0, "counter", None, "5"),
        (0, "list", None, "b,a"),
        (0, "text", Some(9_000_000_000_000), "hello"),
        (3, "cart", None, "1"),
        (15, "hash", None, "f 1 None,g 2 Some(9000000000002)"),
        (15, "scores", Some(9_000_000_000_001), "m 1.5"),
        (15, "set", None, "x"),
    ];
    let found = content.keys.iter().map(|(key, it)| (key.0, &*key.1, it.0, it.1.join(",")));
    let keys = keys.map(|(database, key, expires, items)| (database, key, expires, items.into()));
    assert_eq!(found.collect::<Vec<_>>(), keys);
    assert_eq!(content.libraries, [LIBRARY.as_bytes()]);
    assert_eq!(content.left_out, ["table other: it has no number"]);

    client.ask("replconf rdb-filter-only functions", "+OK|");
    let content = export(&mut client);
    assert_eq!(content.libraries, [LIBRARY.as_bytes()]);
    assert!(content.keys.is_empty());
}

#[test]
fn of_two_libraries_with_one_function_an_export_has_one_and_names_the_other() {
    let servers = pair();
    let other = LIBRARY.replace("shop", "bank");
    cut(&servers);
    for (server, library) in servers.iter().zip([LIBRARY, &other]) {
        let mut client = server.connect();
        client.command(&[b"function", b"load", library.as_bytes()]);
        client.reply();
    }
    heal(&servers);
    let mut client = servers[0].connect();
    until("it has both", || client.call("function list").as_array().unwrap().len() == 2);
    let content = export(&mut client);
    assert_eq!(content.libraries, [LIBRARY.as_bytes()]);
    assert_eq!(content.left_out, ["library bank: another one has one too"]);
}

#[test]
fn an_export_is_of_one_moment_and_writers_do_not_wait_for_its_reader() {
    let (server, mut writer) = server();
    fill(&mut writer, 'a');
    let pushes = "for at = 1, 5000 do redis.call('rpush', 'jobs', at) end";
    run(&mut writer, &format!("select 1; eval \"{pushes}\" 0"));
    let mut reader = server.connect();
    // The invalidations of this client must not get into the file.
    run(&mut reader, "client tracking on bcast");
    reader.call("hello 3");
    let mark = begin(&mut reader);
    run(&mut writer, "lpop jobs 100; set new 1; select 0");
    fill(&mut writer, 'b');
    let mut keys = read(&mut reader, &mark).unwrap().keys;
    assert_eq!(keys.remove(&(1, "jobs".into())).unwrap().1.len(), 5_000);
    assert_eq!(keys.len(), 100);
    assert!(keys.values().all(|(_, items)| items[0] == "a".repeat(240_000)));
}

#[test]
fn an_export_needs_the_right_to_read_everything_until_its_end() {
    let (server, mut admin) = server();
    fill(&mut admin, 'a');
    let refused = ["~* +@all -sync", "~shop:* +@all", "%W~* +@all", "~* +@all db=0"];
    for (number, rules) in refused.into_iter().enumerate() {
        run(&mut admin, &format!("acl setuser u{number} on >p {rules}"));
        let mut client = server.connect_as(&format!("u{number}"), "p");
        client.ask("replconf capa eof rdb-only 1", "+OK|");
        client.refused("sync", &["NOPERM"]);
    }
    run(&mut admin, "acl setuser mover on >p %R~* +sync +replconf");
    assert_eq!(export(&mut server.connect_as("mover", "p")).keys.len(), 100);
    let mut client = server.connect_as("mover", "p");
    let mark = begin(&mut client);
    until("the file has begun", || client.stream.has_input(64));
    run(&mut admin, "acl setuser mover -sync");
    let keys = read(&mut client, &mark).map(|content| content.keys.len());
    assert!(matches!(keys, Err(ReadError::Truncated { .. })), "{keys:?}");
}

#[test]
fn replicas_transactions_and_a_crowd_of_exports_are_refused() {
    let (server, mut client) = server();
    fill(&mut client, 'a');
    client.ask("replconf capa eof capa psync2", "+OK|");
    client.refused("sync", &["no replicas", "tombolo export"]);
    run(&mut client, "replconf rdb-only 1; multi");
    client.refused("sync", &["transaction"]);
    run(&mut client, "discard");
    let mut crowd: Vec<Client> = (0..4).map(|_| server.connect()).collect();
    crowd.iter_mut().for_each(|it| drop(begin(it)));
    client.refused("sync", &["too many exports"]);
    drop(crowd);
    until("an export has a place again", || {
        client.send("sync\r\n");
        client.line().starts_with("$EOF:")
    });
}

#[test]
fn an_export_of_a_strict_table_has_every_answered_write_or_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let settings = Settings { ack_timeout: Duration::from_secs(1), ..Settings::default() };
    let servers = strict_trio(dir.path(), settings);
    for number in 1..=6 {
        assert_eq!(servers[number % 3].connect().call("incr n"), number);
        let keys = export(&mut servers[(number + 1) % 3].connect()).keys;
        assert_eq!(keys[&(0, "n".into())].1, [number.to_string()]);
    }
    for (at, name) in [(0, "n3"), (1, "n3"), (2, "n1"), (2, "n2")] {
        servers[at].node.admin().cut(name).unwrap();
    }
    until("the node is alone", || servers[2].node.status().links.is_empty());
    let mut client = servers[2].connect();
    client.ask("replconf capa eof rdb-only 1", "+OK|");
    client.refused("sync", &["TRYAGAIN", "strict table"]);
}

/// Makes a stream of several nodes, with a gap, two groups, and a pending entry that is deleted.
fn make_stream(client: &mut Client) {
    let adds = "for at = 1, 250 do redis.call('xadd', 's', at .. '-' .. at % 3, 'f' .. at % 2, at, \
                'long', string.rep('x', at % 7 * 40)) end";
    run(
        client,
        &format!(
            "eval \"{adds}\" 0; xgroup create s idle $; xgroup create s work 0;
             xreadgroup group work ada count 3 streams s >; xgroup createconsumer s work eve;
             xreadgroup group work bob count 2 streams s >; xclaim s work bob 0 1-1;
             xack s work 3-0; xdel s 2-2 250-1"
        ),
    );
}

fn carry(from: &mut Client, to: &mut Client, key: &str) {
    from.send("dump s\r\n");
    to.command(&[b"restore", key.as_bytes(), b"0", &from.bulk(), b"replace"]);
    to.expect("+OK\r\n");
}

#[test]
fn a_stream_keeps_its_groups_in_a_dump() {
    let servers = pair();
    let mut client = servers[1].connect();
    make_stream(&mut client);
    carry(&mut servers[0].connect(), &mut client, "copy");
    let full = "full count 0";
    let before = client.call(&format!("xinfo stream s {full}"));
    assert!(before.to_string().contains("eve"));
    assert_eq!(client.call(&format!("xinfo stream copy {full}")), before);
    // A stream without entries exists, too.
    run(&mut client, "xtrim s maxlen 0");
    carry(&mut servers[0].connect(), &mut client, "copy");
    client.refused("xadd copy 250-1 f v", &["equal or smaller"]);
}

#[test]
fn a_stream_of_redis_is_restored_with_its_groups() {
    if !is_wanted() {
        return;
    }
    let redis = Redis::start();
    let (_server, mut here) = server();
    let mut there = redis.connect();
    make_stream(&mut there);
    carry(&mut there, &mut here, "s");
    let next = "xreadgroup group work bob count 2 streams s >";
    let again = "xreadgroup group work ada streams s 0";
    for question in ["xrange s - +", "xinfo groups s", "xpending s work", next, again] {
        assert_eq!(here.call(question), there.call(question), "{question}");
    }
}

#[test]
fn a_dump_after_a_split_skips_no_entry_that_a_group_has_yet_to_deliver() {
    let servers = pair();
    let [mut one, mut two] = servers.each_ref().map(Server::connect);
    run(&mut one, "xgroup create s g 0 mkstream; xgroup createconsumer s g ada");
    cut(&servers);
    until("each side has a leader", || two.call("xadd s 1-1 from two") == "1-1");
    until("each side has a leader", || one.call("xadd s 2-1 from one") == "2-1");
    run(&mut one, "xreadgroup group g ada streams s >");
    run(&mut two, "xgroup delconsumer s g ada");
    heal(&servers);
    whole(&servers);
    until("the sides have merged", || one.call("xlen s") == 2);
    let (_other, mut other) = server();
    carry(&mut one, &mut other, "s");
    assert_eq!(other.call("xpending s g"), json!([1, "2-1", "2-1", [["ada", "1"]]]));
    let read = other.call("xreadgroup group g bob count 1 streams s >");
    assert_eq!(read, json!([["s", [["1-1", ["from", "two"]]]]]));
}

#[test]
fn the_export_for_each_server_has_all_or_names_what_it_lacks() {
    let server = Server::start(Settings::default());
    let mut client = server.connect();
    client.ask("hset h a 1 b 2", ":2|");
    client.call("hpexpireat h 4000000000000 fields 1 a");
    client.call("xadd log 1-1 a 1");
    client.call("xgroup create log all 0");
    client.call("xreadgroup group all ada streams log >");
    let library = LIBRARY.replace("redis", "server");
    client.command(&[b"function", b"load", library.as_bytes()]);
    assert_eq!(client.line(), "$4");
    let whole = export(&mut server.connect());
    for (name, has_expiry, has_library) in [
        ("redis-6.2", false, false),
        ("redis-7.0.15", false, false),
        ("redis-7.4", true, false),
        ("valkey-8.1", false, true),
        ("valkey", true, true),
    ] {
        let mut client = server.connect();
        client.ask(&format!("replconf rdb-for {name}"), "+OK|");
        let file = export(&mut client);
        let [hash, log] = ["h", "log"].map(|key| (0, key.to_owned()));
        assert_eq!(file.keys[&log].1.last(), whole.keys[&log].1.last(), "{name}");
        assert_eq!(file.keys[&hash] == whole.keys[&hash], has_expiry, "{name}");
        assert_eq!(file.libraries == whole.libraries, has_library, "{name}");
        assert_eq!(file.left_out.len(), usize::from(!has_expiry) + usize::from(!has_library));
    }
    server.connect().refused("replconf rdb-for redis-4.0", &["Redis 5 or later"]);
}
