//! Client leases, and bags, which Redis clients see as tables of sets.
//!
//! For example, a client takes a lease, and sends `TOMBOLO WITH id SADD lobby ada`. `ada` must stay
//! in the set while the lease is renewed, and disappear on all nodes when the lease ends. Several
//! leases can each own a *copy* of the same member, which then stays until its last copy is gone.
//! The tests cover that during partitions, and inside transactions and scripts.

use crate::conflicts::declared;
use crate::support::fleet::{Fleet, retry_until_ok};
use crate::support::{Client, Server, cut, heal, server, until, wait_until_healthy};
use serde_json::{Value, json};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use tombolo_io::task::sleep;
use tombolo_world::{apply, simulated};

const HIDES: &str = "owner_down hide";
const ROOMS: &str = "kind bag owner_down hide";

fn grant(client: &mut Client, millis: u64) -> String {
    let id = client.call(&format!("tombolo lease grant {millis}"));
    id.as_str().unwrap_or_else(|| panic!("{id}")).to_owned()
}

/// Returns the number of records of the table `t`, including hidden ones.
fn stored(server: &Server) -> usize {
    server.node.status().tables.into_iter().find(|table| table.name == "t").unwrap().records
}

/// Describes the table `t` of a node, with its leases and visible keys, for a failure message.
fn describe_stored(server: &Server) -> String {
    let status = server.node.status().tables.into_iter().find(|table| table.name == "t");
    let mut client = server.connect();
    let [_, leases, keys] = ["select t", "tombolo leases t", "keys *"].map(|it| client.call(it));
    format!("{status:?}, leases {leases}, keys {keys}")
}

#[track_caller]
fn shows(client: &mut Client, line: &str, expected: Value) {
    until(&format!("{line} is {expected}"), || client.call(line) == expected);
}

/// Renews a lease for some seconds.
fn renew(client: &mut Client, id: &str, seconds: u64) {
    for _ in 0..seconds * 4 {
        assert!(client.call(&format!("tombolo lease renew {id}")).is_i64());
        sleep(Duration::from_millis(250));
    }
}

#[test]
fn pipelined_revocations_are_forwarded_to_the_leader_in_batches() {
    const USERS: u64 = 300;
    let (servers, [mut leader, mut follower]) = declared(&format!("{HIDES} consistency ordered"));
    let kept = grant(&mut follower, 600_000);
    let mut commands = String::new();
    for user in 0..USERS {
        let id = grant(&mut follower, 600_000);
        follower.ask(&format!("tombolo with {id} set user:{user} here"), "+OK|");
        commands += &format!("tombolo lease revoke {id}\r\ntombolo lease renew {kept}\r\n");
    }
    let table = servers[0].node.raw_table("t").unwrap();
    let mut count_writes = || {
        leader.ask("set marker 1", "+OK|");
        table.last_write(b"marker").unwrap().sequence()
    };
    let before = count_writes();
    follower.send(commands + "exists user:0 user:299\r\n");
    for _ in 0..USERS {
        assert_eq!(follower.reply(), 1);
        assert_eq!(follower.reply(), 600_000);
    }
    assert_eq!(follower.reply(), 0);
    // Each revocation deletes a grant and a term. A batch writes the term of `kept` only once.
    let renewals = count_writes() - before - 2 * USERS;
    assert!(renewals < USERS / 3, "{renewals} batches");
    follower.ask(&format!("tombolo lease revoke {kept}"), ":1|");
    let wait = || until("only the marker is stored", || servers.iter().all(|it| stored(it) == 1));
    if catch_unwind(AssertUnwindSafe(wait)).is_err() {
        panic!("{:#?}", servers.iter().map(describe_stored).collect::<Vec<_>>());
    }
}

#[apply(simulated)]
fn a_revocation_just_before_exec_breaks_the_watch_of_a_leased_key() {
    for consistency in ["eventual", "ordered"] {
        let (_servers, clients) = declared(&format!("{HIDES} consistency {consistency}"));
        for mut client in clients {
            let id = grant(&mut client, 600_000);
            client.ask(&format!("tombolo with {id} set ada here"), "+OK|");
            client.ask("watch ada", "+OK|");
            let pipeline = format!("tombolo lease revoke {id}\r\nmulti\r\nset out 1\r\nexec");
            client.ask(&pipeline, ":1|+OK|+QUEUED|_|");
            client.ask("exists out", ":0|");
        }
    }
}

#[apply(simulated)]
fn records_last_as_long_as_their_lease_and_leave_nothing() {
    for consistency in ["eventual", "ordered"] {
        let (servers, [mut one, mut two]) = declared(&format!("{HIDES} consistency {consistency}"));
        let id = grant(&mut two, 1_000);
        two.ask(&format!("tombolo with {id} mset a 1 b 2 c 3"), "+OK|");
        two.ask(&format!("tombolo with {id} incrby a 4"), ":5|");
        two.ask("set c mine", "+OK|");
        shows(&mut one, "mget a b c", json!(["5", "2", "mine"]));
        renew(&mut one, &id, 3);
        two.ask("dbsize", ":3|");
        assert_eq!(two.call("keys *").as_array().unwrap().len(), 3);
        sleep(Duration::from_millis(1_200));
        for client in [&mut one, &mut two] {
            assert_eq!(client.call("mget a b c"), json!([null, null, "mine"]));
            client.ask("dbsize", ":1|");
            client.ask(&format!("tombolo lease ttl {id}"), ":-2|");
            client
                .refused(&format!("tombolo lease renew {id}"), &["NOLEASE", "acquire a new lease"]);
            client.refused(&format!("tombolo with {id} set a 1"), &["NOLEASE"]);
        }
        until("only c is stored", || servers.iter().all(|it| stored(it) == 1));
    }
}

#[apply(simulated)]
fn the_other_side_hides_the_records_and_notifies_its_clients() {
    let (servers, [mut near, mut far]) = declared(&format!("{HIDES} index 4"));
    let id = grant(&mut near, 1_000);
    near.ask(&format!("tombolo with {id} set ada here"), "+OK|");
    near.ask("config set notify-keyspace-events KA", "+OK|");
    renew(&mut near, &id, 2);
    let mut subscriber = servers[1].connect();
    subscriber.call("psubscribe __keyspace@*");
    far.ask("client tracking on", "+OK|");
    far.ask("get ada", "$4|here|");
    cut(&servers);
    renew(&mut near, &id, 8);
    assert_eq!(subscriber.reply()[3], "expired");
    assert_eq!(far.reply(), json!(["invalidate", ["ada"]]));
    far.ask("get ada", "_|");
    heal(&servers);
    renew(&mut near, &id, 8);
    assert_eq!(far.reply(), json!(["invalidate", ["ada"]]));
    far.ask("get ada", "$4|here|");
    renew(&mut far, &id, 1);
}

#[apply(simulated)]
fn a_member_of_two_leases_is_reported_as_removed_with_the_second() {
    let (servers, [mut client, _]) = declared(&format!("{ROOMS} index 4"));
    let ids = [(); 2].map(|()| grant(&mut client, 600_000));
    for id in &ids {
        client.call(&format!("tombolo with {id} sadd lobby ada"));
    }
    client.ask("config set notify-keyspace-events KA", "+OK|");
    let mut subscriber = servers[0].connect();
    subscriber.call("psubscribe __keyspace@*");
    for id in &ids {
        client.ask(&format!("tombolo lease revoke {id}"), ":1|");
        sleep(Duration::from_secs(5));
    }
    assert_eq!([&subscriber.reply()[3], &subscriber.reply()[3]], ["srem", "del"]);
}

#[apply(simulated)]
fn many_records_are_counted_once_while_a_node_is_absent() {
    let (servers, [mut client, _]) = declared(HIDES);
    cut(&servers);
    let pairs: Vec<_> = (0..5_000).map(|key| format!("{key} v")).collect();
    for _ in 0..2 {
        let id = grant(&mut client, 5_000);
        client.ask(&format!("tombolo with {id} mset {}", pairs.join(" ")), "+OK|");
        client.ask("dbsize", ":5000|");
        sleep(Duration::from_secs(6));
        client.ask("dbsize", ":0|");
    }
    heal(&servers);
    until("nothing is stored", || servers.iter().all(|it| stored(it) == 0));
}

#[apply(simulated)]
fn a_revocation_wins_over_renewals_and_writes_beyond_a_partition() {
    let (servers, [mut one, mut two]) = declared(HIDES);
    let id = grant(&mut one, 600_000);
    one.ask(&format!("tombolo with {id} set a 1"), "+OK|");
    shows(&mut two, "get a", json!("1"));
    cut(&servers);
    one.ask(&format!("tombolo lease revoke {id}"), ":1|");
    one.ask("exists a", ":0|");
    one.ask(&format!("tombolo lease revoke {id}"), ":0|");
    renew(&mut two, &id, 1);
    two.ask(&format!("tombolo with {id} set b 1"), "+OK|");
    heal(&servers);
    wait_until_healthy(&servers);
    for client in [&mut one, &mut two] {
        shows(client, "exists a b", json!(0));
        client.refused(&format!("tombolo lease renew {id}"), &["NOLEASE"]);
    }
    until("nothing is stored", || servers.iter().all(|it| stored(it) == 0));
}

#[apply(simulated)]
fn a_lease_outlasts_the_node_that_gave_it_and_a_restart_of_all() {
    let mut fleet = Fleet::new("n1 n2 n3");
    fleet["n1"].connect().ask(&format!("tombolo create t {HIDES} index 4"), "+OK|");
    let mut client = fleet.database("n1", 4);
    let [long, short] = [600_000, 20_000].map(|millis| grant(&mut client, millis));
    client.ask(&format!("tombolo with {long} set long 1"), "+OK|");
    client.ask(&format!("tombolo with {short} set short 1"), "+OK|");
    shows(&mut fleet.database("n2", 4), "exists long short", json!(2));
    fleet.stop("n1");
    let mut client = fleet.database("n2", 4);
    renew(&mut client, &short, 25);
    client.ask("exists long short", ":2|");
    fleet.stop("n2 n3");
    sleep(Duration::from_secs(21));
    fleet.start("n1 n2 n3");
    fleet.until_healthy();
    assert_eq!(retry_until_ok(&mut fleet.database("n1", 4), "mget long short"), json!(["1", null]));
}

#[apply(simulated)]
fn a_lease_belongs_to_its_user_and_gives_no_permissions() {
    let (server, mut admin) = server();
    admin.refused("tombolo lease grant 1000", &["owner_down=hide"]);
    admin.ask(&format!("tombolo create t {HIDES}"), "+OK|");
    admin.ask("acl setuser ada on >pw ~ada:* +@all -append", "+OK|");
    let mut ada = server.connect_as("ada", "pw");
    for client in [&mut admin, &mut ada] {
        client.ask("select t", "+OK|");
    }
    let [theirs, own] = [&mut admin, &mut ada].map(|client| grant(client, 60_000));
    ada.ask(&format!("tombolo with {own} set ada:1 v"), "+OK|");
    ada.ask(&format!("tombolo lease revoke {theirs}"), ":0|");
    let cases = [
        (format!("tombolo lease renew {theirs}"), "NOLEASE"),
        (format!("tombolo with {theirs} set ada:1 v"), "NOLEASE"),
        (format!("tombolo with {own} set bob:1 v"), "NOPERM"),
        (format!("tombolo with {own} mset ada:2 v bob:1 v"), "NOPERM"),
        (format!("tombolo with {own} del ada:2 bob:1"), "NOPERM"),
        (format!("tombolo with {own} append ada:1 v"), "NOPERM"),
        (format!("tombolo with {own} lpush ada:1 v"), "the supported commands are"),
        (format!("tombolo with {own} set ada:1"), "wrong number"),
        ("tombolo with x set ada:1 v".to_owned(), "'x' is not a lease id"),
        ("tombolo lease grant 0".to_owned(), "100 to"),
        ("tombolo lease keep 1".to_owned(), "GRANT, RENEW"),
    ];
    for (line, part) in cases {
        ada.refused(&line, &[part]);
    }
    admin.ask("flushdb", "+OK|");
    renew(&mut ada, &own, 1);
}

#[apply(simulated)]
fn a_member_stays_while_one_of_its_leases_lives() {
    let (_servers, [mut one, mut two]) = declared(ROOMS);
    let [first, second] = [&mut one, &mut two].map(|client| grant(client, 60_000));
    one.ask(&format!("tombolo with {first} sadd room ada bob"), ":2|");
    shows(&mut two, "scard room", json!(2));
    two.ask(&format!("tombolo with {second} sadd room bob eve"), ":1|");
    two.ask(&format!("tombolo lease revoke {second}"), ":1|");
    assert_eq!(two.call("smembers room"), json!(["ada", "bob"]));
    two.ask(&format!("tombolo lease revoke {first}"), ":1|");
    two.ask("exists room", ":0|");
    shows(&mut one, "dbsize", json!(0));
}

#[apply(simulated)]
fn each_lease_has_its_copy_of_a_member_in_a_transaction_too() {
    let (_servers, [mut client, mut other]) = declared(ROOMS);
    let cases = [
        ("A;B;expire k 100", 1),
        ("multi;A;B;exec", 1),
        ("A;multi;B;expire k 100;exec", 1),
        ("multi;A;expire k 100;B;sadd k x;srem k x;exec", 1),
        ("A;multi;del k;B;exec", 0),
        ("A;multi;del k;B;expire k 100;exec", 0),
        ("multi;A;srem k m;B;exec", 0),
        ("A;B;a", 0),
        ("multi;A;B;a;exec", 0),
        ("A;multi;a;A;B;exec", 1),
        ("A;B;multi;a;expire k 100;exec", 0),
        ("A;expire k 100;B;b;B", 1),
    ];
    for (lines, left) in cases {
        let [first, second] = [(); 2].map(|()| grant(&mut client, 600_000));
        for line in lines.split(';') {
            let line = match line {
                "A" => format!("tombolo with {first} sadd k m"),
                "B" => format!("tombolo with {second} sadd k m"),
                "a" => format!("tombolo with {first} srem k m"),
                "b" => format!("tombolo with {second} srem k m"),
                other => other.to_owned(),
            };
            assert!(client.call(&line).get("error").is_none());
        }
        assert_eq!([client.call("scard k"), other.call("scard k")], [1; 2], "{lines}");
        client.ask(&format!("tombolo lease revoke {second}"), ":1|");
        assert_eq!([client.call("scard k"), other.call("scard k")], [left; 2], "{lines}");
        assert_eq!(client.call("ttl k").as_i64() > Some(0), left == 1 && lines.contains("expire"));
        client.ask(&format!("tombolo lease revoke {first}"), ":1|");
    }
}

#[apply(simulated)]
fn a_lease_removes_only_its_own_copy_and_the_last_one_sends_the_event() {
    for remove in ["srem lobby ada", "del hall lobby", "unlink lobby"] {
        let (servers, [mut one, mut two]) = declared(&format!("{ROOMS} index 4"));
        let [first, second] = [&mut one, &mut two].map(|client| grant(client, 600_000));
        one.ask(&format!("tombolo with {first} sadd lobby ada"), ":1|");
        two.ask(&format!("tombolo with {second} sadd lobby ada"), ":0|");
        one.ask("config set notify-keyspace-events KA", "+OK|");
        let mut subscribers = servers.each_ref().map(Server::connect);
        subscribers.iter_mut().for_each(|it| _ = it.call("psubscribe __keyspace@*"));
        one.ask(&format!("tombolo with {first} {remove}"), ":1|");
        one.ask(&format!("tombolo with {first} {remove}"), ":0|");
        for client in [&mut one, &mut two] {
            assert_eq!(client.call("smembers lobby"), json!(["ada"]), "{remove}");
        }
        one.ask("sadd marker m", ":1|");
        // A lease works on any node.
        one.ask(&format!("tombolo with {second} {remove}"), ":1|");
        two.ask("exists lobby", ":0|");
        for subscriber in &mut subscribers {
            let events = [(); 3].map(|()| subscriber.reply()[3].clone());
            assert_eq!(events, ["sadd", "srem", "del"], "{remove}");
        }
        // Five records remain: the set `marker`, and a grant and a term for each lease.
        assert_eq!(servers.each_ref().map(stored), [5; 2], "{remove}");
    }
}

#[apply(simulated)]
fn a_removal_during_a_partition_keeps_the_copies_of_other_owners() {
    let (servers, [mut one, mut two]) = declared(ROOMS);
    let [first, second] = [&mut one, &mut two].map(|client| grant(client, 600_000));
    one.ask(&format!("tombolo with {first} sadd lobby ada bob eve max"), ":4|");
    two.ask(&format!("tombolo with {second} sadd lobby ada bob"), ":0|");
    two.ask("sadd lobby max", ":0|");
    cut(&servers);
    one.ask(&format!("tombolo with {first} del lobby"), ":1|");
    two.ask(&format!("tombolo with {second} srem lobby bob eve"), ":1|");
    assert_eq!(one.call("smembers lobby"), json!(["ada", "bob", "max"]));
    heal(&servers);
    for client in [&mut one, &mut two] {
        shows(client, "smembers lobby", json!(["ada", "max"]));
    }
}

#[apply(simulated)]
fn a_removal_beats_a_concurrent_expire_of_a_member_with_several_copies() {
    let script = "eval \"return redis.call('expire', KEYS[1], 500)\" 1 lobby";
    for expire in ["expire lobby 500", script] {
        let (servers, [mut one, mut two]) = declared(ROOMS);
        let leases = [(); 2].map(|()| grant(&mut one, 600_000));
        for id in &leases {
            one.call(&format!("tombolo with {id} sadd lobby ada bob"));
        }
        cut(&servers);
        one.ask(&format!("tombolo with {} srem lobby ada", leases[0]), ":1|");
        one.ask(&format!("tombolo with {} srem lobby bob", leases[1]), ":1|");
        assert_eq!(retry_until_ok(&mut two, expire), 1);
        heal(&servers);
        for client in [&mut one, &mut two] {
            until("the expiry has arrived", || client.call("ttl lobby").as_i64() > Some(0));
            assert_eq!(client.call("smembers lobby"), json!(["ada", "bob"]));
        }
        one.ask(&format!("tombolo lease revoke {}", leases[1]), ":1|");
        for client in [&mut one, &mut two] {
            shows(client, "smembers lobby", json!(["bob"]));
        }
    }
}

#[apply(simulated)]
fn a_delete_beats_a_concurrent_expire_of_a_member_with_several_copies() {
    for delete in ["srem lobby ada", "del lobby", "flushdb"] {
        let (servers, [mut one, mut two]) = declared(ROOMS);
        for id in [(); 3].map(|()| grant(&mut one, 600_000)) {
            one.call(&format!("tombolo with {id} sadd lobby ada"));
        }
        one.ask("sadd lobby ada", ":0|");
        // The last copies reach the other node meanwhile.
        sleep(Duration::from_secs(1));
        cut(&servers);
        retry_until_ok(&mut one, delete);
        one.ask("sadd marker one", ":1|");
        assert_eq!(retry_until_ok(&mut two, "expire lobby 500"), 1);
        two.ask("sadd marker two", ":1|");
        heal(&servers);
        wait_until_healthy(&servers);
        for client in [&mut one, &mut two] {
            shows(client, "scard marker", json!(2));
            assert_eq!(client.call("smembers lobby"), json!([]), "{delete}");
        }
    }
}

/// Adds `ada` to `lobby` with `copies` leases. During a partition, one node calls `remove` while
/// the other executes `EXPIRE`. Checks that `ada` is gone after the heal.
fn check_removal_beats_expire(copies: usize, remove: impl FnOnce(&Server, &mut Client)) {
    let (servers, [mut one, mut two]) = declared(ROOMS);
    for _ in 0..copies {
        let id = grant(&mut one, 600_000);
        assert!(one.call(&format!("tombolo with {id} sadd lobby ada")).is_i64());
    }
    one.ask("sadd lobby bob", ":1|");
    shows(&mut two, "smembers lobby", json!(["ada", "bob"]));
    cut(&servers);
    remove(&servers[0], &mut one);
    assert_eq!(one.call("sismember lobby ada"), 0);
    assert_eq!(retry_until_ok(&mut two, "expire lobby 500"), 1);
    two.ask("sadd marker two", ":1|");
    heal(&servers);
    wait_until_healthy(&servers);
    for client in [&mut one, &mut two] {
        shows(client, "scard marker", json!(1));
        shows(client, "sismember lobby ada", json!(0));
    }
}

#[apply(simulated)]
fn a_removal_in_rust_beats_a_concurrent_expire_of_a_member_with_several_copies() {
    check_removal_beats_expire(3, |server, _| {
        let bag = server.node.raw_table("t").unwrap();
        bag.remove_object(b"lobby", b"ada").unwrap().unwrap();
    });
    check_removal_beats_expire(3, |server, _| {
        server.node.raw_table("t").unwrap().remove(b"lobby").unwrap().unwrap();
    });
}

#[apply(simulated)]
fn srem_beats_a_concurrent_expire_of_a_member_with_a_hundred_copies() {
    check_removal_beats_expire(100, |_, client| {
        assert_eq!(retry_until_ok(client, "srem lobby ada"), 1)
    });
}

#[apply(simulated)]
fn srem_beats_a_concurrent_expire_after_its_transaction_has_added_a_copy() {
    let script = "redis.call('sadd', KEYS[1], 'ada') return redis.call('srem', KEYS[1], 'ada')";
    check_removal_beats_expire(3, |_, client| {
        assert_eq!(retry_until_ok(client, &format!("eval \"{script}\" 1 lobby")), 1);
    });
}

#[apply(simulated)]
fn a_transaction_does_not_see_the_records_of_a_lease_that_it_has_revoked() {
    let of_bag = (
        ROOMS,
        ["sadd a x y", "sadd b x", "sadd a z"],
        "scard a|srandmember a|sscan a 0|sismember a y|sismember a z|exists b|dbsize|keys *",
        json!([1, "x", ["0", ["x"]], 0, 0, 0, 1, ["a"]]),
    );
    let of_strings = (
        HIDES,
        ["set b x", "set c 7", "set d x"],
        "mget b d|exists b|dbsize|keys *|randomkey|del b|expire d 9|incr c",
        json!([[null, null], 0, 1, ["a"], "a", 0, 0, 1]),
    );
    for (table, [first, second, third], reads, expected) in [of_bag, of_strings] {
        let (_servers, [mut one, mut two]) = declared(table);
        let id = grant(&mut two, 600_000);
        two.call(if table == ROOMS { "sadd a x" } else { "set a x" });
        two.call(&format!("tombolo with {id} {first}"));
        two.call(&format!("tombolo with {id} {second}"));
        two.ask("multi", "+OK|");
        let write = format!("tombolo with {id} {third}");
        let revoke = format!("tombolo lease revoke {id}");
        for line in [write.as_str(), "keys *", revoke.as_str()].into_iter().chain(reads.split('|'))
        {
            two.ask(line, "+QUEUED|");
        }
        assert_eq!(json!(two.call("exec").as_array().unwrap()[3..]), expected);
        shows(&mut one, "exists a b d", json!(1));
    }
}

#[apply(simulated)]
fn a_script_sees_the_sibling_that_its_revocation_uncovers() {
    let (servers, [mut one, mut two]) = declared(HIDES);
    let id = grant(&mut two, 600_000);
    cut(&servers);
    one.ask("set k older", "+OK|");
    sleep(Duration::from_millis(100));
    two.ask(&format!("tombolo with {id} set k newer"), "+OK|");
    heal(&servers);
    shows(&mut one, "get k", json!("newer"));
    until("both values are there", || !two.call("tombolo siblings k")[1].is_null());
    let script = "redis.call('tombolo', 'lease', 'revoke', ARGV[1]) \
        return {redis.call('get', 'k'), redis.call('dbsize')}";
    assert_eq!(retry_until_ok(&mut two, &format!("eval \"{script}\" 0 {id}")), json!(["older", 1]));
    shows(&mut one, "get k", json!("older"));
}

#[apply(simulated)]
fn a_script_removes_only_the_copy_of_its_lease() {
    let (_servers, [mut one, mut two]) = declared(ROOMS);
    let [first, second] = [(); 2].map(|()| grant(&mut one, 600_000));
    let script = "local function with(id, name) \
        redis.call('tombolo', 'with', id, name, KEYS[1], 'm') end \
        with(ARGV[1], 'sadd') with(ARGV[2], 'sadd') with(ARGV[2], 'srem') \
        return redis.call('scard', KEYS[1])";
    for (client, key) in [(&mut one, "a"), (&mut two, "b")] {
        client.ask(&format!("eval \"{script}\" 1 {key} {first} {second}"), ":1|");
    }
    one.ask(&format!("tombolo lease revoke {second}"), ":1|");
    one.ask("exists a b", ":2|");
    one.ask(&format!("tombolo lease revoke {first}"), ":1|");
    two.ask("exists a b", ":0|");
}

#[apply(simulated)]
fn a_delete_with_a_lease_leaves_the_strings_of_other_owners() {
    for consistency in ["eventual", "ordered"] {
        let (_servers, [mut one, mut two]) =
            declared(&format!("{HIDES} consistency {consistency}"));
        let [old, new] = [&mut one, &mut two].map(|client| grant(client, 600_000));
        two.ask(&format!("tombolo with {old} mset moved 1 own 1"), "+OK|");
        two.ask(&format!("tombolo with {new} set moved 2"), "+OK|");
        two.ask("set plain 3", "+OK|");
        two.ask(&format!("tombolo with {old} del moved own plain missing"), ":1|");
        assert_eq!(one.call("mget moved own plain"), json!(["2", null, "3"]));
        let keys = one.call(&format!("command getkeys tombolo with {old} del a b c"));
        assert_eq!(keys, json!(["a", "b", "c"]));
        let keys = one.call(&format!("command getkeys tombolo with {old} mset a 1 b 2"));
        assert_eq!(keys, json!(["a", "b"]));
    }
}

#[apply(simulated)]
fn a_change_of_a_bag_invalidates_caches_and_breaks_a_watch() {
    let (_servers, [mut writer, mut reader]) = declared(ROOMS);
    let id = grant(&mut writer, 600_000);
    reader.ask("client tracking on", "+OK|");
    let add = format!("tombolo with {id} sadd k m");
    for line in [&add, "expire k 100", &format!("tombolo lease revoke {id}")] {
        reader.call("smembers k");
        reader.ask("watch k", "+OK|");
        writer.ask(line, ":1|");
        assert_eq!(reader.reply(), json!(["invalidate", ["k"]]), "{line}");
        reader.ask("multi", "+OK|");
        assert_eq!(reader.call("exec"), Value::Null, "{line}");
    }
}

#[apply(simulated)]
fn an_append_gives_a_string_to_its_lease_after_a_write_of_the_same_transaction() {
    let (_server, mut client) = server();
    client.ask(&format!("tombolo create a {HIDES}"), "+OK|");
    client.ask("select a", "+OK|");
    for earlier in ["set k 1", "append k 1", "incr k"] {
        let id = grant(&mut client, 60_000);
        client.ask("multi", "+OK|");
        client.ask(earlier, "+QUEUED|");
        client.ask(&format!("tombolo with {id} append k 1"), "+QUEUED|");
        client.call("exec");
        assert_eq!(client.call("get k"), "11", "{earlier}");
        client.ask(&format!("tombolo lease revoke {id}"), ":1|");
        assert_eq!(client.call("exists k"), 0, "{earlier}");
    }
}

#[apply(simulated)]
fn dbsize_counts_a_key_with_the_prefix_of_collections_in_a_table_that_has_none() {
    let (_server, mut client) = server();
    client.ask(&format!("tombolo create a {HIDES}"), "+OK|");
    client.ask("select a", "+OK|");
    grant(&mut client, 60_000);
    client.ask(r#"set "\xffT\xffx" v"#, "+OK|");
    client.ask("dbsize", ":1|");
}

#[apply(simulated)]
fn a_lease_is_bound_to_its_table() {
    let (_server, mut client) = server();
    let mut ids = std::collections::BTreeSet::new();
    for (before, name) in [("ping", "a"), ("ping", "b"), ("tombolo drop a", "a")] {
        client.call(before);
        client.ask(&format!("tombolo create {name} {HIDES}"), "+OK|");
        client.ask(&format!("select {name}"), "+OK|");
        assert!(ids.insert(grant(&mut client, 1_000)));
    }
    client.refused("tombolo alter a owner_down keep", &["has leases"]);
    until("the lease has ended", || client.call("tombolo alter a owner_down keep") == "OK");
}

#[apply(simulated)]
fn a_bag_serves_the_commands_of_sets() {
    let (_servers, [mut client, _]) = declared("kind bag");
    let cases = [
        ("sadd a 1 2 3 2", json!(3)),
        ("sadd b 3 4", json!(2)),
        ("srem a 1 9", json!(1)),
        ("smembers a", json!(["2", "3"])),
        ("smismember a 1 2", json!([0, 1])),
        ("sscan a 0 match 3", json!(["0", ["3"]])),
        ("sinter a b", json!(["3"])),
        ("sunionstore c a b", json!(3)),
        ("smove b a 4", json!(1)),
        ("spop b", json!("3")),
        ("type a", json!("set")),
        ("type b", json!("none")),
        ("keys a*", json!(["a"])),
        ("dbsize", json!(2)),
        ("expire a 100", json!(1)),
        ("ttl a", json!(100)),
        ("eval \"redis.call('sadd', 'd', 'x') return redis.call('scard', 'd')\" 0", json!(1)),
        ("del a b", json!(1)),
        ("flushdb", json!("OK")),
        ("scan 0", json!(["0", []])),
    ];
    for (line, expected) in cases {
        assert_eq!(client.call(line), expected, "{line}");
    }
    for line in ["set k v", "hset k f v", "incr k", "lpush k v"] {
        client.refused(line, &["WRONGTYPE", "use set operations"]);
    }
}

#[apply(simulated)]
fn each_member_of_a_bag_expires_for_itself_and_merges() {
    let (servers, [mut one, mut two]) = declared("kind bag ttl 60000");
    one.ask("sadd room old renewed removed", ":3|");
    shows(&mut two, "scard room", json!(3));
    cut(&servers);
    sleep(Duration::from_secs(30));
    one.ask("sadd room renewed", ":0|");
    one.ask("sadd room one", ":1|");
    two.ask("srem room removed", ":1|");
    two.ask("sadd room two", ":1|");
    heal(&servers);
    shows(&mut two, "smembers room", json!(["old", "one", "renewed", "two"]));
    sleep(Duration::from_secs(31));
    assert_eq!(one.call("smembers room"), json!(["one", "renewed", "two"]));
}
