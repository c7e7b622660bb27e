//! Revoked users and permissions stay revoked, and the rules cannot be evaded.

use crate::support::{Client, Server, cut, heal, pair, until, web::request};
use serde_json::json;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

/// Starts a server with the user `ada`. Returns it with an administrator and with `ada`.
fn with_user(rules: &str) -> (Server, Client, Client) {
    let server = Server::start(RespSettings::default());
    let mut admin = server.connect();
    admin.ask(&format!("acl setuser ada on >pw {rules}"), "+OK|");
    let ada = server.connect_as("ada", "pw");
    (server, admin, ada)
}

#[apply(simulated)]
fn a_later_change_on_another_side_brings_back_neither_a_user_nor_a_password() {
    let servers = pair();
    let [mut one, mut two] = servers.each_ref().map(Server::connect);
    one.ask("acl setuser gone on >old ~* +get", "+OK|");
    one.ask("acl setuser rotated on >old ~* +get", "+OK|");
    cut(&servers);
    one.ask("acl deluser gone", ":1|");
    one.ask("acl setuser rotated resetpass >new", "+OK|");
    two.ask("acl setuser gone >another +ping", "+OK|");
    two.ask("acl setuser rotated +ping", "+OK|");
    heal(&servers);
    until("both have the same users", || one.call("acl list") == two.call("acl list"));
    assert_eq!(one.call("acl users"), json!(["default", "rotated"]));
    for server in &servers {
        server.connect().refused("auth rotated old", &["WRONGPASS"]);
        server.connect_as("rotated", "new").ask("ping", "+PONG|");
    }
}

#[apply(simulated)]
fn a_user_that_two_sides_created_is_turned_off_by_the_latest_change() {
    let servers = pair();
    let [mut one, mut two] = servers.each_ref().map(Server::connect);
    one.ask("acl setuser other", "+OK|");
    cut(&servers);
    one.ask("acl setuser app on >old", "+OK|");
    two.ask("acl setuser app on >old +get", "+OK|");
    // Writes within one millisecond on two sides of a partition have no defined order.
    tombolo_io::task::sleep(std::time::Duration::from_millis(20));
    one.ask("acl setuser app off", "+OK|");
    heal(&servers);
    until("both have the same users", || one.call("acl list") == two.call("acl list"));
    two.refused("auth app old", &["WRONGPASS"]);
}

#[apply(simulated)]
fn a_user_that_is_created_again_keeps_no_connection_of_the_old_one() {
    let servers = pair();
    let mut admin = servers[0].connect();
    admin.ask("acl setuser ada on >stolen ~none +get", "+OK|");
    let mut thief = servers[1].connect_as("ada", "stolen");
    cut(&servers);
    admin.ask("acl deluser ada", ":1|");
    admin.ask("acl setuser ada on >other ~* +@all", "+OK|");
    heal(&servers);
    thief.expect_end();
}

#[apply(simulated)]
fn no_command_pretends_to_revoke_the_configured_password() {
    let server =
        Server::start(RespSettings { password: Some("old".into()), ..RespSettings::default() });
    let mut admin = server.connect_as("default", "old");
    for rules in ["resetpass >new", "<old", "reset on >new +@all"] {
        admin.refused(&format!("acl setuser default {rules}"), &["would stay valid"]);
    }
    admin.ask("acl setuser default >more", "+OK|");
    admin.ask("acl setuser default <more", "+OK|");
}

#[apply(simulated)]
fn a_waiting_pop_needs_its_permissions_when_the_element_comes() {
    let (_server, mut admin, mut ada) = with_user("~* +@all");
    ada.send("blpop jobs 0\r\n");
    until("it waits", || admin.info("clients").contains("blocked_clients:1"));
    admin.ask("acl setuser ada resetkeys", "+OK|");
    admin.ask("rpush jobs secret", ":1|");
    assert!(ada.line().starts_with("-NOPERM"));
    admin.ask("llen jobs", ":1|");
}

#[apply(simulated)]
fn a_zero_byte_does_not_make_a_forbidden_table_match_a_pattern() {
    let (_server, mut admin, mut ada) = with_user("~* +@all db=*-test");
    admin.ask("tombolo create pay", "+OK|");
    ada.command(&[b"tombolo", b"drop", b"pay\0-test"]);
    assert!(ada.line().starts_with("-ERR"));
    admin.ask("tombolo drop pay", "+OK|");
}

#[apply(simulated)]
fn a_pattern_that_would_end_a_selector_is_refused() {
    let (_server, mut admin, _) = with_user("~f(x[)]");
    for rule in ["~f(x)", "&f(x)", "%R~f(x)", "db=a),b", "+select|1)"] {
        admin.refused(&format!("acl setuser ada {rule}"), &["cannot end with a parenthesis"]);
    }
}

#[apply(simulated)]
fn a_script_creates_no_database_that_its_user_may_not_use() {
    let (server, _, mut ada) = with_user("~* +@all db=0");
    let script = b"redis.call('select', 9) return redis.call('get', 'a')";
    ada.command(&[b"eval", script, b"0"]);
    assert!(ada.line().starts_with('-'));
    assert!(server.node.raw_table("db9").is_none());
}

#[apply(simulated)]
fn the_category_operate_has_the_commands_of_an_operator() {
    let (_server, _, mut ada) = with_user("~* +@operate");
    ada.ask("tombolo create carts", "+OK|");
    ada.refused("config set hz 9", &["NOPERM"]);
}

#[apply(simulated)]
fn a_collection_is_shown_over_http_only_to_users_who_may_read_its_type() {
    let (server, mut admin, _) = with_user("~* +@read -@hash");
    admin.ask("hset profile card secret", ":1|");
    admin.ask("sadd tags red", ":1|");
    let get = |path| request(server.http, "GET", path, "Authorization: Bearer ada:pw\r\n", "");
    assert_eq!(get("/api/v1/record?table=default&key=profile").0, 403);
    assert_eq!(get("/api/v1/record?table=default&key=tags").0, 200);
    let (_, page) = get("/api/v1/records?table=default");
    assert!(page.contains("red") && !page.contains("secret"), "{page}");
}

#[apply(simulated)]
fn a_write_that_waits_for_a_pause_needs_its_permissions_when_the_pause_ends() {
    for (pause, unpause) in [
        ("tombolo pause default 60000", "tombolo unpause default"),
        ("client pause 60000 write", "client unpause"),
    ] {
        let (_server, mut admin, mut ada) = with_user("~* +@all");
        admin.ask("rpush jobs secret", ":1|");
        admin.ask(pause, "+OK|");
        ada.send("lpop jobs\r\n");
        until("it waits", || admin.info("clients").contains("blocked_clients:1"));
        admin.ask("acl setuser ada resetkeys", "+OK|");
        admin.ask(unpause, "+OK|");
        assert!(ada.line().starts_with("-NOPERM"));
        admin.ask("llen jobs", ":1|");
    }
}
