//! The HTTP requests that the dashboard makes: for its files, the live status, searches of records,
//! and the stream of changes. `dashboard.rs` in the tests of `tombolo-cli` uses the page in a
//! browser.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::support::{Server, cut, heal, pair, until, wait_until_healthy, web};
use serde_json::{Value, json};
use tombolo_server::resp::RespSettings;
use web::{get, post, refused};

/// A stream of server-sent events.
struct Events(BufReader<TcpStream>);

impl Events {
    fn open(address: SocketAddr, path: &str) -> Events {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").unwrap();
        Events(BufReader::new(stream))
    }

    /// The value of the next line that begins with `field`.
    fn next(&mut self, field: &str) -> String {
        loop {
            let mut line = String::new();
            assert!(self.0.read_line(&mut line).unwrap() > 0, "the stream has ended");
            if let Some(value) = line.strip_prefix(field) {
                return value.trim_end().to_owned();
            }
        }
    }

    fn event(&mut self) -> Value {
        serde_json::from_str(&self.next("data: ")).unwrap()
    }
}

fn table(server: &Server, name: &str, kind: &str) {
    let (code, response) =
        post(server.http, "/api/v1/tables/create", json!({ "name": name, "kind": kind }));
    assert_eq!(code, 200, "{response}");
}

fn set(server: &Server, table: &str, key: &str, value: &str) {
    let body = json!({ "table": table, "key": key, "value": value });
    let (code, response) = post(server.http, "/api/v1/records/set", body);
    assert_eq!(code, 200, "{response}");
}

#[test]
fn the_page_is_served_with_a_policy_that_allows_nothing_else() {
    let server = Server::start(RespSettings::default());
    for path in ["/", "/dashboard.js", "/dashboard.css"] {
        let mut stream = TcpStream::connect(server.http).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", server.http).unwrap();
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "HTTP/1.1 200 OK", "{path}");
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let policy = head.iter().find(|line| line.starts_with("content-security-policy: "));
        assert!(policy.unwrap().contains("default-src 'none'; script-src 'self'"), "{head:?}");
    }
}

#[test]
fn the_live_status_begins_with_everything_and_goes_on_with_changes() {
    let servers = pair();
    table(&servers[0], "calm", "set");
    let mut events = Events::open(servers[0].http, "/api/v1/status/live");
    let first = events.event();
    assert_eq!(
        (&first["fault_injection"], &first["status"]["cluster_state"]),
        (&json!(true), &json!("healthy"))
    );
    let names = |event: &Value| -> Vec<String> {
        let tables = event["tables"].as_array().unwrap().iter();
        tables.map(|table| table["name"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(names(&first), ["calm", "default"]);
    assert!(!first["samples"].as_array().unwrap().is_empty());
    set(&servers[1], "default", "k", "v");
    // The first event may have come before the other node had reported the new table.
    until("the write is reported", || {
        let event = events.event();
        let changed = event["tables"].as_array().unwrap().iter();
        let changed = changed.filter(|table| table["changes"] == 1);
        changed.map(|table| &table["name"]).eq(["default"])
    });
    cut(&servers);
    until("the split is reported", || events.event()["status"]["links"] == json!([]));
    heal(&servers);
    wait_until_healthy(&servers);
}

#[test]
fn collections_are_shown_with_their_type_and_elements() {
    let server = Server::start(RespSettings::default());
    let mut client = server.connect();
    for command in ["hset h f 1", "zadd z 1.5 m", "sadd s m", "rpush l b a", "incr n", "incr n"] {
        assert!(client.call(command).is_number(), "{command}");
    }
    let mut shown = Vec::new();
    let mut cursor = json!("0");
    while let Some(at) = cursor.as_str() {
        let path = format!("/api/v1/records?table=default&limit=1&cursor={at}");
        let page = get(server.http, &path).1;
        let records = page["records"].as_array().unwrap();
        shown.extend(records.iter().map(|it| json!([it["key"], it["type"], it["value"]])));
        cursor = page["next"].clone();
    }
    shown.sort_by_key(Value::to_string);
    let expected = json!([
        ["h", "hash", r#"{"f":"1"}"#],
        ["l", "list", r#"["b","a"]"#],
        ["n", null, "2"],
        ["s", "set", r#"["m"]"#],
        ["z", "zset", r#"{"m":1.5}"#],
    ]);
    assert_eq!(json!(shown), expected);
    let one = get(server.http, "/api/v1/record?table=default&key=h").1;
    assert_eq!((&one["value"], &one["bytes"]), (&json!(r#"{"f":"1"}"#), &json!(9)));
    let mut events = Events::open(server.http, "/api/v1/watch?table=default&match=h");
    until("the content was sent", || events.event()["change"] == "current");
    client.call("hincrby h f 1");
    let event = events.event();
    assert_eq!(json!([event["key"], event["member"], event["value"]]), json!(["h", "f", "2"]));
}

#[test]
fn records_of_every_kind_are_found_by_a_pattern() {
    let server = Server::start(RespSettings::default());
    for kind in ["set", "ordered_set", "bag"] {
        table(&server, kind, kind);
        for number in 0..250 {
            set(&server, kind, &format!("user:{number:03}"), &"x".repeat(number * 10));
        }
        set(&server, kind, "room:1", "chess");
        let search = |query: &str| {
            let (code, page) = get(server.http, &format!("/api/v1/records?table={kind}&{query}"));
            assert_eq!(code, 200, "{page}");
            page
        };
        let page = search("match=room:*");
        let record = &page["records"][0];
        assert_eq!((&record["key"], &record["value"]), (&json!("room:1"), &json!("chess")));
        assert_eq!((&record["bytes"], &page["next"]), (&json!(5), &Value::Null));
        let mut found = Vec::new();
        let mut next = String::new();
        loop {
            let page = search(&format!("match=user:*&limit=40{next}"));
            let records = page["records"].as_array().unwrap().clone();
            assert!(records.len() < 60, "{} records on a page of 40", records.len());
            found.extend(records);
            let Some(cursor) = page["next"].as_str() else { break };
            next = format!("&cursor={}", cursor.replace('=', "%3D").replace('+', "%2B"));
        }
        let mut keys: Vec<&str> = found.iter().map(|it| it["key"].as_str().unwrap()).collect();
        assert!(kind != "ordered_set" || keys.is_sorted(), "{keys:?}");
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), 250);
        let long = found.iter().find(|record| record["key"] == "user:249").unwrap();
        assert_eq!((long["value"].as_str().unwrap().len(), &long["bytes"]), (1_000, &json!(2_490)));
        let id = long["id"].as_str().unwrap().replace('=', "%3D").replace('+', "%2B");
        let (_, record) = get(server.http, &format!("/api/v1/record?table={kind}&id={id}"));
        assert_eq!(record["value"].as_str().unwrap().len(), 2_490);
    }
    refused(get(server.http, "/api/v1/records?table=set&limit=0"), 400, &["from 1 to 1000"]);
    refused(get(server.http, "/api/v1/records?table=set&cursor=x"), 400, &["cursor"]);
    refused(get(server.http, "/api/v1/record?table=set&key=none"), 404, &["no such key"]);
    refused(get(server.http, "/api/v1/record?table=set"), 400, &["one of the parameters key"]);
}

#[test]
fn a_watch_reports_every_change_once_also_over_several_streams() {
    let server = Server::start(RespSettings::default());
    set(&server, "default", "room:1", "chess");
    set(&server, "default", "user:1", "ada");
    let path = "/api/v1/watch?table=default&match=room:*";
    let mut events = Events::open(server.http, path);
    let describe = |event: Value| {
        let text = |field: &str| event[field].as_str().unwrap_or_default().to_owned();
        [text("change"), text("key"), text("value")].join(" ")
    };
    assert_eq!(describe(events.event()), "insert room:1 chess");
    let cursor = events.next("id: ");
    assert_eq!(describe(events.event()), "current  ");
    drop(events);
    let delete = json!({ "table": "default", "key": "room:1" });
    assert_eq!(post(server.http, "/api/v1/records/delete", delete.clone()).0, 200);
    refused(post(server.http, "/api/v1/records/delete", delete), 404, &["no such key"]);
    let body =
        json!({ "table": "default", "key": "room:2", "value_base64": "Z28=", "ttl_ms": 90_000 });
    assert_eq!(post(server.http, "/api/v1/records/set", body).0, 200);
    let mut events = Events::open(server.http, &format!("{path}&cursor={cursor}"));
    assert_eq!(describe(events.event()), "delete room:1 chess");
    let event = events.event();
    assert!(event["expires"].as_u64().unwrap() > 0);
    assert_eq!(describe(event), "insert room:2 go");
    refused(get(server.http, "/api/v1/watch?table=default&cursor=x"), 400, &["cursor"]);
    let both = json!({ "table": "default", "key": "a", "key_base64": "YQ==", "value": "b" });
    refused(
        post(server.http, "/api/v1/records/set", both),
        400,
        &["one of the parameters key and key_base64"],
    );
    let member = json!({ "table": "default", "key_base64": "/1T/aA==", "value": "x" });
    refused(post(server.http, "/api/v1/records/set", member), 400, &["FF 54 FF"]);
}
