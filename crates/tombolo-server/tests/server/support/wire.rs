//! A connection that blocks, on the platform of the test: the real one, or a simulated one.

use std::future::poll_fn;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadBuf};
use tombolo_io::current;
use tombolo_io::net::{Keepalive, Stream};
use tombolo_io::task::{Runtime, block_for, block_on};

const IO_TIMEOUT: Duration = Duration::from_secs(90);

/// Size of the buffer for reads, in bytes. It is small, for clients that must not read.
const BUFFER: usize = 512;

pub struct Wire(BufReader<Blocking>);

struct Blocking {
    stream: Stream,
    limit: Duration,
}

impl Wire {
    pub fn connect(address: SocketAddr) -> Wire {
        Wire::opened_by(current().connect(address))
    }

    pub fn opened_by(open: impl Future<Output = io::Result<Stream>> + Send + 'static) -> Wire {
        let runtime = Runtime::from(current().timers().unwrap().clone());
        let stream = block_on(runtime.spawn(open)).unwrap().unwrap();
        // The server may have closed the connection already.
        let _ = stream.tune(Keepalive { after: IO_TIMEOUT, every: IO_TIMEOUT, probes: 1 });
        Wire::of(stream)
    }

    pub fn of(stream: Stream) -> Wire {
        Wire(BufReader::with_capacity(BUFFER, Blocking { stream, limit: IO_TIMEOUT }))
    }

    pub fn socket(&self) -> &Stream {
        &self.0.get_ref().stream
    }

    /// Returns true if `count` bytes can be read without a wait.
    pub fn has_input(&self, count: usize) -> bool {
        let mut bytes = vec![0; count];
        let mut peeked = ReadBuf::new(&mut bytes);
        block_for(Duration::ZERO, poll_fn(|context| self.socket().poll_peek(context, &mut peeked)));
        self.0.buffer().len() + peeked.filled().len() >= count
    }

    /// Sets the time after which a read or a write fails with `WouldBlock`.
    pub fn set_limit(&mut self, limit: Duration) {
        self.0.get_mut().limit = limit;
    }
}

impl Read for Blocking {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        block_for(self.limit, self.stream.read(into)).ok_or(io::ErrorKind::WouldBlock)?
    }
}

impl Read for Wire {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl BufRead for Wire {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.0.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        self.0.consume(count);
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Blocking { stream, limit } = self.0.get_mut();
        block_for(*limit, stream.write(bytes)).ok_or(io::ErrorKind::WouldBlock)?
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
