//! Exports of the numbered databases as a Redis data file (`SYNC`), and streams in dumps.
//!
//! A test requests an export as `redis-cli --rdb` does, and parses the file into a [`Content`]. The
//! file must show one moment, while writers continue. Data that the RDB format cannot express, such
//! as leases and siblings, must be named in the file's notes instead of being lost silently.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use serde_json::json;
use tombolo_redis::rdb::{Entry, Item, LEFT_OUT, ReadError, Reader, WARNING};
use tombolo_server::resp::RespSettings;

use crate::backups::{backup, restore};
use crate::conflict_functions::{UNION, load};
use crate::conflicts::declared;
use crate::support::fleet::Fleet;
use crate::support::redis::{Redis, is_wanted};
use crate::support::{
    Client, Server, cut, heal, pair, server, strict_trio, until, wait_until_healthy,
};

const LIBRARY: &str = "#!lua name=shop\nredis.register_function('one', function() return 1 end)";

/// Requests an export as `redis-cli --rdb` does. Returns the mark that ends the file.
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
    warnings: Vec<String>,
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
            Entry::Aux { name, value } if name == WARNING.as_bytes() => {
                content.warnings.push(text(&value));
            }
            _ => {}
        }
    }
    assert!(file.has_checksum());
    drop(file);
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
    assert_eq!(content.left_out, ["table other: it has no database number"]);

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
    assert_eq!(content.left_out, ["library bank: another library also defines the function one"]);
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
fn an_export_needs_permission_to_read_everything_until_its_end() {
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
fn an_export_of_a_strict_table_has_every_acknowledged_write_or_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let servers = strict_trio(dir.path(), RespSettings::default());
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

/// Creates a stream that spans several RDB nodes, with a gap, two groups, and a pending entry that
/// was deleted.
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

fn copy_by_dump(from: &mut Client, to: &mut Client, key: &str) {
    from.send("dump s\r\n");
    to.command(&[b"restore", key.as_bytes(), b"0", &from.bulk(), b"replace"]);
    to.expect("+OK\r\n");
}

#[test]
fn a_stream_keeps_its_groups_in_a_dump() {
    let servers = pair();
    let mut client = servers[1].connect();
    make_stream(&mut client);
    copy_by_dump(&mut servers[0].connect(), &mut client, "copy");
    let full = "full count 0";
    let before = client.call(&format!("xinfo stream s {full}"));
    assert!(before.to_string().contains("eve"));
    assert_eq!(client.call(&format!("xinfo stream copy {full}")), before);
    // A stream without entries exists, too.
    run(&mut client, "xtrim s maxlen 0");
    copy_by_dump(&mut servers[0].connect(), &mut client, "copy");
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
    copy_by_dump(&mut there, &mut here, "s");
    let next = "xreadgroup group work bob count 2 streams s >";
    let again = "xreadgroup group work ada streams s 0";
    for question in ["xrange s - +", "xinfo groups s", "xpending s work", next, again] {
        assert_eq!(here.call(question), there.call(question), "{question}");
    }
}

#[test]
fn a_dump_after_a_partition_skips_no_entry_that_a_group_has_yet_to_deliver() {
    let servers = pair();
    let [mut one, mut two] = servers.each_ref().map(Server::connect);
    run(&mut one, "xgroup create s g 0 mkstream; xgroup createconsumer s g ada");
    cut(&servers);
    until("each side has a leader", || two.call("xadd s 1-1 from two") == "1-1");
    until("each side has a leader", || one.call("xadd s 2-1 from one") == "2-1");
    run(&mut one, "xreadgroup group g ada streams s >");
    run(&mut two, "xgroup delconsumer s g ada");
    heal(&servers);
    wait_until_healthy(&servers);
    until("the sides have merged", || one.call("xlen s") == 2);
    let (_other, mut other) = server();
    copy_by_dump(&mut one, &mut other, "s");
    assert_eq!(other.call("xpending s g"), json!([1, "2-1", "2-1", [["ada", "1"]]]));
    let read = other.call("xreadgroup group g bob count 1 streams s >");
    assert_eq!(read, json!([["s", [["1-1", ["from", "two"]]]]]));
}

#[test]
fn the_export_for_each_server_has_all_or_names_what_it_lacks() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    client.ask("hset h a 1 b 2", ":2|");
    client.call("hpexpireat h 4000000000000 fields 1 a");
    client.call("xadd log 1-1 a 1");
    client.call("xgroup create log all 0");
    client.call("xreadgroup group all ada streams log >");
    let library = LIBRARY.replace("redis", "server");
    client.command(&[b"function", b"load", library.as_bytes()]);
    assert_eq!(client.line(), "$4");
    let complete = export(&mut server.connect());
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
        assert_eq!(file.keys[&log].1.last(), complete.keys[&log].1.last(), "{name}");
        assert_eq!(file.keys[&hash] == complete.keys[&hash], has_expiry, "{name}");
        assert_eq!(file.libraries == complete.libraries, has_library, "{name}");
        assert_eq!(file.left_out.len(), usize::from(!has_expiry) + usize::from(!has_library));
    }
    server.connect().refused("replconf rdb-for redis-4.0", &["Redis 5 or later"]);
}

impl Content {
    /// Returns the keys of a database, each with its sorted items, as in `red=ada,bob`.
    fn database(&self, number: u64) -> Vec<String> {
        let keys = self.keys.iter().filter(|((database, _), _)| *database == number);
        let described = keys.map(|((_, key), (_, items))| {
            let mut items = items.clone();
            items.sort();
            format!("{key}={}", items.join(","))
        });
        described.collect()
    }

    fn expiry(&self, database: u64, key: &str) -> Option<u64> {
        self.keys[&(database, key.to_owned())].0
    }
}

/// Grants a lease. Returns its id, and the range in which its term ends.
fn grant(client: &mut Client, millis: u64) -> (String, std::ops::RangeInclusive<u64>) {
    let now = || tombolo_data::time::millis_at(tombolo_node::cluster_time()).0;
    let before = now();
    let id = client.call(&format!("tombolo lease grant {millis}")).as_str().unwrap().to_owned();
    // The table's clock can be a little ahead of the wall clock.
    (id, before + millis..=now() + millis + 1_000)
}

#[test]
fn an_export_has_each_key_of_a_bag_as_one_set() {
    let (server, mut client) = server();
    let adds = "for at = 1, 20000 do redis.call('sadd', 'large', at) end";
    run(
        &mut client,
        &format!("tombolo create teams kind bag index 4; select 4; eval \"{adds}\" 0"),
    );
    // The last key begins like the records of a collection, and the store keeps it in a page.
    for key in [&b"a"[..], b"a\0", b"a\0\0b", b"", b"\xffT\xff\x02\x01k"] {
        client.command(&[b"sadd", key, b"", b"x\0", b"y"]);
        client.expect(":3\r\n");
    }
    run(&mut client, "tombolo create items kind bag policy last_version(/v,per=/id) index 5");
    run(&mut client, "select 5");
    for object in [r#"{"id":1,"v":1}"#, r#"{"id":1,"v":2}"#, r#"{"id":2,"v":1}"#] {
        client.command(&[b"sadd", b"k", object.as_bytes()]);
        client.reply();
    }
    run(&mut client, "tombolo create rooms kind bag owner_down hide index 6; select 6");
    let [first, second, ended] = [0; 3].map(|_| grant(&mut client, 600_000).0);
    run(
        &mut client,
        &format!(
            "tombolo with {first} sadd lobby ada bob; tombolo with {second} sadd lobby ada;
             tombolo with {ended} sadd lobby eve; tombolo with {ended} sadd attic eve;
             tombolo lease revoke {ended}; tombolo with {first} sadd brief ada; pexpire brief 1"
        ),
    );
    until("the member has expired", || client.call("exists brief") == 0);

    let mut content = export(&mut server.connect());
    let (_, large) = content.keys.remove(&(4, "large".into())).unwrap();
    let mut numbers: Vec<u32> = large.iter().map(|member| member.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(1..=20_000));
    let keys = ["", "a", "a\0", "a\0\0b", "\u{fffd}T\u{fffd}\x02\x01k"];
    assert_eq!(content.database(4), keys.map(|key| format!("{key}=,x\0,y")));
    assert_eq!(content.database(5), [r#"k={"id":1,"v":2},{"id":2,"v":1}"#]);
    assert_eq!(content.database(6), ["lobby=ada,bob"]);
    assert_eq!((content.left_out.len(), content.warnings.len()), (0, 0));
}

#[test]
fn an_export_of_a_bag_is_of_one_moment() {
    let (server, mut writer) = server();
    fill(&mut writer, 'a');
    run(&mut writer, "tombolo create rooms kind bag owner_down hide index 4; select 4");
    let [(stays, _), (ends, _)] = [0; 2].map(|_| grant(&mut writer, 600_000));
    for room in 0..200 {
        run(&mut writer, &format!("tombolo with {stays} sadd room{room} ada bob"));
        run(&mut writer, &format!("tombolo with {ends} sadd room{room} eve"));
    }
    // The reader stalls in database 0, before the export reaches the bag.
    let mut reader = server.connect();
    let mark = begin(&mut reader);
    run(&mut writer, &format!("tombolo lease revoke {ends}"));
    for room in 0..100 {
        run(&mut writer, &format!("srem room{room} bob; sadd room{room} zoe; sadd new{room} zoe"));
    }
    let rooms = read(&mut reader, &mark).unwrap().database(4);
    assert_eq!(rooms.len(), 200);
    assert!(rooms.iter().all(|room| room.ends_with("=ada,bob,eve")), "{rooms:?}");
}

#[test]
fn leased_records_expire_in_an_export() {
    let (server, mut client) = server();
    run(&mut client, "tombolo create online owner_down hide index 4; select 4");
    let (lease, term) = grant(&mut client, 600_000);
    run(
        &mut client,
        &format!(
            "tombolo with {lease} mset plain 1 earlier 1 later 1; pexpire earlier 300000;
             pexpire later 900000"
        ),
    );
    let earlier = client.call("pexpiretime earlier").as_u64();
    run(&mut client, "tombolo create rooms kind bag owner_down hide index 5; select 5");
    let [(short, short_term), (long, long_term)] =
        [600_000, 900_000].map(|it| grant(&mut client, it));
    run(
        &mut client,
        &format!(
            "tombolo with {long} sadd both ada; tombolo with {short} sadd both ada bob;
             tombolo with {short} sadd one ada"
        ),
    );

    let content = export(&mut server.connect());
    assert_eq!(content.database(4), ["earlier=1", "later=1", "plain=1"]);
    assert_eq!(content.expiry(4, "earlier"), earlier);
    for (database, key, term) in
        [(4, "plain", &term), (4, "later", &term), (5, "one", &short_term), (5, "both", &long_term)]
    {
        assert!(term.contains(&content.expiry(database, key).unwrap()), "{key}");
    }
    assert_eq!((content.left_out.len(), content.warnings.len()), (0, 0));
}

/// Writes `older` and then `newer` to the key `k` on the two sides of a partition, and heals it.
fn write_both(servers: &[Server; 2], clients: &mut [Client; 2], [older, newer]: [&str; 2]) {
    cut(servers);
    for (client, value) in clients.iter_mut().zip([older, newer]) {
        client.command(&[b"set", b"k", value.as_bytes()]);
        client.expect("+OK\r\n");
        std::thread::sleep(Duration::from_millis(20));
    }
    heal(servers);
    wait_until_healthy(servers);
}

#[test]
fn an_export_names_lost_owners_expiries_and_siblings() {
    let (servers, mut clients) = declared("policy merge_only index 3");
    write_both(&servers, &mut clients, ["older", "newer"]);
    let [client, _] = &mut clients;
    until("both values are here", || client.call("tombolo siblings k")[1].is_object());
    run(client, "tombolo create online owner_down hide index 4; select 4; mset a 1 b 2");
    run(client, "set expires 3 px 600000");
    run(client, "tombolo create teams kind bag index 5; select 5");
    run(client, "sadd red ada bob eve; pexpire red 600000; sadd red zoe");

    let content = export(&mut servers[0].connect());
    assert_eq!(content.database(3), ["k=newer"]);
    assert_eq!(content.database(4), ["a=1", "b=2", "expires=3"]);
    assert_eq!(content.database(5), ["red=ada,bob,eve,zoe"]);
    assert_eq!([content.expiry(4, "a"), content.expiry(5, "red")], [None, None]);
    let [unresolved] = &content.left_out[..] else { panic!("{:?}", content.left_out) };
    assert!(unresolved.starts_with("table t: all but the newest value of 1 unresolved keys"));
    let [owned, members] = &content.warnings[..] else { panic!("{:?}", content.warnings) };
    assert!(owned.starts_with("table online: 2 records are tied to the node"), "{owned}");
    assert!(members.starts_with("table teams: 3 set members"), "{members}");

    // A server has no Rust resolver, so it exports the newest value, and adds a note about that.
    let resolve =
        |it| tombolo_node::TableConfig { policy: tombolo_node::Policy::Resolve("r".into()), ..it };
    tombolo_io::task::block_on(servers[0].node.admin().alter_with("t", resolve)).unwrap();
    assert_eq!(export(&mut servers[0].connect()).left_out, content.left_out);
}

#[test]
fn an_export_has_the_value_that_each_policy_shows() {
    let older = r#"{"v":2,"modified":2}"#;
    let newer = r#"{"v":1,"modified":1}"#;
    let cases = [
        ("policy newest", newer),
        ("policy last_writer_wins kind ordered_set", newer),
        ("policy last_version(/v)", older),
        ("policy last_modified", older),
    ];
    for (settings, expected) in cases {
        let (servers, mut clients) = declared(&format!("{settings} index 4"));
        write_both(&servers, &mut clients, [older, newer]);
        for (server, client) in servers.iter().zip(&mut clients) {
            until(settings, || client.call("get k") == expected);
            let content = export(&mut server.connect());
            assert_eq!(content.database(4), [format!("k={expected}")], "{settings}");
            assert_eq!(content.left_out, [""; 0], "{settings}");
        }
    }
}

#[test]
fn a_backup_and_an_export_have_the_result_of_the_function() {
    let fleet = Fleet::new("n1 n2 n3");
    let mut admin = fleet["n1"].connect();
    load(&mut admin, UNION);
    admin.ask("tombolo create t policy lua(union) index 4", "+OK|");
    let [mut one, mut two] = ["n1", "n2"].map(|name| fleet.database(name, 4));
    // No resolution is written while n3 is down, so the table keeps all siblings.
    fleet.isolate("n3");
    fleet.isolate("n1");
    one.ask("mset k a gone a bad a", "+OK|");
    std::thread::sleep(Duration::from_millis(20));
    two.ask("mset k b gone - bad !", "+OK|");
    fleet["n1"].node.admin().heal();
    fleet["n2"].node.admin().heal();
    let table = fleet["n1"].node.raw_table("t").unwrap();
    let has_both = |key: &str| table.siblings(key.as_bytes()).len() == 2;
    until("the sides have merged", || ["k", "gone", "bad"].into_iter().all(has_both));

    let content = export(&mut fleet["n1"].connect());
    assert_eq!(content.database(4), ["bad=!", "k=ab"]);
    assert!(content.left_out.concat().contains("1 unresolved keys"), "{:?}", content.left_out);
    let (other, mut client) = server();
    restore(&other, &backup(&fleet["n1"], Some("t")), Default::default());
    client.ask("select t", "+OK|");
    assert_eq!(client.call("mget k gone bad"), json!(["ab", null, "!"]));
}

#[test]
fn an_export_has_the_expiries_of_a_default_ttl() {
    let (server, mut client) = server();
    run(&mut client, "tombolo create codes ttl 600000 index 4; select 4; set k 1");
    let of_string = client.call("pexpiretime k").as_u64();
    run(&mut client, "tombolo create teams kind bag ttl 600000 index 5; select 5");
    run(&mut client, "sadd k ada; pexpire k 300000; sadd k bob");
    let of_last_member = client.call("pexpiretime k").as_u64();
    assert!(of_string.is_some() && of_last_member >= of_string);

    let content = export(&mut server.connect());
    assert_eq!([content.expiry(4, "k"), content.expiry(5, "k")], [of_string, of_last_member]);
    assert_eq!(content.database(5), ["k=ada,bob"]);
    assert_eq!((content.left_out.len(), content.warnings.len()), (0, 0));
}

#[test]
fn a_table_without_a_number_is_left_out_only_if_readers_see_a_record() {
    let (server, mut client) = server();
    let tables =
        [("online", "set", "owner_down hide"), ("rooms", "sadd", "kind bag owner_down hide")];
    for (name, write, options) in tables {
        client.ask(&format!("tombolo create {name} {options}\r\nselect {name}"), "+OK|+OK|");
        let lease = client.call("tombolo lease grant 3600000");
        let lease = lease.as_str().unwrap();
        // The table stores the grant of the lease, which readers do not see.
        assert_eq!(export(&mut server.connect()).left_out, [""; 0]);
        client.call(&format!("tombolo with {lease} {write} ada here"));
        let note = format!("table {name}: it has no database number");
        assert_eq!(export(&mut server.connect()).left_out, [note]);
        client.ask(&format!("tombolo lease revoke {lease}"), ":1|");
        assert_eq!(export(&mut server.connect()).left_out, [""; 0]);
    }
    client.ask("tombolo create hashes\r\nselect hashes\r\nhset h f v", "+OK|+OK|:1|");
    assert_eq!(export(&mut server.connect()).left_out, ["table hashes: it has no database number"]);
}

#[test]
fn the_hidden_records_of_a_node_that_is_down_do_not_count_as_left_out() {
    let (servers, mut clients) = declared("owner_down hide");
    clients[1].ask("set k v", "+OK|");
    until("n1 has the key", || clients[0].call("exists k") == 1);
    cut(&servers);
    until("the key is hidden", || clients[0].call("exists k") == 0);
    assert!(!servers[0].node.raw_table("t").unwrap().is_empty());
    assert_eq!(export(&mut servers[0].connect()).left_out, [""; 0]);
}

#[test]
fn an_export_names_a_hash_that_raced_with_an_alteration() {
    for options in ["ttl 3600000", "policy last_writer_wins", "owner_down hide"] {
        let (servers, mut clients) = declared("index 4");
        cut(&servers);
        clients[0].ask(&format!("tombolo alter t {options}"), "+OK|");
        clients[1].ask("hset h f v", ":1|");
        heal(&servers);
        wait_until_healthy(&servers);
        until("n1 has the hash", || !servers[0].node.raw_table("t").unwrap().is_empty());
        let content = export(&mut servers[0].connect());
        assert!(!content.keys.contains_key(&(4, "h".into())));
        assert_eq!(content.left_out.len(), 1, "{:?}", content.left_out);
    }
}
