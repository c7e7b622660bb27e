//! The progress of long commands, on a pseudo-terminal and in a pipe.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use tombolo_cli::client::Api;
use tombolo_node::BackupRecordCounter;
use tombolo_server::http::view::RestoringView;

use crate::common::{Node, tombolo, wait_until};

fn command_of(arguments: &[&str]) -> Command {
    let mut command = tombolo();
    command.args(arguments).env("TERM", "xterm");
    command
}

/// Runs a command on a terminal. Checks that it draws each of `steps` with a total, a rate and the
/// time that is left, and that it clears its progress. Returns all that it wrote.
fn assert_shown(arguments: &[&str], steps: &[&str]) -> String {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let screen = openpt(flags).unwrap();
    unlockpt(&screen).unwrap();
    let terminal = ioctl_tiocgptpeer(&screen, flags).unwrap();
    let mut child = command_of(arguments).stdout(terminal).spawn().unwrap();
    let mut bytes = Vec::new();
    // Reading ends with an error, once the command has closed the terminal.
    let _ = File::from(screen).read_to_end(&mut bytes);
    let shown = String::from_utf8(bytes).unwrap();
    assert!(child.wait().unwrap().success(), "{shown:?}");
    for step in steps {
        let parts = [*step, " % of ", "/s, ", " left"];
        let mut frames = shown.split('\r');
        assert!(frames.any(|it| parts.iter().all(|&part| it.contains(part))), "{step}: {shown:?}");
    }
    let (_, result) = shown.rsplit_once("\x1b[2K").unwrap();
    assert!(!result.contains(" % of "), "{shown:?}");
    shown
}

fn assert_silent(arguments: &[&str]) {
    let output = command_of(arguments).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let output_text = String::from_utf8(output.stdout).unwrap();
    assert!(
        !output_text.contains(['\r', '\x1b', '%']) && !output_text.contains("/s, "),
        "{output_text:?}"
    );
}

/// Starts a node with 703 keys in 707 records. Its files take more than one read.
fn node_with_data() -> Node {
    let node = Node::start("one", &[]);
    node.wait_until_ready();
    let mut pairs = vec!["MSET".to_owned()];
    for key in 0..700 {
        pairs.push(key.to_string());
        pairs.push((0..32).map(|_| format!("{:032x}", rand::random::<u128>())).collect());
    }
    assert_eq!(node.call(&pairs.iter().map(String::as_str).collect::<Vec<_>>()).error(), None);
    for line in ["HSET hash a 1 b 2", "RPUSH list 1 2 3 4", "INCR count", "TOMBOLO CREATE carts"] {
        assert_eq!(node.call(&line.split(' ').collect::<Vec<_>>()).error(), None);
    }
    node
}

/// Returns the address of a relay to `http`. The relay pauses each upload in the middle, until the
/// node has made progress and some more requests have passed.
fn start_slow_relay(http: String) -> String {
    const FIRST: u64 = 200_000;
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let pass_request = |api: Api, mut client: TcpStream, mut node: TcpStream| {
        if io::copy(&mut (&client).take(FIRST), &mut node)? == FIRST {
            let restores = || api.get::<Vec<RestoringView>>("restores").unwrap();
            wait_until("progress", || restores().iter().any(|it| it.done > 0));
            let before = REQUESTS.load(Relaxed);
            wait_until("more requests", || REQUESTS.load(Relaxed) > before + 3);
        }
        io::copy(&mut client, &mut node)
    };
    thread::spawn(move || {
        for client in listener.incoming().map(Result::unwrap) {
            REQUESTS.fetch_add(1, Relaxed);
            let node = TcpStream::connect(&http).unwrap();
            let [mut from, mut to] = [&node, &client].map(|it| it.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            let api = Api::new(&http);
            thread::spawn(move || pass_request(api, client, node));
        }
    });
    address
}

#[test]
fn long_commands_show_rate_and_time_left_on_a_terminal_and_nothing_in_a_pipe() {
    let folder = tempfile::tempdir().unwrap();
    let [saved, dump] = ["backup", "dump"].map(|it| format!("{}/{it}", folder.path().display()));
    let node = node_with_data();
    let [http, resp] = [node.http(), node.resp()];
    // With a second table, a verification has more than one step.
    assert_silent(&["set", "c", "3", "--table", "carts", "--http", &http]);
    let both = |arguments: &[&str], steps: &[&str]| {
        assert_silent(arguments);
        assert_shown(arguments, steps)
    };

    let backup = both(&["backup", &saved, "--table", "default", "--http", &http], &["saving"]);
    assert!(backup.contains(" % of 707 records"), "{backup:?}");
    assert_eq!(BackupRecordCounter::default().feed(&std::fs::read(&saved).unwrap()), Ok(707));
    assert_silent(&["restore", &saved, "--http", &http]);
    let relay = start_slow_relay(node.http());
    assert_shown(&["restore", &saved, "--http", &relay], &["checking", "restoring"]);
    both(&["verify", "--http", &http], &["comparing"]);
    let export = ["export", &dump, "--allow-incomplete", "--resp", &resp];
    let export = both(&export, &["receiving", "checking"]);
    assert!(export.contains(" % of 703 keys"), "{export:?}");
    let import = both(&["import", &dump, "--flush", "--resp", &resp], &["checking", "writing"]);
    assert!(import.contains("deleting [................] 0 % of 703 keys"), "{import:?}");
    both(&["import", &dump, "--compare", "--resp", &resp], &["comparing", "scanning"]);
}
