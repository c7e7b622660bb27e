//! A minimal Redis client: one thread, and one pending request on each connection. It puts the same
//! load on every server, so that their results can be compared.

use crate::histogram::Histogram;
use crate::load::{Rng, VALUE_BYTES};
use crate::servers::{key, push_command};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

/// Options of the load.
#[derive(Args, Debug)]
pub struct RedisLoad {
    /// Port of the server.
    port: u16,
    /// Number of connections.
    connections: usize,
    /// Number of replicas for the WAIT after each SET. With 0 there is no WAIT.
    replicas: u8,
    /// Number of records.
    records: u64,
    warm_up: u64,
    window: u64,
}

struct Connection {
    stream: TcpStream,
    sent: Instant,
    reply: Vec<u8>,
}

/// Loads a server, and reports the results.
pub fn play(load: &RedisLoad) -> Result<()> {
    let mut poll = Poll::new()?;
    let mut connections = connect(load, &poll)?;
    let mut client = Client { load, rng: Rng::new(1), request: Vec::new(), number: 0 };
    for connection in &mut connections {
        client.send(connection)?;
    }
    // The measured window begins after the warm-up.
    let start = Instant::now() + Duration::from_millis(load.warm_up);
    let end = start + Duration::from_millis(load.window);
    let mut histogram = Histogram::default();
    let mut events = Events::with_capacity(load.connections);
    let mut now = Instant::now();
    while now < end {
        poll.poll(&mut events, Some(Duration::from_secs(10)))?;
        ensure!(!events.is_empty(), "the server has not replied for 10 s");
        for event in &events {
            let connection = &mut connections[event.token().0];
            if client.receive(connection)? {
                now = Instant::now();
                // A request that was sent during the warm-up does not count.
                if connection.sent >= start {
                    histogram.record((now - connection.sent).as_nanos() as u64);
                }
                client.send(connection)?;
            }
        }
    }
    let seconds = (now - start).as_secs_f64();
    super::result("per_second", histogram.count() as f64 / seconds);
    super::result("p50", histogram.quantile(0.5));
    super::result("p99", histogram.quantile(0.99));
    super::result("p999", histogram.quantile(0.999));
    super::result("max", histogram.max());
    super::end();
    Ok(())
}

fn connect(load: &RedisLoad, poll: &Poll) -> Result<Vec<Connection>> {
    let connect = |number| {
        let stream = std::net::TcpStream::connect(("127.0.0.1", load.port))?;
        stream.set_nodelay(true)?;
        // mio leaves this to the program for sockets that it did not open.
        stream.set_nonblocking(true)?;
        let mut stream = TcpStream::from_std(stream);
        poll.registry().register(&mut stream, Token(number), Interest::READABLE)?;
        Ok(Connection { stream, sent: Instant::now(), reply: Vec::with_capacity(256) })
    };
    (0..load.connections).map(connect).collect()
}

struct Client<'a> {
    load: &'a RedisLoad,
    rng: Rng,
    request: Vec<u8>,
    /// Number of requests so far.
    number: u64,
}

impl Client<'_> {
    /// Sends the next request in one piece.
    fn send(&mut self, connection: &mut Connection) -> Result<()> {
        // `Server::fill` has written the same keys.
        let key = key(self.rng.below(self.load.records));
        self.number += 1;
        let value = crate::load::value(self.number);
        self.request.clear();
        push_command(&mut self.request, &[b"SET", key.as_bytes(), &value]);
        if self.load.replicas > 0 {
            let replicas = self.load.replicas.to_string();
            push_command(&mut self.request, &[b"WAIT", replicas.as_bytes(), b"5000"]);
        }
        // Before the write, because the server may reply while the call returns.
        connection.sent = Instant::now();
        let written = connection.stream.write(&self.request).context("sending")?;
        // A request is much smaller than the buffer of a socket, so it is written as a whole.
        ensure!(
            written == self.request.len(),
            "{VALUE_BYTES} bytes did not fit into a socket's buffer"
        );
        Ok(())
    }

    /// Reads from a connection. Returns true if the reply is complete. One read is enough, because
    /// further bytes cause another event.
    fn receive(&self, connection: &mut Connection) -> Result<bool> {
        let mut bytes = [0; 256];
        match connection.stream.read(&mut bytes) {
            Ok(0) => bail!("the server closed a connection"),
            Ok(count) => connection.reply.extend_from_slice(&bytes[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        let wanted = if self.load.replicas > 0 { 2 } else { 1 };
        // Each reply is one line, so the line feeds tell if all have come.
        let lines = connection.reply.iter().filter(|byte| **byte == b'\n').count();
        if lines < wanted {
            return Ok(false);
        }
        let expected = match self.load.replicas {
            0 => "+OK\r\n".to_owned(),
            replicas => format!("+OK\r\n:{replicas}\r\n"),
        };
        let reply = &connection.reply;
        ensure!(
            *reply == expected.as_bytes(),
            "the server replied {}",
            String::from_utf8_lossy(reply)
        );
        connection.reply.clear();
        Ok(true)
    }
}
