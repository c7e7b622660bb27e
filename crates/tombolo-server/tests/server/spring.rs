//! The commands of Spring Session's indexed repository, in the order in which its source has them.
//! The library itself does not run here (`docs/reference/libraries.md`).

use crate::support::{Client, Server, wait_until_healthy};
use serde_json::json;
use tombolo_server::resp::RespSettings;
use tombolo_world::{apply, simulated};

/// Saves a session as Spring does. A second key with an empty value expires when the session ends,
/// and the session's hash expires later.
fn save(client: &mut Client, id: &str, millis: u64) {
    client.ask(&format!("hmset sessions:{id} lastAccessedTime 1 sessionAttr:user ada"), "+OK|");
    client.call(&format!("sadd index:ada {id}"));
    client.ask(&format!("append sessions:expires:{id} ''"), ":0|");
    client.ask(&format!("pexpire sessions:expires:{id} {millis}"), ":1|");
    client.ask(&format!("pexpire sessions:{id} {}", millis + 300_000), ":1|");
    client.call(&format!("sadd expirations:1 expires:{id}"));
}

fn listen(server: &Server) -> Client {
    let mut listener = server.connect();
    listener.call("subscribe __keyevent@0__:del");
    listener.call("subscribe __keyevent@0__:expired");
    listener
}

/// The next event that ends a session, with the session's id.
fn next_end(listener: &mut Client) -> String {
    loop {
        let message = listener.reply();
        if let Some(id) = message[2].as_str().unwrap().strip_prefix("sessions:expires:") {
            return format!("{} {id}", message[1].as_str().unwrap());
        }
    }
}

#[apply(simulated)]
fn sessions_and_their_events_outlive_the_node_that_the_application_began_with() {
    let one = Server::start(RespSettings::default());
    let two = Server::named("n2", &[&one], RespSettings::default(), false);
    let three = Server::named("n3", &[&one], RespSettings::default(), false);
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    let [one, two, three] = servers;
    let mut client = one.connect();
    client.ask("config get notify-keyspace-events", "*2|$22|notify-keyspace-events|$0||");
    client.ask("config set notify-keyspace-events Egx", "+OK|");
    save(&mut client, "a", 1_800_000);
    save(&mut client, "b", 1_800_000);
    // A login gives the session a new id.
    let mut listener = listen(&three);
    client.ask("rename sessions:a sessions:c", "+OK|");
    client.ask("rename sessions:expires:a sessions:expires:c", "+OK|");
    client.refused("rename sessions:a sessions:c", &["ERR no such key"]);
    // The rename must not cause an event that ends a session, so the next such event is this
    // marker.
    client.ask("publish __keyevent@0__:del sessions:expires:none", ":1|");
    assert_eq!(next_end(&mut listener), "__keyevent@0__:del none");
    client.ask("hgetall sessions:a", "*0|");
    drop(one);

    let mut client = two.connect();
    let session = json!(["lastAccessedTime", "1", "sessionAttr:user", "ada"]);
    assert_eq!(client.call("hgetall sessions:c"), session);
    assert!(client.call("ttl sessions:c").as_u64().is_some());
    client.ask("del sessions:expires:b", ":1|");
    assert_eq!(next_end(&mut listener), "__keyevent@0__:del b");
    save(&mut client, "c", 100);
    assert_eq!(next_end(&mut listener), "__keyevent@0__:expired c");
    // The listeners of the event still get the content.
    assert_eq!(three.connect().call("hgetall sessions:c"), session);
}
