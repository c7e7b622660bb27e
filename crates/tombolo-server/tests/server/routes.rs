//! Every HTTP route has the same permissions and memory budget as the Redis port.
//!
//! `requests` has one valid request for each route, and the tests send all of them, for example as
//! a user who may not read the key. So a new route is covered as soon as it is added there.

use std::io::Read;
use std::time::Duration;

use crate::support::{Client, Server, cut, heal, pair, server, until, web};
use base64::prelude::{BASE64_STANDARD, Engine};

/// The stored key of the field `SECRET:eu` of the hash `k`.
const FIELD: &[u8] = b"\xffT\xff\x01\x01kSECRET:eu";

/// Returns a valid request for each route of the API, on the key `k` of `table`.
fn requests(server: &Server, table: &str) -> Vec<String> {
    let (_, unknown) = web::get(server.http, "/nothing");
    let routes = unknown["error"].as_str().unwrap().split(", ");
    let request = |route: &str| {
        let query = match route.split_once("/api/v1/")?.1 {
            "status" | "status/live" | "slowlog" | "tables" | "upgrade/finish" => "",
            "strict/recover" | "fault-injection/cut" | "fault-injection/heal" | "restores" => "",
            "fault-injection/rehearse" => "on=false",
            "nodes/forget" | "nodes/remove" => "name=nobody",
            "record" | "record/members" | "records/delete" => "table=T&key=k",
            "records/set" | "conflicts/resolve" => "table=T&key=k&value=v",
            "records" | "watch" | "conflicts" | "converged" | "digest" => "table=T",
            "backup" | "restore" => "table=T",
            "leases" => "table=T",
            "leases/revoke" => "table=T&ids=0123456789",
            "conflicts/undo" => "table=T&id=1",
            path if path.starts_with("tables/") => "name=T",
            path => panic!("add the parameters of {path}"),
        };
        Some(format!("{route}?{}", query.replace('T', table)))
    };
    let requests: Vec<_> = routes.filter_map(request).collect();
    assert!(requests.len() > 20);
    requests
}

fn open(server: &Server, request: &str) -> Client {
    let mut client = Client::connect(server.http);
    client.stream.set_limit(Duration::from_secs(30));
    client.send(format!("{request} HTTP/1.0\r\nAuthorization: Bearer ada:pw\r\n\r\n"));
    client
}

/// Returns the response that `ada` gets. For a stream, that is the current state.
fn response(server: &Server, request: &str) -> String {
    let mut client = open(server, request);
    let mut response = String::new();
    let mut buffer = vec![0; 1 << 20];
    while let Ok(length @ 1..) = client.stream.read(&mut buffer) {
        response += &String::from_utf8_lossy(&buffer[..length]);
        if response.ends_with("\"current\"}\n\n") || response.ends_with("}]}\n\n") {
            break;
        }
    }
    response
}

fn is_forbidden(server: &Server, request: &str) -> bool {
    open(server, request).line().contains("403")
}

fn in_query(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes).replace('+', "%2B")
}

#[test]
fn every_route_needs_its_command_its_table_and_its_key() {
    let (server, mut admin) = server();
    for (rules, table, named) in [
        ("~* +ping", "default", "?"),
        ("~* +@all db=1", "default", "=default"),
        ("~* +@all db=1", "missing", "=missing"),
        ("~* +@all", "tombolo:users", "key=k"),
        ("~other +@all", "default", "key=k"),
    ] {
        admin.ask(&format!("acl setuser ada reset on >pw {rules}"), "+OK|");
        for request in requests(&server, table).iter().filter(|it| it.contains(named)) {
            assert!(is_forbidden(&server, request), "{rules}: {request}");
        }
    }
}

#[test]
fn no_route_shows_an_element_of_a_collection_that_the_user_may_not_read() {
    let servers = pair();
    let [mut admin, mut other] = servers.each_ref().map(Server::connect);
    let server = &servers[0];
    admin.ask("hset k SECRET:eu SECRET", ":1|");
    admin.ask("tombolo alter default merge manual", "+OK|");
    admin.ask("set synced 1", "+OK|");
    cut(&servers);
    admin.ask("set apart 1", "+OK|");
    other.ask("sadd s SECRET:eu", ":1|");
    heal(&servers);
    let mut all = requests(server, "default");
    all.retain(|request| request.starts_with("GET"));
    for name in ["id", "key_base64"] {
        all.push(format!("GET /api/v1/record?table=default&{name}={}", in_query(FIELD)));
    }
    let shows = |request: &str| response(server, request).contains("SECRET");
    admin.ask("acl setuser ada on >pw ~* +@read", "+OK|");
    until("the merge has a preview", || shows("GET /api/v1/status"));
    let mut parts = (0..256).map(|part| format!("GET /api/v1/digest?table=default&part={part}"));
    all.push(parts.find(|request| shows(request)).unwrap());
    for rules in ["~* +@read -@hash -@set", "~*:eu +@read +@write"] {
        admin.ask(&format!("acl setuser ada reset on >pw {rules}"), "+OK|");
        all.iter().for_each(|request| assert!(!shows(request), "{rules}: {request}"));
    }
    let resolve = "POST /api/v1/conflicts/resolve?table=default&delete=true&key_base64=";
    assert!(is_forbidden(server, &format!("{resolve}{}", in_query(FIELD))));

    let mut ada = server.connect_as("ada", "pw");
    for command in ["tombolo status", "tombolo tables"] {
        assert!(!ada.call(command).to_string().contains("SECRET"), "{command}");
    }
    ada.command(&[b"tombolo", b"siblings", FIELD]);
    ada.command(&[b"tombolo", b"resolve", b"default", FIELD, b"delete"]);
    assert!([ada.line(), ada.line()].iter().all(|reply| reply.starts_with("-NOPERM")));
}

#[test]
fn no_route_makes_a_response_that_exceeds_the_budget() {
    let (server, mut admin) = server();
    admin.ask("acl setuser ada on >pw ~* &* +@all", "+OK|");
    // Each zero byte takes six bytes in JSON, so this value exceeds the budget of 8 MiB.
    let large = &vec![0; 2 << 20][..];
    let writes: [&[&[u8]]; 5] = [
        &[b"set", b"k", large],
        &[b"set", large, b"v"],
        &[b"hset", b"k", b"f", large],
        &[b"sadd", b"k", large],
        &[b"xadd", b"k", b"*", b"f", large],
    ];
    for write in writes {
        server.node.set_max_memory(None);
        admin.ask("flushdb", "+OK|");
        admin.command(write);
        admin.reply();
        admin.ask("config set maxmemory 1", "+OK|");
        for request in requests(&server, "default").iter().filter(|it| it.starts_with("GET")) {
            let response = response(&server, request);
            assert!(response.len() < 1 << 20, "{request}");
            assert!(!request.contains("watch") || response.contains("more memory"), "{response}");
            // No client was disconnected, which proves that each response was refused before it was
            // built.
            assert_eq!(server.node.memory().evicted_clients, 0, "{request}");
        }
    }
}

#[test]
fn a_page_of_many_short_texts_is_refused_before_it_is_made() {
    let (server, mut admin) = server();
    admin.ask("acl setuser ada on >pw ~* &* +@all", "+OK|");
    let mut entry: Vec<&[u8]> = vec![b"xadd", b"k", b"*"];
    entry.extend([&[0; 1_000][..]; 64]);
    for _ in 0..50 {
        admin.command(&entry);
        admin.reply();
    }
    admin.ask("config set maxmemory 1", "+OK|");
    let response = response(&server, "GET /api/v1/record/members?table=default&key=k");
    assert!(response.contains("more memory"), "{response:.200}");
}

#[test]
fn a_restore_ends_when_its_user_is_deleted() {
    for table in ["default", "tombolo:users"] {
        let (server, mut admin) = server();
        admin.ask("acl setuser ada on >pw ~* &* +@all", "+OK|");
        admin.ask("set k old", "+OK|");
        let mut response = Vec::new();
        let mut backup = open(&server, "GET /api/v1/backup");
        backup.stream.read_to_end(&mut response).unwrap();
        let file = &response[response.windows(4).position(|it| it == b"\r\n\r\n").unwrap() + 4..];
        admin.ask("set k new", "+OK|");
        let mut restore = Client::connect(server.http);
        restore.send(format!(
            "POST /api/v1/restore?table={table} HTTP/1.1\r\nAuthorization: Bearer ada:pw\r\n\
             Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
            file.len()
        ));
        restore.expect("HTTP/1.1 100 Continue\r\n\r\n");
        admin.ask("acl deluser ada", ":1|");
        restore.send(file);
        assert!(restore.line().contains("403"));
        admin.ask("get k", "$3|new|");
        admin.ask("acl users", "*1|$7|default|");
    }
}

#[test]
fn streams_that_nobody_reads_count_for_the_budget() {
    let (server, mut admin) = server();
    admin.ask("acl setuser ada on >pw ~* &* +@all", "+OK|");
    // The value must exceed the buffers of a socket, even when it is compressed.
    let mut value = vec![0_u8; 1 << 20];
    rand::fill(&mut value[..]);
    admin.command(&[b"set", b"k", &value.repeat(12)]);
    admin.expect("+OK\r\n");
    // One backup at a time is exempt from the budget. Start that one first, so that the next one
    // counts.
    let mut first = open(&server, "GET /api/v1/backup");
    first.stream.read_exact(&mut vec![0; 100_000]).unwrap();
    let is_charged = || server.node.memory().clients > 10 << 20;
    for request in ["GET /api/v1/watch?table=default", "GET /api/v1/backup"] {
        until("the memory is given back", || !is_charged());
        let mut client = open(&server, request);
        client.stream.read_exact(&mut vec![0; 100_000]).unwrap();
        assert!(is_charged(), "{request}");
    }
}

#[test]
fn a_full_node_is_backed_up_with_a_value_that_is_larger_than_the_budget() {
    let (server, mut admin) = server();
    admin.ask("acl setuser ada on >pw ~* &* +@all", "+OK|");
    let mut value = vec![0_u8; 1 << 20];
    rand::fill(&mut value[..]);
    admin.command(&[b"set", b"k", &value.repeat(12)]);
    admin.expect("+OK\r\n");
    admin.ask("config set maxmemory 1", "+OK|");
    let mut backup = Vec::new();
    open(&server, "GET /api/v1/backup").stream.read_to_end(&mut backup).unwrap();
    assert!(backup.len() > 12 << 20);
}
