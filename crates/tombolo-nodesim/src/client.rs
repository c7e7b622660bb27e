//! The simulator's client for the Redis protocol and for HTTP.
//!
//! Every request goes through this client, so it checks two promises for all of them. A running
//! node must reply within `REPLY_TIMEOUT`. And it must reply within `MAX_WAIT` if no fault concerns
//! the nodes that the command needs.
//!
//! The client sorts errors into two kinds. After `-TRYAGAIN`, for example, the command must have no
//! effect. After a lost connection, it may or may not have one.

use crate::cluster::{Cluster, HTTP_PORT, Holder, Node, RESP_PORT, SENTINEL_PORT};
use crate::report::{Promise, Situation};
use crate::story::{self, at, cover, fail, log_detail};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tombolo_cli::client::{Batch, Reply};
use tombolo_io::Platform;
use tombolo_io::net::Stream;
use tombolo_world::disk::Health;
use tombolo_world::now;
use tombolo_world::process::Process;

/// Time within which a node must reply: several times its `ack-timeout` of 5 s.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest time that a client may wait for something that its command does not need.
pub const MAX_WAIT: Duration = Duration::from_secs(2);

/// The ordered database of the runs with random faults.
const ORDERED_DATABASE: &str = "2";

/// Commands that may need every node, whichever database is selected.
const CLUSTER_COMMANDS: [&str; 5] = ["TOMBOLO", "CONFIG", "ACL", "FUNCTION", "SELECT"];

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Prefixes of the errors which promise that the command has no effect.
const REFUSALS: [&str; 4] = ["TRYAGAIN", "LOADING", "OOM", "EXECABORT"];

/// The failure of a request, by what it says about the request's effect.
#[derive(Clone, Debug)]
pub enum RequestError {
    /// The request had no effect, and never will have one.
    Refused(String),
    /// The request may have been executed, or may be executed later, but at most once.
    Uncertain(String),
}

impl RequestError {
    pub fn text(&self) -> &str {
        let (RequestError::Refused(text) | RequestError::Uncertain(text)) = self;
        text
    }
}

pub type Outcome<T = Reply> = Result<T, RequestError>;

pub struct Client {
    cluster: &'static Cluster,
    pub node: &'static Node,
    pub process: &'static Process,
    /// The connection. `None` after an error.
    stream: Option<Stream>,
    input: Vec<u8>,
    /// The number or name of the selected database. Empty before the first `SELECT`.
    database: String,
    /// Time after which the client stops waiting for a reply, and closes the connection.
    pub reply_timeout: Duration,
}

impl Client {
    async fn open(cluster: &'static Cluster, node: &'static Node, port: u16) -> Outcome<Client> {
        let connecting = timeout(CONNECT_TIMEOUT, cluster.outside.connect(node.machine.port(port)));
        let stream = connecting.await.ok().and_then(Result::ok);
        let opened = stream.zip(node.machine.process());
        let (stream, process) =
            opened.ok_or_else(|| RequestError::Refused("no connection".to_owned()))?;
        let stream = Some(stream);
        let database = String::new();
        Ok(Client {
            cluster,
            node,
            process,
            stream,
            input: Vec::new(),
            database,
            reply_timeout: REPLY_TIMEOUT,
        })
    }

    pub async fn connect(cluster: &'static Cluster, node: &'static Node) -> Outcome<Client> {
        Client::open(cluster, node, RESP_PORT).await
    }

    /// Opens another connection, to a random node.
    pub async fn to_any_node(&self) -> Outcome<Client> {
        self.to(self.cluster.any_node()).await
    }

    /// Opens another connection.
    pub async fn to(&self, node: &'static Node) -> Outcome<Client> {
        Client::connect(self.cluster, node).await
    }

    pub async fn select(&mut self, database: impl std::fmt::Display) -> Outcome<()> {
        self.call(&format!("SELECT {database}")).await?;
        self.database = database.to_string();
        Ok(())
    }

    pub fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    /// Returns the node's process and the present time, as evidence that this process has the write
    /// that it has just acknowledged or shown.
    pub fn holder(&self) -> Holder {
        Holder { process: self.process, time: now() }
    }

    /// Waits up to `limit` for a pushed message, such as that of a subscription. Returns `None` on
    /// a timeout.
    pub async fn pushed(&mut self, limit: Duration) -> Outcome<Option<Reply>> {
        let closed = || RequestError::Uncertain("the connection is closed".to_owned());
        let mut stream = self.stream.clone().ok_or_else(closed)?;
        timeout(limit, self.read(&mut stream)).await.ok().transpose().map_err(|_| closed())
    }

    /// Sends one command, and leaves its reply to [`Client::pushed`], which also reports an error.
    pub async fn send(&mut self, line: &str) {
        story::count_request();
        let Some(stream) = &mut self.stream else { return };
        if stream.write_all(Batch::of(line.split(' ')).bytes()).await.is_err() {
            self.stream = None;
        }
    }

    /// Sends one command, whose arguments are separated by spaces, and returns its reply.
    pub async fn call(&mut self, line: &str) -> Outcome {
        self.call_last(Batch::of(line.split(' '))).await
    }

    /// Sends a pipeline, and returns the result of its last command, such as `EXEC`.
    pub async fn call_last(&mut self, batch: Batch) -> Outcome {
        self.call_each(batch).await.pop().expect("a batch has a command")
    }

    /// Sends a pipeline, and returns the result of each command.
    pub async fn call_each(&mut self, batch: Batch) -> Vec<Outcome> {
        story::count_request();
        let began = now();
        let run_token = self.run_token();
        let mut replies = Vec::new();
        let ended = timeout(self.reply_timeout, self.exchange(&batch, &mut replies)).await;
        let shown = || {
            let args = show(batch.bytes());
            format!("{args} to {}/{} at {}", self.node.name(), self.database, at(began))
        };
        if ended.is_err() && self.reply_timeout >= REPLY_TIMEOUT {
            self.fail_without_reply(run_token, &shown());
        }
        if now() - began > MAX_WAIT && self.must_be_fast(&batch, began) {
            fail(Promise::NoNeedlessWait, format!("{:.1?} for {}", now() - began, shown()));
        }
        let mut outcomes: Vec<_> = replies.into_iter().map(outcome).collect();
        outcomes.resize(batch.count(), Err(RequestError::Uncertain("no reply".to_owned())));
        log_detail(format_args!("{}: {:.200}", Lazy(shown), Lazy(|| format!("{outcomes:?}"))));
        outcomes
    }

    /// Returns true if nothing that `batch` needs has had a fault since `began`.
    fn must_be_fast(&self, batch: &Batch, began: Duration) -> bool {
        let args = show(batch.bytes());
        let has = |command: &str| args.split(' ').any(|word| word == command);
        let needs_followers =
            self.database != ORDERED_DATABASE || CLUSTER_COMMANDS.into_iter().any(has);
        let since = self.cluster.unaffected_since(self.node, needs_followers);
        // Runs with ballast are exempt. One large value can occupy a link for seconds, because the
        // smallest simulated socket buffers do not grow.
        since.is_some_and(|since| since <= began) && !has("BLPOP") && !self.cluster.plan.has_ballast
    }

    /// Returns [`Process::run_token`], which stays equal while the process runs without a pause.
    /// Returns `None` while a hanging disk may delay the node's start.
    fn run_token(&self) -> Option<usize> {
        // A node opens its ports first, and serves only after it has flushed its log.
        let has_served =
            self.node.last_replied.get().is_some_and(|it| std::ptr::eq(it, self.process));
        let hangs = self.node.machine.disk.health() == Health::Hanging;
        self.process.run_token().filter(|_| has_served || !hangs)
    }

    /// Fails the run because a request got no reply, unless the process was frozen or has ended
    /// meanwhile.
    fn fail_without_reply(&self, run_token: Option<usize>, request: &str) {
        if run_token.is_some() && run_token == self.run_token() {
            fail(Promise::BoundedTime, format!("no reply to {request}"));
        }
    }

    async fn exchange(&mut self, batch: &Batch, replies: &mut Vec<Reply>) -> io::Result<()> {
        let mut stream = self.stream.take().ok_or(io::ErrorKind::NotConnected)?;
        stream.write_all(batch.bytes()).await?;
        while replies.len() < batch.count() {
            replies.push(self.read(&mut stream).await?);
        }
        self.stream = Some(stream);
        Ok(())
    }

    async fn read(&mut self, stream: &mut Stream) -> io::Result<Reply> {
        loop {
            let mut rest = &self.input[..];
            match Reply::read(&mut rest) {
                Ok(reply) => {
                    self.input.drain(..self.input.len() - rest.len());
                    self.node.last_replied.set(Some(self.process));
                    return Ok(reply);
                }
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    self.input.reserve(4096);
                    if stream.read_buf(&mut self.input).await? == 0 {
                        return Err(error);
                    }
                }
                Err(error) => panic!("{} sends {error}", self.node.name()),
            }
        }
    }
}

/// Text that is made only if it is shown.
struct Lazy<F>(F);

impl<F: Fn() -> String> std::fmt::Display for Lazy<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&self.0())
    }
}

/// Returns encoded commands as readable text, with long arguments shortened.
fn show(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let args = text.lines().filter(|line| !line.starts_with(['*', '$']));
    args.map(|word| format!("{:.24}", word.replace(char::is_control, "?")))
        .collect::<Vec<_>>()
        .join(" ")
}

fn outcome(reply: Reply) -> Outcome {
    let Some(error) = reply.error() else { return Ok(reply) };
    // An error inside the reply to EXEC leaves the other commands executed.
    let is_complete = matches!(reply, Reply::Error(_));
    if is_complete && REFUSALS.iter().any(|refusal| error.starts_with(refusal)) {
        cover(if error.starts_with("OOM") { Situation::OutOfMemory } else { Situation::Refused });
        return Err(RequestError::Refused(error.to_owned()));
    }
    cover(Situation::Uncertain);
    Err(RequestError::Uncertain(error.to_owned()))
}

/// Sends one command on a new connection.
pub async fn call(cluster: &'static Cluster, node: &'static Node, line: &str) -> Outcome {
    Client::connect(cluster, node).await?.call(line).await
}

/// Returns the address of the master that the Sentinel of a node names, if it names one.
pub async fn master(cluster: &'static Cluster, node: &'static Node) -> Option<&'static Node> {
    let mut sentinel = Client::open(cluster, node, SENTINEL_PORT).await.ok()?;
    sentinel.reply_timeout = CONNECT_TIMEOUT;
    let reply = sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME tombolo").await.ok()?;
    let host = text(reply.elements().first()?);
    cluster.nodes().into_iter().find(|node| node.machine.ip.to_string() == host)
}

/// Sends an HTTP request. Returns the body of the response if its status is 200, and an error
/// otherwise.
pub async fn http(
    cluster: &'static Cluster,
    node: &'static Node,
    request: &str,
    body: &[u8],
) -> Outcome<Vec<u8>> {
    let mut client = Client::open(cluster, node, HTTP_PORT).await?;
    let mut stream = client.stream.take().expect("it is new");
    let run_token = client.run_token();
    let head = format!(
        "{request} HTTP/1.0\r\nHost: {}\r\nContent-Type: application/octet-stream\r\n\
         Content-Length: {}\r\n\r\n",
        node.machine.ip,
        body.len()
    );
    let mut response = Vec::new();
    let exchange = async {
        stream.write_all(&[head.as_bytes(), body].concat()).await?;
        stream.read_to_end(&mut response).await
    };
    // A restore waits up to 30 s for the other nodes.
    let ended = timeout(2 * REPLY_TIMEOUT, exchange).await;
    if ended.is_err() {
        client.fail_without_reply(run_token, &format!("{request} to {}", node.name()));
    }
    let is_complete = matches!(ended, Ok(Ok(_)));
    match response.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
        Some(end) if is_complete && &response[9..12] == b"200" => Ok(response.split_off(end + 4)),
        _ => Err(RequestError::Uncertain(String::from_utf8_lossy(&response).into_owned())),
    }
}

/// Returns the content of a string. Other replies have an empty one.
pub fn text(reply: &Reply) -> &str {
    match reply {
        Reply::Simple(text) | Reply::Bulk(Some(text)) => text,
        _ => "",
    }
}

/// Returns an integer, or the number in a string.
pub fn number(reply: &Reply) -> u64 {
    match reply {
        Reply::Integer(number) => *number as u64,
        _ => text(reply).parse().unwrap_or_else(|_| panic!("{reply:?} is no number")),
    }
}

/// Returns a field of a map.
pub fn field<'r>(map: &'r Reply, name: &str) -> &'r Reply {
    let found = map.elements().chunks(2).find(|pair| text(&pair[0]) == name);
    found.map_or(&Reply::Bulk(None), |pair| &pair[1])
}
