//! A server that does no work. It treats each read from a connection as one request, and replies
//! "OK". No server that gets one request at a time can be faster.

use anyhow::Result;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};

const LISTENER: Token = Token(0);

/// Serves until it is killed.
pub fn play(port: u16) -> Result<()> {
    let mut poll = Poll::new()?;
    let mut listener = TcpListener::bind(([127, 0, 0, 1], port).into())?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let mut connections = HashMap::new();
    let mut events = Events::with_capacity(1_024);
    let mut last = LISTENER;
    loop {
        poll.poll(&mut events, None)?;
        for event in &events {
            if event.token() == LISTENER {
                // An event is reported once, even if several connections are waiting.
                while let Ok((mut stream, _)) = listener.accept() {
                    stream.set_nodelay(true)?;
                    // No number is used twice, so a late event cannot reach another connection.
                    last = Token(last.0 + 1);
                    poll.registry().register(&mut stream, last, Interest::READABLE)?;
                    connections.insert(last, stream);
                }
            } else if !connections.get_mut(&event.token()).is_some_and(reply) {
                connections.remove(&event.token());
            }
        }
    }
}

/// Replies to the pending request. Returns false if the connection has ended.
fn reply(stream: &mut TcpStream) -> bool {
    // A request of the load is much shorter than this.
    let mut bytes = [0; 1_024];
    match stream.read(&mut bytes) {
        Ok(0) => false,
        Ok(_) if bytes.starts_with(b"PING") => stream.write_all(b"+PONG\r\n").is_ok(),
        Ok(_) => stream.write_all(b"+OK\r\n").is_ok(),
        Err(error) => error.kind() == ErrorKind::WouldBlock,
    }
}
