//! A real Redis beside the nodes.

use std::{
    net::{SocketAddr, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
};

use super::{Client, until};

/// Reads a reply, as the lines and strings that it consists of.
pub fn reply(client: &mut Client, parts: &mut Vec<String>) {
    let line = client.line();
    let (kind, rest) = line.split_at(1);
    match (kind, rest.parse::<usize>()) {
        ("$", Ok(length)) => parts.push(client.exactly(length).escape_ascii().to_string()),
        ("*", Ok(count)) => {
            parts.push(line);
            (0..count).for_each(|_| reply(client, parts));
        }
        _ => parts.push(line),
    }
}

/// A Redis that ends with the test.
pub struct Redis(Child, SocketAddr);

impl Redis {
    pub fn start() -> Redis {
        Redis::start_application("redis-server")
    }

    /// Starts the Redis 8 that `./test` has installed. Without one, says that the test is skipped.
    pub fn start_8() -> Option<Redis> {
        let program = std::env::var("TOMBOLO_TEST_REDIS_8").ok().filter(|path| !path.is_empty());
        if program.is_none() {
            eprintln!("SKIPPED: TOMBOLO_TEST_REDIS_8 does not name the server of Redis 8.8");
        }
        program.as_deref().map(Redis::start_application)
    }

    fn start_application(program: &str) -> Redis {
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut command = Command::new(program);
        command.args(["--port", &free.port().to_string(), "--bind", "127.0.0.1"]);
        command.args(["--save", "", "--appendonly", "no"]).stdout(Stdio::null());
        let child = command.spawn().expect("redis-server is installed: use ./test");
        let redis = Redis(child, free);
        until("redis-server listens", || TcpStream::connect(free).is_ok());
        redis
    }

    pub fn connect(&self) -> Client {
        Client::connect(self.1)
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// True if Redis has to be there, as it is with `./test`. If not, says that the test is skipped.
pub fn is_wanted() -> bool {
    let has_python = std::env::var_os("TOMBOLO_TEST_PYTHON").is_some_and(|value| !value.is_empty());
    let is_wanted =
        has_python || std::env::var("TOMBOLO_TEST_CLIENTS").is_ok_and(|value| value == "1");
    if !is_wanted {
        eprintln!("SKIPPED: neither TOMBOLO_TEST_PYTHON nor TOMBOLO_TEST_CLIENTS=1 is set");
    }
    is_wanted
}
