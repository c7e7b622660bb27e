//! A real node that serves the Redis protocol and HTTP, and clients that speak raw bytes.

pub mod fleet;
pub mod redis;
pub mod typed;
pub mod web;
pub mod wire;

use std::{
    io::{BufRead, Read, Write},
    net::{Shutdown, SocketAddr},
    path::Path,
    time::Duration,
};

use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo::Node as TypedNode;
use tombolo_io::net::Listener;
use tombolo_io::task::{self, Runtime};
use tombolo_node::status::ClusterState;
use tombolo_node::{Consistency, Node, NodeBuilder};
use tombolo_redis::client::{Batch, Reply};
use tombolo_server::{
    http,
    resp::{self, Address, RespSettings, SentinelPort},
};
use wire::Wire;

/// A node with its Redis and HTTP ports. Dropping it stops all of them.
pub struct Server {
    pub address: SocketAddr,
    pub http: SocketAddr,
    pub sentinel: Option<SocketAddr>,
    pub node: Node,
    stop: CancellationToken,
    serving: JoinHandle<()>,
    runtime: Runtime,
    _runtime: oneshot::Sender<()>,
}

impl Server {
    pub fn start(settings: RespSettings) -> Server {
        Server::named("n1", &[], settings, true)
    }

    /// Starts a node that joins others.
    pub fn named(
        name: &str,
        join: &[&Server],
        settings: RespSettings,
        fault_injection: bool,
    ) -> Server {
        let join = join.iter().map(|other| other.node.status().address).collect();
        Server::joining(name, join, settings, fault_injection)
    }

    /// Starts a node that looks for others at these addresses.
    pub fn joining(
        name: &str,
        join: Vec<String>,
        settings: RespSettings,
        fault_injection: bool,
    ) -> Server {
        Server::built(node_builder(name).join(join), settings, fault_injection)
    }

    pub fn built(builder: NodeBuilder, settings: RespSettings, fault_injection: bool) -> Server {
        Server::serving(builder, settings, fault_injection, None)
    }

    /// With `named_after_loss`, the node is also a Sentinel for the name `shop`.
    pub fn serving(
        builder: NodeBuilder,
        settings: RespSettings,
        fault_injection: bool,
        named_after_loss: Option<Duration>,
    ) -> Server {
        let stop = CancellationToken::new();
        let (started, on_start) = oneshot::channel();
        let token = stop.clone();

        let (runtime, _runtime) = Runtime::start("server").unwrap();
        let serving = runtime.spawn(async move {
            let node = builder.listen(any_port()).start().await.expect("the node starts");
            let listener = listen();
            let web = listen();
            let address = listener.local_addr().unwrap();
            let sentinel = named_after_loss.map(|time| sentinel_port(address, time));
            let of_sentinel = sentinel.as_ref().map(|it| it.listener.local_addr().unwrap());
            let ports = (address, web.local_addr().unwrap(), of_sentinel);
            started.send((ports, node.clone())).unwrap();
            let refusals = settings.refusals.clone();
            let acl_file = settings.acl_file.clone();
            let access = http::Access { refusals, acl_file, ..http::Access::default() };
            let activity = settings.activity.clone();
            let settings_of_http = http::HttpSettings {
                access,
                fault_injection,
                activity,
                ..http::HttpSettings::default()
            };
            let web = http::run(web, node.clone(), settings_of_http, token.clone());
            let redis = resp::run(listener, sentinel, node.clone(), settings, token);
            let (web, redis) = tokio::join!(web, redis);
            web.expect("HTTP runs");
            redis.expect("the server runs");
            node.leave().await;
        });
        let ((address, http, sentinel), node) = task::block_on(on_start).unwrap();
        Server { address, http, sentinel, node, stop, serving, runtime, _runtime }
    }

    /// Returns true once database 0 accepts commands. A healthy cluster does not imply that: the
    /// nodes can link before any server has created the table, and clients get `LOADING` during the
    /// table's initial sync.
    pub fn is_serving(&self) -> bool {
        self.node.raw_table("default").is_some_and(|table| table.is_writable())
    }

    /// Keeps the thread that serves the ports busy for `time`, while the node's own threads
    /// continue.
    pub fn stall(&self, time: Duration) {
        task::block_on(self.runtime.spawn(async move { std::thread::sleep(time) })).unwrap();
    }

    /// Blocks the thread of the ports until the result is dropped. A node that was built
    /// `on_current_runtime` stops with that thread, and tells its peers that it is busy.
    pub fn block(&self) -> std::sync::mpsc::Sender<()> {
        let (release, released) = std::sync::mpsc::channel();
        let (blocks, blocked) = oneshot::channel();
        self.runtime.spawn(async move {
            blocks.send(()).unwrap();
            let _ = released.recv();
        });
        task::block_on(blocked).unwrap();
        release
    }

    pub fn connect(&self) -> Client {
        Client::connect(self.address)
    }

    pub fn connect_to_sentinel(&self) -> Client {
        Client::connect(self.sentinel.expect("the node is a Sentinel"))
    }

    pub fn connect_as(&self, user: &str, password: &str) -> Client {
        let mut client = self.connect();
        client.ask(&format!("auth {user} {password}"), "+OK|");
        client
    }
}

/// Returns a builder whose cluster name belongs to this process, and so with nextest to one test.
///
/// Nodes keep dialling the port of a peer that has ended, and the system can give that port to a
/// node of another test. With one cluster name for all tests, the two clusters would then merge.
pub fn node_builder(name: &str) -> NodeBuilder {
    Node::builder().name(name).cluster_name(&format!("test-{:08}", std::process::id()))
}

pub fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

fn listen() -> Listener {
    tombolo_io::current().listen(any_port()).unwrap()
}

fn sentinel_port(data: SocketAddr, named_after_loss: Duration) -> SentinelPort {
    let listener = listen();
    let address_of = |it: SocketAddr| Address { host: it.ip().to_string(), port: it.port() };
    SentinelPort {
        names: vec!["shop".to_owned()],
        data: address_of(data),
        address: address_of(listener.local_addr().unwrap()),
        named_after_loss,
        listener,
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.cancel();
        if !std::thread::panicking() {
            task::block_on(&mut self.serving).expect("the server ends without a panic");
        }
    }
}

/// A client connection, with assertions on the bytes that it receives. Commands are encoded and
/// replies are parsed by [`tombolo_redis::client`].
pub struct Client {
    pub stream: Wire,
}

impl Client {
    pub fn connect(address: SocketAddr) -> Client {
        Client { stream: Wire::connect(address) }
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).unwrap();
    }

    /// Reads exactly the expected bytes and nothing else.
    #[track_caller]
    pub fn expect(&mut self, expected: impl AsRef<[u8]>) {
        let expected = expected.as_ref();
        let mut got = vec![0; expected.len()];
        let mut filled = 0;
        while filled < got.len() {
            match self.stream.read(&mut got[filled..]) {
                Ok(0) | Err(_) => break,
                Ok(count) => filled += count,
            }
            if got[..filled] != expected[..filled] {
                break;
            }
        }
        let got = show(&got[..filled]);
        let expected = show(expected);
        assert!(got == expected, "\nexpected {expected}\n     got {got}");
    }

    /// Sends a line as an inline command and expects its reply.
    #[track_caller]
    pub fn ask(&mut self, line: &str, expected: &str) {
        self.send(format!("{line}\r\n"));
        self.expect(expected.replace('|', "\r\n"));
    }

    /// Sends a line as an inline command and reads any reply.
    pub fn call(&mut self, line: &str) -> Value {
        self.send(format!("{line}\r\n"));
        self.reply()
    }

    /// Sends a line as an inline command and expects an error whose text contains all `parts`.
    #[track_caller]
    pub fn refused(&mut self, line: &str, parts: &[&str]) {
        let reply = self.call(line);
        let error = reply["error"].as_str().unwrap_or_else(|| panic!("{line}: {reply}"));
        for part in parts {
            assert!(error.contains(part), "{line}: {part:?} is not in {error:?}");
        }
    }

    /// Returns a section of INFO, or all of them if it is empty.
    pub fn info(&mut self, section: &str) -> String {
        self.send(format!("info {section}\r\n"));
        String::from_utf8(self.bulk()).unwrap()
    }

    /// Reads the next reply as JSON. An error becomes a map with the key `error`.
    pub fn reply(&mut self) -> Value {
        to_json(Reply::read_resp3(&mut self.stream).unwrap())
    }

    /// Sends an array of bulk strings.
    pub fn command(&mut self, words: &[&[u8]]) {
        self.send(encode(words));
    }

    /// Reads the next line, without its end.
    pub fn line(&mut self) -> String {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            assert_ne!(self.stream.read_until(b'\n', &mut line).unwrap(), 0, "the input ends");
        }
        String::from_utf8_lossy(&line[..line.len() - 2]).into_owned()
    }

    /// Reads the content of the next bulk or verbatim string.
    pub fn bulk(&mut self) -> Vec<u8> {
        let header = self.line();
        let length = header[1..].parse().unwrap_or_else(|_| panic!("{header:?}"));
        self.exactly(length)
    }

    /// Reads `length` bytes and the end of their line.
    pub fn exactly(&mut self, length: usize) -> Vec<u8> {
        let mut content = vec![0; length + 2];
        self.stream.read_exact(&mut content).unwrap();
        content.truncate(length);
        content
    }

    /// Expects the server to close the connection without a further reply.
    #[track_caller]
    pub fn expect_end(&mut self) {
        let mut rest = Vec::new();
        let result = self.stream.read_to_end(&mut rest);
        assert!(result.is_ok() && rest.is_empty(), "{result:?} {}", show(&rest));
        let _ = self.stream.socket().shutdown(Shutdown::Both);
    }
}

pub fn encode(words: &[&[u8]]) -> Vec<u8> {
    Batch::of(words).bytes().to_vec()
}

fn to_json(reply: Reply) -> Value {
    match reply {
        Reply::Simple(text) | Reply::Bulk(Some(text)) => text.into(),
        Reply::Error(text) => serde_json::json!({ "error": text }),
        Reply::Integer(number) => number.into(),
        Reply::Bulk(None) => Value::Null,
        Reply::Bytes(bytes) => String::from_utf8_lossy(&bytes).into(),
        Reply::Array(elements) => elements.into_iter().map(to_json).collect(),
        Reply::Boolean(is_true) => is_true.into(),
        Reply::Double(number) => number.parse::<f64>().unwrap().into(),
        Reply::Map(entries) => {
            let entry = |(name, value)| {
                (to_json(name).as_str().expect("a name").to_owned(), to_json(value))
            };
            entries.into_iter().map(entry).collect::<Map<_, _>>().into()
        }
    }
}

/// Bytes as text for a failure message. Long ones are cut.
fn show(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(500)].escape_ascii().to_string()
}

/// One node, and a client of it.
pub fn server() -> (Server, Client) {
    let server = Server::start(RespSettings::default());
    let client = server.connect();
    (server, client)
}

/// Three nodes that are linked. The first one leads.
pub fn trio() -> [Server; 3] {
    trio_with(&RespSettings::default())
}

pub fn trio_with(settings: &RespSettings) -> [Server; 3] {
    let one = Server::start(settings.clone());
    let [two, three] =
        ["n2", "n3"].map(|name| Server::named(name, &[&one], settings.clone(), true));
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    servers
}

/// Three voters whose numbered databases are strict, with their data directories in `dir`.
pub fn strict_trio(dir: &Path, settings: RespSettings) -> [Server; 3] {
    let settings = RespSettings { consistency: Consistency::Strict, ..settings };
    let start = |name: &str, join: Option<&Server>| {
        let builder = node_builder(name).data_dir(dir.join(name)).strict_numbers(0..16);
        let join = join.map(|other| other.node.status().address);
        Server::built(builder.join(join), settings.clone(), true)
    };
    let one = start("n1", None);
    let [two, three] = ["n2", "n3"].map(|name| start(name, Some(&one)));
    let servers = [one, two, three];
    wait_until_healthy(&servers);
    for server in &servers {
        until("all nodes vote", || {
            let nodes = server.node.status().strict.unwrap_or_default().nodes;
            let serves = server.connect().call("dbsize").is_number();
            serves && nodes.iter().filter(|node| node.votes).count() == 3
        });
    }
    servers
}

/// Two nodes that are linked.
pub fn pair() -> [Server; 2] {
    let one = Server::start(RespSettings::default());
    let two = Server::named("n2", &[&one], RespSettings::default(), true);
    let both = [one, two];
    wait_until_healthy(&both);
    both
}

/// Waits until all servers form one cluster with complete tables, and serve database 0.
pub fn wait_until_healthy(servers: &[Server]) {
    until("the cluster is healthy", || {
        servers.iter().all(|server| {
            let status = server.node.status();
            let here = status.nodes.iter().filter(|node| !node.linked_to.is_empty());
            status.cluster_state == ClusterState::Healthy
                && here.count() == servers.len()
                && server.is_serving()
        })
    });
}

/// Cuts the links between two servers.
pub fn cut(servers: &[Server; 2]) {
    let [one, two] = servers;
    one.node.admin().cut("n2").unwrap();
    two.node.admin().cut("n1").unwrap();
    until("both are alone", || servers.iter().all(|it| it.node.status().links.is_empty()));
}

pub fn heal(servers: &[Server]) {
    servers.iter().for_each(|server| server.node.admin().heal());
}

#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(30), "not in 30 s: {what}");
        task::sleep(Duration::from_millis(20));
    }
}

/// True if no record of a collection is stored, not even a hidden one.
pub fn has_only_strings(table: &tombolo_node::RawTable) -> bool {
    let mut strings = 0;
    table.for_each(|_, _| strings += 1);
    table.len() == strings
}

/// Returns the typed API of a server's node, as an application that embeds the node has it.
pub fn typed(node: &tombolo_node::Node) -> TypedNode {
    TypedNode::from(node.clone())
}
