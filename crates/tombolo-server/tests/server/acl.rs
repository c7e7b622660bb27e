//! Users and their ACL permissions: on one node, across nodes and partitions, and over HTTP.
//!
//! Users are replicated records, so a change on one node must apply on all, and a merge must never
//! restore revoked access. For example, a user that one side of a partition deletes stays deleted
//! after the heal. `acl_beside_redis.rs` compares the rules themselves with those of Redis.

use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    path::PathBuf,
};

use crate::support::wire::Wire;
use crate::support::{
    Client, Server, cut, heal, pair, server, until, wait_until_healthy,
    web::{self, request},
};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use tombolo_server::resp::{RespSettings, acl::AclFile};

/// An ACL file that is deleted at the end of the test.
struct File(PathBuf);

impl File {
    fn new(name: &str, text: &str) -> File {
        let path = std::env::temp_dir().join(format!("tombolo-{name}-{}", std::process::id()));
        fs::write(&path, text).unwrap();
        File(path)
    }

    fn settings(&self) -> RespSettings {
        RespSettings { acl_file: Some(AclFile::open(&self.0).unwrap()), ..RespSettings::default() }
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

#[test]
fn a_user_can_be_locked_out_when_the_memory_is_full() {
    let (server, mut client) = server();
    client.ask("acl setuser eve on >word ~* +@all", "+OK|");
    let mut eve = server.connect_as("eve", "word");
    client.ask("config set maxmemory 1", "+OK|");
    eve.refused("set a b", &["OOM"]);
    client.ask("acl setuser eve off", "+OK|");
    server.connect().refused("auth eve word", &["WRONGPASS"]);
}

#[test]
fn requirepass_is_the_password_of_the_default_user_on_every_node() {
    let servers = pair();
    let mut client = servers[0].connect();
    client.refused(
        "config set timeout 0 requirepass word",
        &["requirepass", "separate CONFIG SET command"],
    );
    client.ask("config set requirepass word", "+OK|");
    // As in Redis, connections that were already accepted stay authenticated.
    client.ask("ping", "+PONG|");
    for server in &servers {
        let mut late = server.connect();
        late.refused("ping", &["NOAUTH"]);
        late.ask("auth word", "+OK|");
    }
    client.ask("config set requirepass \"\"", "+OK|");
    servers.iter().for_each(|server| server.connect().ask("ping", "+PONG|"));
}

#[test]
fn a_user_does_what_its_rules_allow() {
    let (server, mut admin) = server();
    admin.ask("acl setuser app on >secret ~app:* %R~shared:* &news +@read +set +publish", "+OK|");
    admin.ask("set shared:a 1", "+OK|");
    server.connect().refused("auth app wrong", &["WRONGPASS invalid username-password pair"]);
    let mut app = server.connect_as("app", "secret");
    app.refused("acl whoami", &["NOPERM User app has no permissions to run the 'acl|whoami'"]);
    app.ask("set app:a 1", "+OK|");
    app.ask("get shared:a", "$1|1|");
    let keys = "-NOPERM No permissions to access a key|";
    app.ask("set shared:a 2", keys);
    app.ask("mget app:a other", keys);
    app.ask("publish news x", ":0|");
    app.refused("publish other x", &["NOPERM", "access a channel"]);
    let all_keys = "access all keys, which 'tombolo|range' requires";
    app.refused("tombolo range - +", &["NOPERM", all_keys]);
    // A change of the rules applies at once, also to open connections.
    admin.ask("acl setuser app +acl|whoami resetkeys", "+OK|");
    app.ask("acl whoami", "$3|app|");
    app.ask("get app:a", keys);
    let list = admin.call("client list");
    assert!(list.as_str().unwrap().contains(" user=app "), "{list}");
}

#[test]
fn pipelines_and_transactions_are_checked_command_by_command() {
    let (server, mut admin) = server();
    admin.ask("acl setuser app on nopass ~a* +incr +multi +exec +get", "+OK|");
    let mut app = server.connect_as("app", "x");
    let keys = "-NOPERM No permissions to access a key|";
    app.send("incr a\r\nincr b\r\nincr a\r\n");
    app.expect(format!(":1|{keys}:2|").replace('|', "\r\n"));
    app.ask("multi", "+OK|");
    app.ask("incr b", keys);
    app.ask("exec", "-EXECABORT Transaction discarded because of previous errors.|");
    app.ask("multi", "+OK|");
    app.ask("incr a", "+QUEUED|");
    app.ask("get a", "+QUEUED|");
    admin.ask("acl setuser app -incr", "+OK|");
    app.ask(
        "exec",
        "*2|-NOPERM ACLs rules changed between the moment the transaction was accumulated and the \
         EXEC call. This command is no longer allowed for the following reason: no permission to \
         execute the command or subcommand|$1|2|",
    );
}

#[test]
fn decisions_on_conflicts_are_writes() {
    let (server, mut admin) = server();
    admin.ask("acl setuser reader on nopass +@all %R~*", "+OK|");
    let mut reader = server.connect_as("reader", "x");
    reader.ask("get k", "$-1|");
    reader.refused("tombolo resolve default k value 1", &["NOPERM"]);
    reader.refused("tombolo undo 1", &["NOPERM"]);
    admin.ask("acl setuser reader resetkeys ~k %W~*", "+OK|");
    reader.ask("tombolo resolve default k value 1", "+OK|");
    reader.refused("tombolo undo 1", &["NOPERM"]);
}

#[test]
fn deleted_users_are_disconnected() {
    let (server, mut admin) = server();
    admin.ask("acl setuser a on nopass &* +@all", "+OK|");
    admin.ask("acl setuser b on nopass &news +@all", "+OK|");
    let mut idle = server.connect_as("a", "x");
    let mut listening = server.connect_as("b", "x");
    listening.ask("subscribe news", "*3|$9|subscribe|$4|news|:1|");
    let mut off = server.connect_as("b", "x");
    admin.ask("acl deluser a nobody", ":1|");
    idle.expect_end();
    admin.ask("acl setuser b off resetchannels", "+OK|");
    listening.expect_end();
    off.ask("ping", "+PONG|");
    server.connect().refused("auth b x", &["WRONGPASS"]);
    let mut other = server.connect_as("default", "x");
    admin.refused("client kill user nobody", &["No such user"]);
    assert!(admin.call("client kill user default").as_i64().unwrap() >= 1);
    other.expect_end();
    admin.ask("acl deluser default", "-ERR The 'default' user cannot be removed|");
    // A user that deletes itself still gets the reply.
    let mut itself = server.connect();
    admin.ask("acl setuser c on nopass +@all", "+OK|");
    itself.ask("auth c x", "+OK|");
    itself.send("acl deluser c\r\nping\r\n");
    itself.expect(":1\r\n");
    itself.expect_end();
}

#[test]
fn databases_can_be_limited() {
    let (server, mut admin) = server();
    admin.ask("tombolo create orders", "+OK|");
    admin.ask("tombolo create sessions index 7", "+OK|");
    admin.ask("acl setuser app on nopass ~* +@all db=7,ord*", "+OK|");
    let mut app = server.connect_as("app", "x");
    let refusal = "-NOPERM User app has no permissions to access the database|";
    app.ask("get a", refusal);
    app.ask("select 0", refusal);
    app.ask("select 7", "+OK|");
    app.ask("set a 1", "+OK|");
    app.ask("select orders", "+OK|");
    app.ask("set a 1", "+OK|");
    app.ask("flushall", refusal);
    app.ask("tombolo drop default", refusal);
    app.ask("tombolo conflicts", refusal);
    // A user that can write the internal tables effectively has the permissions of all others.
    admin.ask("acl setuser app alldbs", "+OK|");
    app.ask("select tombolo:users", refusal);
    app.ask("select 0", "+OK|");
    let list = admin.call("acl list").to_string();
    assert!(list.contains("user app on nopass sanitize-payload ~* resetchannels +@all"), "{list}");
}

#[test]
fn scripts_have_the_permissions_of_their_caller_on_every_node() {
    let servers = pair();
    let mut admin = servers[0].connect();
    admin.ask("acl setuser app on nopass ~a +eval +evalsha +get", "+OK|");
    admin.ask("set a 1", "+OK|");
    for server in &servers {
        let mut app = server.connect();
        until("the user is there", || app.call("auth app x") == "OK");
        app.ask("eval \"return redis.call('get', KEYS[1])\" 1 a", "$1|1|");
        app.refused(
            "eval \"return redis.call('set', KEYS[1], 2)\" 1 a",
            &["ACL failure in script: User app has no permissions to"],
        );
        app.refused("eval \"return redis.call('get', 'b')\" 0", &["in script: No permissions"]);
        app.refused("eval 'return 1' 1 b", &["NOPERM", "access a key"]);
        let log = server.connect().call("acl log 2");
        let entry = log[0].as_array().unwrap();
        assert_eq!(entry[3], "key", "{log}");
        assert_eq!(log[1].as_array().unwrap()[5], "lua", "{log}");
    }
    admin.ask("get a", "$1|1|");
}

#[test]
fn three_nodes_have_the_same_users() {
    let one = Server::start(RespSettings::default());
    let two = Server::named("n2", &[&one], RespSettings::default(), false);
    let three = Server::named("n3", &[&one], RespSettings::default(), false);
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    let mut admin = servers[0].connect();
    admin.ask("acl setuser app on >secret ~* +get", "+OK|");
    // The reply to `ACL SETUSER` comes only once the other nodes have the user.
    let mut apps = servers.each_ref().map(|server| server.connect_as("app", "secret"));
    for app in &mut apps {
        app.ask("get a", "$-1|");
        app.refused("set a 1", &["NOPERM"]);
    }
    servers[1].connect().ask("acl setuser app +set", "+OK|");
    apps.iter_mut().for_each(|app| app.ask("set a 1", "+OK|"));
    servers[2].connect().ask("acl deluser app", ":1|");
    apps.iter_mut().for_each(Client::expect_end);
    servers[0].connect().refused("auth app secret", &["WRONGPASS"]);
}

#[test]
fn a_user_that_was_deleted_during_a_partition_does_not_return() {
    let servers = pair();
    let mut one = servers[0].connect();
    let mut two = servers[1].connect();
    one.ask("acl setuser old on nopass +@all", "+OK|");
    one.ask("acl setuser kept on nopass +@all", "+OK|");
    cut(&servers);
    one.ask("acl deluser old", ":1|");
    two.ask("acl setuser new on nopass +@all", "+OK|");
    heal(&servers);
    let expected = json!(["default", "kept", "new"]);
    until("both have the same users", || {
        one.call("acl users") == expected && two.call("acl users") == expected
    });
}

#[test]
fn a_conflict_of_users_concerns_only_those_who_may_do_everything() {
    let servers = pair();
    let mut admins = servers.each_ref().map(Server::connect);
    admins[0].ask("acl setuser reader on >secret ~* +@all -@admin", "+OK|");
    cut(&servers);
    admins[0].ask("acl setuser app on >first", "+OK|");
    admins[1].ask("acl setuser app on >second", "+OK|");
    heal(&servers);
    let conflicts = |client: &mut Client| {
        client.call("hello 3");
        client.call("tombolo conflicts table tombolo:users")["conflicts"].clone()
    };
    // Only the node that has resolved the conflict has an entry in its conflict log, so try both.
    let mut at = 0;
    until("it is noted", || {
        at = 1 - at;
        conflicts(&mut admins[at]) != json!([])
    });
    let noted = conflicts(&mut admins[at]);
    let mut reader = servers[at].connect_as("reader", "secret");
    reader.refused("tombolo conflicts table tombolo:users", &["NOPERM"]);
    reader.call("hello 3");
    assert_eq!(reader.call("tombolo conflicts")["conflicts"], json!([]));
    let undo = format!("tombolo undo {}", noted[0]["id"].as_str().unwrap());
    reader.refused(&undo, &["there is no entry"]);
    admins[at].ask(&undo, "+OK|");
}

#[test]
fn the_file_counts_until_a_user_is_changed() {
    let file = File::new("file", "user default off\nuser root on >secret ~* &* +@all\n");
    let server = Server::start(file.settings());
    server.connect().ask("get a", "-NOAUTH Authentication required.|");
    let mut root = server.connect_as("root", "secret");
    root.ask("acl users", "*2|$7|default|$4|root|");
    root.ask("acl setuser app on nopass", "+OK|");
    fs::write(&file.0, "user root on >other ~* &* +@all\nuser x +nonsense").unwrap();
    root.refused("acl load", &["Unknown command", "no change to the previously active ACL rules"]);
    root.ask("acl users", "*3|$3|app|$7|default|$4|root|");
    root.ask("acl save", "+OK|");
    let saved = fs::read_to_string(&file.0).unwrap();
    assert!(
        saved.starts_with(
            "user app on nopass sanitize-payload resetchannels -@all\nuser default off"
        ),
        "{saved}"
    );
    assert!(!saved.contains("secret"));
    fs::write(&file.0, "user root on >other ~* &* +@all\n").unwrap();
    root.ask("acl load", "+OK|");
    root.ask("acl users", "*2|$7|default|$4|root|");
    server.connect().refused("auth root secret", &["WRONGPASS"]);
    server.connect_as("root", "other").ask("acl deluser root", ":1|");
    server.connect().ask("acl users", "*1|$7|default|");
}

#[test]
fn the_password_of_the_configuration_stays_that_of_the_default_user() {
    let settings = RespSettings { password: Some("secret".into()), ..RespSettings::default() };
    let server = Server::start(settings);
    let mut admin = server.connect();
    admin.ask("acl whoami", "-NOAUTH Authentication required.|");
    admin.ask("auth secret", "+OK|");
    admin.ask("acl setuser default nopass -@dangerous", "+OK|");
    server.connect().ask("get a", "-NOAUTH Authentication required.|");
    let mut default = server.connect_as("default", "secret");
    default.ask("get a", "$-1|");
    default.refused("keys *", &["NOPERM"]);
}

#[test]
fn a_client_gets_in_once_no_password_is_needed() {
    let (server, mut admin) = server();
    admin.ask("acl setuser default resetpass >secret", "+OK|");
    let mut client = server.connect();
    client.ask("get a", "-NOAUTH Authentication required.|");
    admin.ask("acl setuser default nopass", "+OK|");
    client.ask("get a", "$-1|");
}

/// Connects from this machine's address on the local network, so that the server treats the client
/// as one on another machine.
fn connect_from_outside(server: &Server) -> Client {
    // Connecting a UDP socket sends nothing. It only makes the system choose a source address.
    let probe = UdpSocket::bind("0.0.0.0:0").unwrap();
    probe.connect("198.51.100.1:9").expect("this test needs a network interface with a route");
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::new(probe.local_addr().unwrap().ip(), 0).into()).unwrap();
    socket.connect(&server.address.into()).unwrap();
    socket.set_nonblocking(true).unwrap();
    let open = async { tokio::net::TcpStream::from_std(socket.into()).map(Into::into) };
    Client { stream: Wire::opened_by(open) }
}

#[test]
fn users_without_a_password_serve_only_this_machine() {
    let (server, mut admin) = server();
    admin.ask("acl setuser guest on nopass ~* +@all", "+OK|");
    admin.ask("acl setuser shop on >word ~* +@all", "+OK|");
    server.connect_as("guest", "any");
    let mut outside = connect_from_outside(&server);
    outside.refused("get a", &["NOAUTH"]);
    outside.refused("auth default any", &["WRONGPASS"]);
    outside.refused("auth guest any", &["WRONGPASS"]);
    outside.ask("auth shop word", "+OK|");
    let open = Server::start(RespSettings { open: true, ..RespSettings::default() });
    connect_from_outside(&open).ask("get a", "$-1|");
}

#[test]
fn secrets_do_not_appear_in_logs() {
    let (server, mut admin) = server();
    admin.ask("config set slowlog-log-slower-than 0", "+OK|");
    admin.ask("acl setuser app on >secret", "+OK|");
    let mut app = server.connect();
    app.refused("auth app secret2", &["WRONGPASS"]);
    app.ask("auth app secret", "+OK|");
    app.refused("hello 3 auth app secret3", &["WRONGPASS"]);
    admin.ask("acl dryrun app auth secret", "+OK|");
    for rules in ["<secret4", "(>secret5)", "(+get >secret6)", "(>secret7"] {
        let error = admin.call(&format!("acl setuser app {rules}"))["error"].to_string();
        assert!(error.contains("(redacted)") && !error.contains("secret"), "{error}");
    }
    for command in ["slowlog get 100", "acl log", "client list", "info all", "acl list"] {
        let shown = admin.call(command).to_string();
        assert!(!shown.contains("secret"), "{command}: {shown}");
    }
    let slow = admin.call("slowlog get 100").to_string();
    assert!(slow.contains("(redacted)"), "{slow}");
}

#[test]
fn http_has_the_same_users() {
    let (server, mut admin) = server();
    admin.ask("acl setuser reader on >secret ~app:* +@read", "+OK|");
    admin.ask("set app:a 1", "+OK|");
    admin.ask("set other 1", "+OK|");
    // The credentials are `reader:secret` in base64.
    let reader = "Authorization: Basic cmVhZGVyOnNlY3JldA==\r\n";
    let get = |path: &str| {
        let (code, body) = request(server.http, "GET", path, reader, "");
        (code, serde_json::from_str::<Value>(&body).unwrap_or_default())
    };
    let (code, found) = get("/api/v1/records?table=default");
    assert_eq!((code, found["records"].as_array().unwrap().len()), (200, 1), "{found}");
    assert_eq!(get("/api/v1/record?table=default&key=app:a").1["value"], "1");
    assert_eq!(get("/api/v1/status").0, 200);
    let refused = |response| web::refused(response, 403, &["user reader has no permission"]);
    refused(get("/api/v1/record?table=default&key=other"));
    assert_eq!(get("/api/v1/conflicts").0, 200);
    refused(get("/api/v1/backup"));
    refused(get("/api/v1/slowlog"));
    refused(get("/api/v1/record/members?table=default&key=other"));
    let set = r#"{"table": "default", "key": "app:a", "value": "2"}"#;
    let response = request(server.http, "POST", "/api/v1/records/set", reader, set);
    refused((response.0, serde_json::from_str(&response.1).unwrap()));
    // The credentials are `reader:wrong` in base64.
    let wrong = "Authorization: Basic cmVhZGVyOndyb25n\r\n";
    assert_eq!(request(server.http, "GET", "/api/v1/status", wrong, "").0, 401);
    assert_eq!(request(server.http, "GET", "/login", "", "").0, 401);
    assert_eq!(request(server.http, "GET", "/login", reader, "").0, 303);
}

#[test]
fn permissions_apply_to_the_text_of_typed_keys() {
    let (server, mut admin) = server();
    admin.ask("acl setuser reader on >secret ~app:* alldbs +@read", "+OK|");
    admin.ask("tombolo create flags encoding typed", "+OK|");
    for key in ["app:a", "other"] {
        let path = format!("/api/v1/records/set?table=flags&key={key}&value=1");
        assert_eq!(request(server.http, "POST", &path, "", "").0, 200);
    }
    let reader = "Authorization: Bearer reader:secret\r\n";
    let get = |path: &str| request(server.http, "GET", &format!("/api/v1/{path}"), reader, "");
    let listed = get("records?table=flags").1;
    assert!(listed.contains("app:a") && !listed.contains("other"), "{listed}");
    assert_eq!(get("record?table=flags&key=%22app:a%22").0, 200);
    assert_eq!(get("record?table=flags&key=other").0, 403);
}

#[test]
fn refusals_over_http_are_in_the_log() {
    let (server, mut admin) = server();
    admin.ask("acl setuser reader on >secret ~app:* +@read db=0", "+OK|");
    admin.ask("tombolo create orders", "+OK|");
    admin.call("hello 3");
    let cases = [
        ("reader:wrong", "status", 401, ["auth", "AUTH", "reader"]),
        ("reader:secret", "record?table=default&key=other", 403, ["key", "other", "reader"]),
        ("reader:secret", "record?table=orders&key=app:a", 403, ["database", "get", "reader"]),
        ("reader:secret", "backup", 403, ["command", "every command", "reader"]),
    ];
    for (token, path, code, expected) in cases {
        let header = format!("Authorization: Bearer {token}\r\n");
        assert_eq!(request(server.http, "GET", &format!("/api/v1/{path}"), &header, "").0, code);
        let entry = &admin.call("acl log 1")[0];
        assert_eq!(["reason", "object", "username"].map(|field| &entry[field]), expected);
        assert_eq!(entry["context"], "http");
        assert!(entry["client-info"].as_str().unwrap().contains("addr=127.0.0.1:"), "{entry}");
    }
}

const TWO_USERS: &str = "user bob on >old ~* &* +@all\nuser eve on >pw ~* +@all\n";

#[test]
fn the_first_change_on_another_side_brings_back_no_user_of_the_file() {
    let file = File::new("islands", TWO_USERS);
    let one = Server::start(file.settings());
    let two = Server::named("n2", &[&one], file.settings(), true);
    let servers = [one, two];
    wait_until_healthy(&servers);
    cut(&servers);
    servers[0].connect().ask("acl deluser eve", ":1|");
    servers[0].connect().ask("acl setuser bob resetpass >new", "+OK|");
    servers[1].connect().ask("acl setuser carl on >x", "+OK|");
    heal(&servers);
    for server in &servers {
        let merged = json!(["bob", "carl", "default"]);
        until("the users are merged", || server.connect().call("acl users") == merged);
        server.connect().refused("auth bob old", &["WRONGPASS"]);
        server.connect_as("bob", "new");
    }
}

#[test]
fn a_login_before_the_join_is_checked_again_after_it() {
    let file = File::new("early", TWO_USERS);
    let one = Server::start(file.settings());
    one.connect().ask("acl setuser bob resetpass >new", "+OK|");
    drop(Server::named("n2", &[&one], file.settings(), true).connect().call("select 1"));
    one.node.admin().cut("n2").unwrap();
    let two = Server::named("n2", &[&one], file.settings(), true);
    let mut bob = two.connect_as("bob", "old");
    let mut eve = two.connect_as("eve", "pw");
    let mut listener = two.connect_as("bob", "old");
    listener.ask("subscribe news", "*3|$9|subscribe|$4|news|:1|");
    for command in ["tombolo drop db1", "monitor", "acl list", "config set hz 9", "publish a b"] {
        bob.refused(command, &["LOADING"]);
    }
    bob.ask("ping", "+PONG|");
    web::refused(web::get(two.http, "/api/v1/records?table=default"), 503, &["not joined"]);
    let dropped = web::post(two.http, "/api/v1/tables/drop", json!({ "table": "db1" }));
    web::refused(dropped, 503, &["not joined"]);
    assert_eq!(web::get(two.http, "/api/v1/status").0, 200);
    one.node.admin().heal();
    until("the node has joined", || eve.call("get a").is_null());
    bob.refused("get a", &["NOAUTH"]);
    listener.expect_end();
}

#[test]
fn a_permission_that_has_not_arrived_before_the_join_is_not_denied() {
    let file = File::new("granted", "user default on nopass +ping\nuser eve on >pw ~* &* +@all\n");
    let one = Server::start(file.settings());
    one.connect_as("eve", "pw").ask("acl setuser default ~* +select", "+OK|");
    let former = Server::named("n2", &[&one], file.settings(), true);
    until("n2 is a member", || one.node.admin().cut("n2").is_ok());
    drop(former);
    let two = Server::named("n2", &[&one], file.settings(), true);
    let mut client = two.connect();
    client.refused("select 0", &["LOADING"]);
    web::refused(web::get(two.http, "/api/v1/status"), 503, &["not joined"]);
    one.node.admin().heal();
    until("the node has joined", || two.node.status().ready);
    until("the right has arrived", || client.call("select 0") == "OK");
    client.refused("get a", &["NOPERM"]);
}

#[test]
fn a_watch_over_http_ends_with_its_user() {
    use std::io::{BufRead, BufReader, Write};
    let (server, mut admin) = server();
    admin.ask("acl setuser ada on >pw ~* +@read", "+OK|");
    let mut stream = std::net::TcpStream::connect(server.http).unwrap();
    let head = "GET /api/v1/watch?table=default HTTP/1.0\r\nAuthorization: Bearer ada:pw\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("data:")));
    admin.ask("acl deluser ada", ":1|");
    admin.ask("set late 1", "+OK|");
    assert!(!lines.any(|line| line.starts_with("data:")));
}
