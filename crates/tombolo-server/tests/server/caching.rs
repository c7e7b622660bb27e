//! `CLIENT TRACKING`: a client gets an invalidation when a key that it has cached changes.
//!
//! For example, a client of node n1 reads `a`, and another client then sets `a` through n2. The
//! first client must get exactly one invalidation. The later tests check the order of invalidations
//! and replies, on which it depends whether a cache can keep a stale value.

use crate::support::{Client, Server, pair, until};
use serde_json::{Value, json};
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

/// Connects a RESP3 client, and turns tracking on with these options.
fn tracking(server: &Server, options: &str) -> Client {
    let mut client = server.connect();
    client.call("hello 3");
    client.ask(&format!("client tracking on {options}"), "+OK|");
    client
}

fn stale(key: &str) -> String {
    format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n${}\r\n{key}\r\n", key.len())
}

#[apply(simulated)]
fn a_client_is_notified_once_of_a_key_that_it_has_read() {
    let servers = pair();
    let mut other = servers[1].connect();
    let mut client = tracking(&servers[0], "");
    for _ in 0..20 {
        other.ask("mset a 1 b 1 c 1", "+OK|");
        // Changes before the read cause no invalidation.
        client.ask("mget a b", "*2|$1|1|$1|1|");
        other.ask("set a 1", "+OK|");
        client.expect(stale("a"));
        other.ask("set a 2", "+OK|");
        other.ask("set c 2", "+OK|");
        other.ask("del b", ":1|");
        client.expect(stale("b"));
    }
    client.ask("client tracking off", "+OK|");
    client.ask("get a", "$1|2|");
    other.ask("set a 3", "+OK|");
    client.ask("get a", "$1|3|");
}

#[apply(simulated)]
fn a_noloop_client_of_a_follower_is_notified_only_of_the_writes_of_others() {
    let servers = crate::support::pair();
    let mut other = servers[0].connect();
    let mut client = tracking(&servers[1], "bcast noloop");
    for write in ["set k 1", "hset h f 1", "del k", "incr n"] {
        assert!(!client.call(write).is_array(), "an invalidation came for {write}");
    }
    other.ask("set k 2", "+OK|");
    client.expect(stale("k"));
}

#[apply(simulated)]
fn a_client_is_notified_of_a_key_in_a_table_that_was_created_anew() {
    let server = Server::start(RespSettings::default());
    let mut other = server.connect();
    other.ask("tombolo create rooms", "+OK|");
    other.ask("select rooms", "+OK|");
    let mut client = tracking(&server, "");
    client.ask("select rooms", "+OK|");
    other.ask("set a 1", "+OK|");
    client.ask("get a", "$1|1|");
    other.ask("tombolo drop rooms", "+OK|");
    client.expect(">2\r\n$10\r\ninvalidate\r\n_\r\n");
    other.ask("tombolo create rooms", "+OK|");
    other.ask("set a 1", "+OK|");
    client.ask("get a", "$1|1|");
    other.ask("set a 2", "+OK|");
    client.expect(stale("a"));
}

#[apply(simulated)]
fn the_client_chooses_what_it_caches() {
    let server = Server::start(RespSettings::default());
    let mut other = server.connect();
    other.ask("mset a 1 b 1", "+OK|");
    let mut opt_in = tracking(&server, "optin");
    opt_in.ask("get a", "$1|1|");
    opt_in.ask("client caching yes", "+OK|");
    assert_eq!(opt_in.call("client trackinginfo")["flags"], json!(["on", "optin", "caching-yes"]));
    opt_in.ask("get b", "$1|1|");
    let mut opt_out = tracking(&server, "optout");
    opt_out.ask("client caching no", "+OK|");
    opt_out.ask("get a", "$1|1|");
    opt_out.ask("get b", "$1|1|");
    other.ask("mset a 2 b 2", "+OK|");
    opt_in.expect(stale("b"));
    opt_out.expect(stale("b"));
    opt_in.ask("ping", "+PONG|");
    opt_out.ask("ping", "+PONG|");
}

#[apply(simulated)]
fn every_way_to_read_counts() {
    let server = Server::start(RespSettings::default());
    let mut other = server.connect();
    let mut client = tracking(&server, "optin");
    let reads: [&[&str]; 6] = [
        &["sintercard 1 k"],
        &["zunion 1 k"],
        &["eval 'return redis.call([[exists]], KEYS[1])' 1 k"],
        &["eval_ro 'return redis.call([[exists]], KEYS[1])' 1 k"],
        &["multi", "exists k", "exec"],
        &["multi", "eval 'return redis.call([[exists]], KEYS[1])' 1 k", "exec"],
    ];
    for commands in reads {
        client.ask("client caching yes", "+OK|");
        commands.iter().for_each(|command| drop(client.call(command)));
        other.ask("set k 1", "+OK|");
        client.expect(stale("k"));
        other.ask("del k", ":1|");
    }
    client.ask("ping", "+PONG|");
}

#[apply(simulated)]
fn a_client_can_ignore_its_own_writes() {
    let server = Server::start(RespSettings::default());
    let mut other = server.connect();
    let mut own = tracking(&server, "noloop");
    let mut all = tracking(&server, "bcast noloop prefix k: prefix l:");
    for _ in 0..20 {
        own.ask("set k:1 1", "+OK|");
        own.ask("get k:1", "$1|1|");
        all.expect(stale("k:1"));
        all.ask("set k:1 1", "+OK|");
        own.expect(stale("k:1"));
        other.ask("set l:1 1", "+OK|");
        other.ask("set m:1 1", "+OK|");
        all.expect(stale("l:1"));
        all.ask("ping", "+PONG|");
    }
}

#[apply(simulated)]
fn a_client_is_notified_of_a_key_that_it_has_read_in_a_transaction() {
    let server = Server::start(RespSettings::default());
    let mut client = tracking(&server, "");
    client.ask("multi", "+OK|");
    client.ask("get a", "+QUEUED|");
    client.ask("exec", "*1|_|");
    server.connect().ask("set a 1", "+OK|");
    client.expect(stale("a"));
}

#[apply(simulated)]
fn all_keys_of_one_write_are_invalidated_in_one_message_for_each_prefix() {
    let server = Server::start(RespSettings::default());
    let mut other = server.connect();
    let mut client = tracking(&server, "");
    client.ask("get k:h", "_|");
    client.ask("client tracking off", "+OK|");
    // The server does not distinguish the client's earlier reads from this one.
    client.ask("client tracking on bcast noloop prefix k: prefix l:", "+OK|");
    // Each field of a hash is a record, but the client gets only one invalidation for the key.
    other.ask("hset k:h a 1 b 2", ":2|");
    client.expect(stale("k:h"));
    client.ask("hset k:h a 3 b 4", ":0|");
    other.ask("mset k:1 1 l:1 1 m:1 1 k:2 1", "+OK|");
    client.expect(">2\r\n$10\r\ninvalidate\r\n*2\r\n$3\r\nk:1\r\n$3\r\nk:2\r\n");
    client.expect(stale("l:1"));
    client.ask("ping", "+PONG|");
}

#[apply(simulated)]
fn a_client_is_notified_of_keys_that_are_forgotten_to_free_memory() {
    let server = Server::start(RespSettings::default());
    let mut other = server.connect();
    let mut client = tracking(&server, "");
    client.ask("mget a b c", "*3|_|_|_|");
    other.send("info stats\r\n");
    let info = String::from_utf8(other.bulk()).unwrap();
    assert!(info.contains("tracking_total_keys:3\r\ntracking_total_items:3\r\n"), "{info}");
    other.ask("config set tracking-table-max-keys 2", "+OK|");
    // The server may stop tracking any of the three keys.
    client.expect(">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\n");
    other.ask("config get tracking-table-max-keys", "*2|$23|tracking-table-max-keys|$1|2|");
    other.refused("config set tracking-table-max-keys 0", &["between 1 and 1000000"]);
}

#[apply(simulated)]
fn a_client_of_resp2_is_notified_on_another_connection() {
    let server = Server::start(RespSettings::default());
    let mut target = server.connect();
    let id = target.call("client id");
    target.call("subscribe __redis__:invalidate");
    let mut client = server.connect();
    client.ask(&format!("client tracking on redirect {id}"), "+OK|");
    client.ask("client getredir", &format!(":{id}|"));
    client.ask("get a", "$-1|");
    let mut other = server.connect();
    other.ask("set a 1", "+OK|");
    target.expect("*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n");
    client.ask("get a", "$1|1|");
    other.ask("flushall", "+OK|");
    target.expect("*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n");
    other.ask(
        "client tracking on redirect 999999",
        "-ERR The client ID you want redirect to does not exist|",
    );
}

#[apply(simulated)]
fn a_client_learns_that_its_redirect_target_is_gone() {
    let server = Server::start(RespSettings::default());
    let mut target = server.connect();
    let id = target.call("client id");
    let mut client = tracking(&server, &format!("redirect {id}"));
    client.ask("get a", "_|");
    // The client does not close its end of the connection, so only the server's side is gone.
    target.ask("quit", "+OK|");
    server.connect().ask("set a 1", "+OK|");
    client.expect(format!(">2\r\n$21\r\ntracking-redir-broken\r\n:{id}\r\n"));
}

#[apply(simulated)]
fn options_are_those_of_redis() {
    let server = Server::start(RespSettings::default());
    let mut client = tracking(&server, "bcast prefix a noloop");
    let flags = json!(["on", "bcast", "noloop"]);
    let info = json!({ "flags": flags, "redirect": 0, "prefixes": ["a"] });
    assert_eq!(client.call("client trackinginfo"), info);
    client
        .refused("client tracking on bcast prefix ab", &["Prefix 'ab' overlaps with an existing"]);
    client.refused("client tracking on", &["You can't switch BCAST mode on/off"]);
    client.refused("client tracking on prefix a", &["PREFIX option requires BCAST"]);
    client.refused("client caching yes", &["with OPTIN or OPTOUT mode"]);
    client.refused("client tracking maybe", &["ERR syntax error"]);
    let mut all = tracking(&server, "bcast");
    all.ask("client tracking on bcast", "+OK|");
    assert_eq!(all.call("client trackinginfo")["prefixes"], json!([""]));
    client.ask("client tracking off", "+OK|");
    let prefixes: String = (1_000..2_025).map(|number| format!(" prefix {number}")).collect();
    client.refused(&format!("client tracking on bcast{prefixes}"), &["at most 1024 prefixes"]);
    let info = json!({ "flags": ["off"], "redirect": -1, "prefixes": [] });
    assert_eq!(client.call("client trackinginfo"), info);
}

#[apply(simulated)]
fn a_client_is_notified_of_a_collection_that_it_has_read() {
    let servers = pair();
    let mut other = servers[1].connect();
    let mut client = tracking(&servers[0], "");
    let changes = [("h", "hset h a 1"), ("h", "hset h b 1"), ("l", "rpush l a"), ("l", "del l")];
    for (key, change) in changes {
        client.call(&format!("type {key}"));
        other.ask(change, ":1|");
        client.expect(stale(key));
    }
}

#[test]
fn a_change_is_invalidated_before_the_reply_to_a_later_command() {
    let servers = pair();
    let mut other = servers[1].connect();
    let mut client = tracking(&servers[1], "bcast");
    for command in ["set k 1", "incr k", "eval 'redis.call([[del]], [[k]])' 0"].repeat(30) {
        other.call(command);
        client.ask("ping", &(stale("k") + "+PONG|"));
    }
}

/// Number of keys in a burst of writes. The server reads 256 changes at a time.
const BURST: usize = 1_500;

fn burst_keys() -> String {
    (0..BURST).map(|number| format!(" k{number}")).collect()
}

/// Sends a transaction that changes all keys of the burst, and then runs `last`.
fn send_burst(writer: &mut Client, last: &str) {
    let pairs: String = (0..BURST).map(|number| format!(" k{number} v")).collect();
    writer.send(format!("multi\r\nmset{pairs}\r\n{last}\r\nexec\r\n"));
}

/// Reads up to the next reply. Returns it, with the keys of the burst that were invalidated before.
fn reply_after_invalidations(client: &mut Client) -> (Value, usize) {
    let mut count = 0;
    loop {
        let reply = client.reply();
        if reply[0] != "invalidate" {
            return (reply, count);
        }
        let keys = reply[1].as_array().unwrap().iter();
        count += keys.filter(|key| key.as_str().unwrap().starts_with('k')).count();
    }
}

#[test]
fn a_reply_follows_the_invalidations_of_all_writes_that_its_command_has_seen() {
    let servers = pair();
    for server in &servers {
        for (options, take) in [("", "blpop jobs 0"), ("bcast", "blpop jobs 0"), ("", "lpop jobs")]
        {
            let mut worker = tracking(server, options);
            worker.call(&format!("mget{}", burst_keys()));
            let mut writer = server.connect();
            if take.starts_with('b') {
                worker.send(format!("{take}\r\n"));
                until("it waits", || writer.info("clients").contains("blocked_clients:1"));
                send_burst(&mut writer, "rpush jobs job");
            } else {
                send_burst(&mut writer, "rpush jobs job");
                worker.send(format!("{take}\r\n"));
            }
            let mut invalidated = 0;
            loop {
                let (reply, count) = reply_after_invalidations(&mut worker);
                invalidated += count;
                if !reply.is_null() {
                    break;
                }
                worker.send(format!("{take}\r\n"));
            }
            assert_eq!(invalidated, BURST, "{} {options} {take}", server.node.name());
            (0..4).for_each(|_| drop(writer.reply()));
        }
    }
}

#[apply(simulated)]
fn in_a_pipeline_the_invalidation_of_an_own_write_lies_between_two_replies() {
    let server = Server::start(RespSettings::default());
    let mut client = tracking(&server, "");
    client.ask("get a\r\nset a 1\r\nget b", &format!("_|+OK|{}_|", stale("a")));
    client.ask("multi\r\nset b 1\r\nexec", &format!("+OK|+QUEUED|*1|+OK|{}", stale("b")));
    client.ask("flushdb", "+OK|>2|$10|invalidate|_|");
}

#[apply(simulated)]
fn in_broadcast_mode_a_flush_of_the_cache_also_follows_a_reply_with_an_old_value() {
    let server = Server::start(RespSettings::default());
    server.connect().ask("set a old", "+OK|");
    let mut client = tracking(&server, "bcast");
    // So many keys change that one flush replaces their invalidations.
    let keys: Vec<_> = (0..2_000).map(|key| format!("{key:01000}")).collect();
    let pairs = keys.iter().flat_map(|key| [key.as_bytes(), b"v"]);
    client.ask("multi\r\nget a\r\nset a new", "+OK|+QUEUED|+QUEUED|");
    client.command(&[&b"mset"[..]].into_iter().chain(pairs).collect::<Vec<_>>());
    let flush = ">2|$10|invalidate|_|";
    client.ask("exec\r\nping", &format!("+QUEUED|{flush}*3|$3|old|+OK|+OK|{flush}+PONG|"));
}

#[test]
fn a_ping_of_a_redirect_target_follows_the_invalidations_of_earlier_writes() {
    let [leader, server] = pair();
    let mut target = server.connect();
    let id = target.call("hello 3")["id"].clone();
    let mut reader = tracking(&server, &format!("redirect {id}"));
    reader.call(&format!("mget{}", burst_keys()));
    // The server finds the writes and the ping at the same moment.
    let blocked = server.block();
    let mut writer = leader.connect();
    send_burst(&mut writer, "rpush jobs job");
    (0..4).for_each(|_| drop(writer.reply()));
    target.send("ping\r\n");
    drop(blocked);
    assert_eq!(reply_after_invalidations(&mut target), (json!("PONG"), BURST));
}

#[apply(simulated)]
fn only_a_script_that_reads_makes_its_client_a_reader() {
    let servers = pair();
    let mut other = servers[1].connect();
    let mut client = tracking(&servers[1], "");
    client.ask("eval 'redis.call([[set]], KEYS[1], 1)' 1 k", "_|");
    other.ask("set k 2", "+OK|");
    client.ask("ping", "+PONG|");
    // The script deletes the key that it has read, so the value in its reply is already stale.
    let script =
        "local old = redis.call([[get]], KEYS[1]); redis.call([[del]], KEYS[1]); return old";
    client.ask(&format!("eval '{script}' 1 k"), &format!("$1|2|{}", stale("k")));
}

#[apply(simulated)]
fn a_client_can_ignore_the_write_of_its_own_script() {
    let servers = pair();
    let mut other = servers[1].connect();
    let mut client = tracking(&servers[1], "noloop");
    client.ask("mget written named", "*2|_|_|");
    client.ask("eval 'redis.call([[set]], KEYS[1], 1)' 2 written named", "_|");
    client.ask("ping", "+PONG|");
    other.ask("set named 1", "+OK|");
    client.expect(stale("named"));
}

#[apply(simulated)]
fn a_flush_in_a_transaction_invalidates_everything() {
    let server = Server::start(RespSettings::default());
    let mut other = server.connect();
    let mut client = tracking(&server, "");
    other.ask("set k 1", "+OK|");
    client.ask("get k", "$1|1|");
    other.ask("multi\r\nflushdb\r\nexec", "+OK|+QUEUED|*1|+OK|");
    client.expect(">2\r\n$10\r\ninvalidate\r\n_\r\n");
}
