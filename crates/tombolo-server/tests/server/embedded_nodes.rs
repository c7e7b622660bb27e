//! Rust applications and servers in one cluster.

use std::time::Duration;

use tombolo_node::{Ack, Call, TableConfig};

use crate::support::{Server, node_builder, pair, until};

const CALL_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn an_application_whose_name_sorts_first_takes_nothing_from_clients_and_keeps_its_procedure() {
    let servers = pair();
    let own = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let runtime = own.handle().clone();
    // The application's node must keep running while this thread waits for replies.
    let (_running, ended) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || own.block_on(ended));
    let application = runtime.block_on(async {
        let builder = node_builder("a-program").listen("127.0.0.1:0".parse().unwrap());
        builder.join([servers[0].node.status().address]).start().await.unwrap()
    });
    application.set_procedure("seat", |seats, name| {
        seats.put(b"a", name, None).unwrap();
        b"seated".to_vec()
    });
    let seats = runtime
        .block_on(application.raw_table_with("seats", TableConfig::last_writer_wins()))
        .unwrap();
    until("all are linked", || servers.iter().all(|server| server.node.status().links.len() == 2));

    for mut client in servers.each_ref().map(Server::connect) {
        client.ask("del k jobs\r\nrpush jobs x y", "");
        client.reply();
        client.expect(":2\r\n");
        client.ask("lpop jobs", "$1|x|");
        client.ask("blpop jobs 0", "*2|$4|jobs|$1|y|");
        client.ask("watch k\r\nmulti\r\nincr k\r\nexec", "+OK|+OK|+QUEUED|*1|:1|");
        client.ask(r#"eval "return redis.call('incr', 'k')" 0"#, ":2|");
    }

    let call = Call { procedure: "seat", argument: b"ada", long: false, unless_changed: &[] };
    let (_, response) = runtime.block_on(seats.call(call, Ack::All, CALL_TIMEOUT)).unwrap();
    assert_eq!(*response, *b"seated");
    servers[1].connect().ask("select seats\r\nget a", "+OK|$3|ada|");
    runtime.block_on(application.leave());
}
