//! Examples as processes: the nodes of a cluster, with their input and output.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the command for an example that `cargo test` has built beside this test.
pub fn command(example: &str) -> Command {
    let test = std::env::current_exe().unwrap();
    let name = format!("{example}{}", std::env::consts::EXE_SUFFIX);
    // Cargo puts a test some folders below `target/debug`, and does not promise how many.
    let mut candidates = test.ancestors().map(|folder| folder.join("examples").join(&name));
    let binary = candidates.find(|path| path.is_file());
    let binary = binary.expect("build the examples first: cargo build -p tombolo --examples");
    Command::new(binary)
}

/// Starts the nodes `a`, `b` and `c`, and waits until all are linked. `a` is the leader.
pub fn three(example: &str) -> [ExampleProcess; 3] {
    three_with(example, |_, _| ())
}

/// Like [`three`]. `prepare` gets the name of each node, and changes its command.
pub fn three_with(example: &str, prepare: impl Fn(&str, &mut Command)) -> [ExampleProcess; 3] {
    let start = |name: &str, seed: Option<&str>| {
        let mut command = command(example);
        prepare(name, command.arg(name).args(seed));
        ExampleProcess::start(command)
    };
    let mut a = start("a", None);
    let seed = a.after("start more nodes with another name and the seed ");
    let mut b = start("b", Some(&seed));
    let mut c = start("c", Some(&seed));
    a.after("linked with [b c]");
    b.after("linked with [a c]");
    c.after("linked with [a b]");
    [a, b, c]
}

/// A running example. Dropping it kills the process.
pub struct ExampleProcess {
    child: Child,
    output: Receiver<String>,
    /// Lines that were printed, and that no call has taken yet.
    unread: Vec<String>,
}

impl ExampleProcess {
    pub fn start(mut command: Command) -> ExampleProcess {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, output) = channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|it| sender.send(it)));
        ExampleProcess { child, output, unread: Vec::new() }
    }

    /// Types a line.
    pub fn send_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Takes the first line that begins with `prefix`, if there is one by now. Returns its rest.
    pub fn take(&mut self, prefix: &str) -> Option<String> {
        self.unread.extend(self.output.try_iter());
        let at = self.unread.iter().position(|line| line.starts_with(prefix))?;
        Some(self.unread.remove(at).split_off(prefix.len()))
    }

    /// Waits for a line that begins with `prefix`, and returns its rest.
    pub fn after(&mut self, prefix: &str) -> String {
        loop {
            if let Some(rest) = self.take(prefix) {
                return rest;
            }
            match self.output.recv_timeout(TEST_TIMEOUT) {
                Ok(line) => self.unread.push(line),
                Err(error) => panic!("no {prefix:?} ({error}), only {:?}", self.unread),
            }
        }
    }

    /// Types a line, and returns the rest of the answer that begins with `prefix`.
    pub fn request(&mut self, line: &str, prefix: &str) -> String {
        self.send_line(line);
        self.after(prefix)
    }

    /// Sends a signal, such as `TERM`, and checks that the process then ends with status 0.
    pub fn stop(&mut self, signal: &str) {
        let kill = format!("kill -{signal} {}", self.child.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
        until("the process has ended", || self.child.try_wait().unwrap().is_some());
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}");
    }

    /// Ends the process as `kill -9` does.
    pub fn kill(self) {}
}

impl Drop for ExampleProcess {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for a condition.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < TEST_TIMEOUT, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
