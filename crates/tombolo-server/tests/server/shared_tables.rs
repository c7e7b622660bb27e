//! Tables that a Redis client creates, and that a Rust application opens by their names.

use serde_json::json;
use tombolo::{Bag, Database, Definition, Table};
use tombolo_io::task::block_on;
use tombolo_node::Policy;
use tombolo_world::{apply, simulated};

use crate::support::{server, typed};

#[apply(simulated)]
fn an_application_and_a_client_read_the_strings_of_each_other() {
    let (server, mut client) = server();
    let options = [
        "",
        "policy merge_only",
        "policy last_writer_wins consistency ordered",
        "kind ordered_set ttl 900000 evict allkeys-lru max_memory 1000000",
        "owner_down hide merge manual",
    ];
    for (number, options) in options.into_iter().enumerate() {
        let name = format!("t{number}");
        client.ask(&format!("tombolo create {name} {options}"), "+OK|");
        client.ask(&format!("select {name}\r\nset a 1"), "+OK|+OK|");
        let declared = server.node.raw_table(&name).unwrap().config();
        let text = block_on(typed(&server.node).open::<Table<String, String>>(&name)).unwrap();
        assert_eq!(text.get("a").unwrap().unwrap(), "1");
        block_on(text.insert("b", "from Rust").into_future()).unwrap();
        assert_eq!(client.call("get b"), "from Rust");
        let numbers = block_on(typed(&server.node).open::<Table<String, i64>>(&name)).unwrap();
        assert_eq!(numbers.get("a").unwrap(), Some(1));
        assert!(numbers.get("b").is_err());
        block_on(typed(&server.node).open::<Database>(&name)).unwrap();
        assert_eq!(server.node.raw_table(&name).unwrap().config(), declared);
    }
    client.ask("select 0\r\nhset h f 1\r\nset a 1", "+OK|:1|+OK|");
    let default = block_on(typed(&server.node).open::<Table<String, String>>("default")).unwrap();
    assert_eq!(default.iter().map(Result::unwrap).collect::<Vec<_>>(), [("a".into(), "1".into())]);
}

#[apply(simulated)]
fn an_application_and_a_client_share_a_bag() {
    let (server, mut client) = server();
    client.ask("tombolo create rooms kind bag owner_down hide index 4", "+OK|");
    client.ask("select 4\r\nsadd hall ada", "+OK|:1|");
    let rooms = block_on(typed(&server.node).open::<Bag<String, String>>("rooms")).unwrap();
    block_on(rooms.insert("hall", "bob").into_future()).unwrap();
    block_on(rooms.remove_object("hall", "ada").into_future()).unwrap();
    assert_eq!(client.call("smembers hall"), json!(["bob"]));
}

#[apply(simulated)]
fn a_table_that_an_application_cannot_share_is_refused_with_the_remedy() {
    let (server, mut client) = server();
    let node = &server.node;
    client.ask("tombolo create t kind ordered_set\r\nselect t\r\nset a text", "+OK|+OK|+OK|");
    let error = block_on(typed(node).open::<Table<String, u32>>("t")).unwrap_err().to_string();
    assert!(error.contains("read text as String"), "{error}");
    // As JSON, these keys would not be in the order of their values.
    let sorted = Definition::<Table<u32, String>>::new("t").sorted();
    let error = block_on(typed(node).open(sorted)).unwrap_err().to_string();
    assert!(error.contains("Definition::plain"), "{error}");
    block_on(typed(node).open(Definition::<Table<String, String>>::new("t").sorted())).unwrap();
    let named = Definition::<Table<String, String>>::new("t").policy(Policy::LastWriterWins);
    let error = block_on(typed(node).open(named)).unwrap_err().to_string();
    assert!(error.contains("policy=last_writer_wins") && error.contains("alter"), "{error}");
    assert!(block_on(typed(node).open::<Bag<String, String>>("t")).is_err());

    block_on(typed(node).open::<Table<String, String>>("typed")).unwrap();
    client.ask("select typed", "+OK|");
    client.refused("get a", &["Definition::plain"]);
}
