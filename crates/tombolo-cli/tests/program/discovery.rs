//! Nodes that find each other by the real dnsmasq and the real PostgreSQL.
//!
//! `./test` installs both and sets TOMBOLO_TEST_SERVERS=1. Without it the tests are skipped with a
//! message.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{Node, Process, free_ports, wait_for, wait_until, wait_until_healthy};
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

pub fn is_enabled() -> bool {
    let is_enabled = std::env::var("TOMBOLO_TEST_SERVERS").is_ok_and(|value| value == "1");
    if !is_enabled {
        eprintln!("SKIPPED: TOMBOLO_TEST_SERVERS=1 is not set; use ./test");
    }
    is_enabled
}

/// Starts a node that has not found any other yet.
fn start(name: &str, spec: &str) -> Node {
    Node::start(name, &["--discovery", spec])
}

/// A PostgreSQL server of this test.
struct Database {
    programs: PathBuf,
    folder: TempDir,
    port: u16,
}

impl Database {
    /// Creates the files of a server, which does not run yet.
    fn create() -> Database {
        // Debian has the programs of each version in a folder of its own.
        let versions = std::fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed");
        let newest = versions.map(|version| version.unwrap().path()).max();
        let programs = newest.expect("PostgreSQL is installed").join("bin");
        let folder = tempfile::tempdir().unwrap();
        if geteuid().is_root() {
            let owned = Command::new("chown").arg("postgres").arg(folder.path()).status();
            assert!(owned.unwrap().success());
        }
        let database = Database { programs, folder, port: free_ports(1) };
        database.run("initdb", &["--auth=trust", "--username=tombolo", "--no-sync"]);
        database
    }

    fn start(&self) {
        let folder = self.folder.path().display();
        let options = format!("-h 127.0.0.1 -p {} -k {folder} -F", self.port);
        let log = self.folder.path().join("log");
        self.run("pg_ctl", &["start", "--wait", "-o", &options, "-l", log.to_str().unwrap()]);
    }

    fn stop(&self) {
        self.run("pg_ctl", &["stop", "--mode=immediate"]);
    }

    /// Lets the server accept only encrypted connections. Returns the file of its CA.
    fn demand_tls(&self) -> String {
        let data = self.folder.path().join("data");
        for arguments in [&["init"][..], &["issue", "server", "--host", "127.0.0.1"]] {
            let command = crate::common::tombolo()
                .arg("certs")
                .args(arguments)
                .arg("--dir")
                .arg(&data)
                .status();
            assert!(command.unwrap().success());
        }
        let settings = "ssl = on\nssl_cert_file = 'server.pem'\nssl_key_file = 'server-key.pem'\n";
        std::fs::write(data.join("postgresql.auto.conf"), settings).unwrap();
        std::fs::write(data.join("pg_hba.conf"), "hostssl all all 127.0.0.1/32 trust\n").unwrap();
        if geteuid().is_root() {
            let owned = Command::new("chown").args(["-R", "postgres"]).arg(&data).status();
            assert!(owned.unwrap().success());
        }
        data.join("ca.pem").display().to_string()
    }

    fn spec(&self) -> String {
        format!("postgres://tombolo@127.0.0.1:{}/postgres", self.port)
    }

    fn run(&self, program: &str, arguments: &[&str]) {
        let program = self.programs.join(program);
        // PostgreSQL refuses to run as root.
        let mut command = if geteuid().is_root() {
            let mut command = Command::new("runuser");
            command.args(["-u", "postgres", "--"]).arg(program);
            command
        } else {
            Command::new(program)
        };
        let data = self.folder.path().join("data");
        // Send the output to a file. The server would otherwise inherit the pipes of this test, and
        // keep them open.
        let log = std::fs::File::create(std::env::temp_dir().join("postgresql.log")).unwrap();
        command.arg("-D").arg(data).args(arguments).stdout(log.try_clone().unwrap()).stderr(log);
        let status = command.current_dir("/").status().unwrap();
        assert!(status.success(), "{command:?}: {status}");
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if self.folder.path().join("data/postmaster.pid").exists() {
            self.stop();
        }
    }
}

#[test]
fn nodes_register_in_a_database_that_starts_late_and_has_an_outage() {
    if !is_enabled() {
        return;
    }
    let database = Database::create();
    let spec = database.spec();
    let mut nodes = vec![start("n1", &spec), start("n2", &spec), start("n3", &spec)];
    let failing = |node: &Node| {
        let backends = node.status()?.discovery.backends;
        backends[0].failing_since.and(backends[0].error.clone())
    };
    wait_until("the failure is in the status", || nodes.iter().all(|node| failing(node).is_some()));
    assert!(failing(&nodes[0]).unwrap().contains("database postgres at 127.0.0.1"));
    assert!(
        !nodes[0].status().unwrap().ready,
        "others may be there, so no cluster is bootstrapped"
    );
    database.start();
    wait_until_healthy(&nodes);
    database.stop();
    wait_until("the failure is in the status", || failing(&nodes[0]).is_some());
    let ready = |node: &Node| node.status().is_some_and(|status| status.ready);
    assert!(nodes.iter().all(ready), "a cluster does not need the database");
    nodes.push(start("n4", &spec));
    wait_until("the new node asks", || failing(&nodes[3]).is_some());
    database.start();
    wait_until_healthy(&nodes);
    wait_until("the failure is over", || nodes.iter().all(|node| failing(node).is_none()));
}

#[test]
fn the_connection_to_the_database_is_encrypted_and_its_certificate_is_checked() {
    if !is_enabled() {
        return;
    }
    let database = Database::create();
    let ca_file = database.demand_tls();
    database.start();
    let spec = |parameters: &str| format!("{}{parameters}", database.spec());
    let checked = format!("?sslmode=verify-full&sslrootcert={ca_file}");
    let nodes = [start("n1", &spec("")), start("n2", &spec(&checked))];
    wait_until_healthy(&nodes);
    for (parameters, error) in [
        ("?sslmode=disable", "no encryption"),
        ("?sslmode=verify-full", "sslrootcert=FILE"),
        ("?sslmode=verify-full&sslrootcert=/no/such/file", "cannot read /no/such/file"),
    ] {
        let node = start("n3", &spec(parameters));
        let failure = || node.status()?.discovery.backends[0].error.clone();
        let failure = wait_for("the failure is in the status", failure);
        assert!(failure.contains(error), "{failure}");
    }
}

/// Runs the test again in a new network namespace, where it may listen on the DNS port and replace
/// `/etc/resolv.conf`. Returns true if this process is in that namespace already, and should run
/// the test's body.
fn in_own_network(test: &str) -> bool {
    if std::env::var_os("IN_OWN_NETWORK").is_some() {
        return true;
    }
    let script = "ip link set lo up && mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    let servers = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(servers.path(), "nameserver 127.0.0.1\noptions timeout:1\n").unwrap();
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "--net", "sh", "-c", script]);
    command.arg(servers.path()).arg(std::env::current_exe().unwrap());
    command
        .args(["--exact", &format!("discovery::{test}"), "--nocapture"])
        .env("IN_OWN_NETWORK", "1");
    let output = command.output().expect("unshare runs");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("ok. 1 passed"), "{text}");
    false
}

fn dnsmasq(hosts: &Path) -> Process {
    let mut command = Command::new("dnsmasq");
    // With `--no-daemon`, dnsmasq does not switch to another user, which would fail in this
    // namespace.
    command.args(["--no-daemon", "--no-resolv", "--no-hosts"]);
    command.args(["--listen-address=127.0.0.1", "--bind-interfaces", "--conf-file=/dev/null"]);
    command.arg("--local=/test/");
    command.arg(format!("--addn-hosts={}", hosts.display()));
    for number in 1..=3 {
        command.arg(format!("--srv-host=_tombolo._tcp.test,n{number}.test,7381"));
    }
    let process = Process::start(command);
    process.wait_for_output("started");
    process
}

/// Starts a node that listens on the port 7381 of an address of its own.
fn start_at(number: u16, spec: &str) -> Node {
    let listen = format!("127.0.0.{number}:7381");
    let ports = 8000 + 10 * number;
    let resp = format!("127.0.0.1:{ports}");
    let http = format!("127.0.0.1:{}", ports + 1);
    let mut command = crate::common::tombolo();
    command.args(["serve", "--name", &format!("n{number}"), "--listen", &listen]);
    command.args(["--resp", &resp, "--http", &http, "--discovery", spec]);
    Node { process: Process::start(command), ports }
}

#[test]
fn one_dns_name_lists_all_nodes_and_may_change() {
    let test = "one_dns_name_lists_all_nodes_and_may_change";
    if !is_enabled() || !in_own_network(test) {
        return;
    }
    let hosts = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(hosts.path(), "127.0.0.1 nodes.test\n127.0.0.2 nodes.test\n").unwrap();
    let server = dnsmasq(hosts.path());
    let mut nodes = vec![start_at(1, "dns:nodes.test:7381"), start_at(2, "dns:nodes.test:7381")];
    wait_until_healthy(&nodes);
    std::fs::write(hosts.path(), "127.0.0.1 nodes.test\n127.0.0.3 nodes.test\n").unwrap();
    server.signal(Signal::HUP);
    nodes.push(start_at(3, "dns:nodes.test:7381"));
    wait_until_healthy(&nodes);
}

#[test]
fn srv_records_name_host_and_port_of_each_node() {
    let test = "srv_records_name_host_and_port_of_each_node";
    if !is_enabled() || !in_own_network(test) {
        return;
    }
    let hosts = tempfile::NamedTempFile::new().unwrap();
    let names: String = (1..=3).map(|n| format!("127.0.0.{n} n{n}.test\n")).collect();
    std::fs::write(hosts.path(), names).unwrap();
    let nodes = [1, 2, 3].map(|number| start_at(number, "dns:_tombolo._tcp.test"));
    let error = || nodes[0].status()?.discovery.error;
    wait_until("the missing server is in the status", || error().is_some());
    let _server = dnsmasq(hosts.path());
    wait_until_healthy(&nodes);
}
