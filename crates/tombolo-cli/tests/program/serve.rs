//! `tombolo serve` from the operator's view: defaults, invalid values, ports in use, logs.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Stdio;

use crate::common::{Node, Process, WAIT_TIMEOUT, addresses, free_ports, tombolo, wait_until};
use rustix::process::Signal;
use tombolo_cli::client::{Client, Reply};

/// Runs a `serve` that must fail early. Returns its exit status and stderr.
fn refused(arguments: &[String]) -> (i32, String) {
    let output = tombolo().arg("serve").args(arguments).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_single_node_serves_clients_and_shuts_down_cleanly() {
    let mut node = Node::start("solo", &[]);
    node.wait_until_ready();
    assert_eq!(node.call(&["SET", "greeting", "hello"]), Reply::Simple("OK".into()));
    assert_eq!(node.call(&["GET", "greeting"]), Reply::Bulk(Some("hello".into())));

    assert_eq!(node.request("GET", "/health").code, 200);
    let ready = node.request("GET", "/ready");
    assert_eq!((ready.code, ready.body.contains("\"ready\": true")), (200, true));
    let metrics = node.request("GET", "/metrics").body;
    assert!(metrics.contains("tombolo_table_records{table=\"default\"} 1\n"), "{metrics}");
    let tables = node.request("GET", "/api/v1/tables").body;
    assert!(tables.contains("\"policy\": \"newest\""), "{tables}");

    let unknown = node.request("GET", "/metric");
    assert_eq!((unknown.code, unknown.body.contains("/metrics")), (404, true));
    let wrong = node.request("POST", "/health");
    assert_eq!((wrong.code, wrong.body.contains("accepts only GET")), (405, true));
    let fault_injection = node.request("POST", "/api/v1/fault-injection/heal");
    assert_eq!(
        (fault_injection.code, fault_injection.body.contains("--fault-injection")),
        (403, true)
    );

    node.process.signal(Signal::TERM);
    assert_eq!(node.process.wait().code(), Some(0));
    let log = node.process.output();
    let addresses = format!(
        "solo of cluster tombolo serves RESP on {}, HTTP on {}, other nodes on {}",
        node.resp(),
        node.http(),
        node.cluster()
    );
    assert!(log.contains(&addresses), "{log}");
    assert!(log.contains("solo left the cluster"), "{log}");
}

/// A proxy tries the next node after a refusal, but not after a connection that was accepted.
#[test]
fn a_stopping_node_refuses_a_client_that_reconnects_at_once() {
    // If the node closed its connections before its port, the test would fail only in some runs, so
    // repeat it.
    for _ in 0..20 {
        let node = Node::start("solo", &[]);
        node.wait_until_ready();
        let address = node.resp();
        let mut client = TcpStream::connect(&address).unwrap();
        client.write_all(b"PING\r\n").unwrap();
        client.read_exact(&mut [0; 7]).unwrap();
        node.process.signal(Signal::TERM);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        assert!(TcpStream::connect(&address).is_err());
    }
}

#[test]
fn every_command_has_a_manual_page() {
    let folder = tempfile::tempdir().unwrap();
    assert!(tombolo().arg("manual").arg(folder.path()).status().unwrap().success());
    let page = std::fs::read_to_string(folder.path().join("man/man1/tombolo-serve.1")).unwrap();
    assert!(page.contains("cluster\\-name"), "{page}");
    assert!(folder.path().join("bash-completion/completions/tombolo.bash").exists());
}

#[test]
fn a_sentinel_of_a_node_on_every_address_names_the_host_that_other_nodes_dial() {
    let ports = free_ports(4);
    let mut command = tombolo();
    command.args(["serve", "--insecure"]).args(&addresses(ports)[2..]);
    command.arg(format!("--resp=0.0.0.0:{ports}"));
    command.arg(format!("--advertise=localhost:{}", ports + 2));
    command.arg(format!("--sentinel=0.0.0.0:{}", ports + 3));
    let process = Process::start(command);
    process.wait_for_output("serves RESP");
    let named = ["localhost".to_owned(), ports.to_string()].map(|word| Reply::Bulk(Some(word)));
    let sentinel = format!("127.0.0.1:{}", ports + 3);
    let mut client = Client::connect(&sentinel, WAIT_TIMEOUT).unwrap();
    wait_until("the node is named", || {
        let reply = client.call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "tombolo"]).unwrap();
        reply == Reply::Array(named.to_vec())
    });
}

#[test]
fn the_log_can_be_json() {
    let node = Node::start("n1", &["--log-json"]);
    node.process.wait_for_output("serves RESP");
    for line in node.process.output().lines() {
        let entry: serde_json::Value = serde_json::from_str(line).expect(line);
        assert!(entry["level"] == "INFO" && entry["message"].is_string(), "{line}");
    }
}

#[test]
fn an_invalid_value_is_refused_with_its_flag_and_the_valid_values() {
    for (flag, value, accepted) in [
        ("--resp", "7379", "IP:PORT, such as 127.0.0.1:7379"),
        ("--http", "nowhere:80", "IP:PORT, such as 127.0.0.1:7380"),
        ("--listen", "127.0.0.1:99999", "IP:PORT"),
        ("--advertise", "me", "HOST:PORT"),
        ("--join", "a:1,b", "HOST:PORT with commas"),
        ("--discovery", "consul:x", "file:PATH"),
        ("--name", "", "letters"),
        ("--ack", "most", "all (linked nodes), local, or how many"),
        ("--ack-timeout", "5", "500ms, 5s or 2m"),
        ("--max-drift", "0s", "500ms, 5s or 2m"),
        ("--sync-rate", "fast", "50MB, 20MiB/s"),
        ("--conflict-log-bytes", "0", "64KiB"),
        ("--fault-injection=maybe", "", "true or false"),
        ("--log", "loud", "info, debug"),
    ] {
        let mut arguments = vec![flag.to_owned()];
        if !flag.contains('=') {
            arguments.push(value.to_owned());
        }
        let (code, error) = refused(&arguments);
        let name = flag.split('=').next().unwrap();
        assert_eq!(code, 2, "{error}");
        assert!(error.starts_with(&format!("tombolo: {name}: ")), "{error}");
        // A database URL may contain a password, so the error never repeats the value of
        // `--discovery`.
        assert_eq!(error.contains(&format!("`{value}")), name != "--discovery", "{error}");
        assert!(error.contains(accepted), "{error}");
    }
}

#[test]
fn an_unknown_key_in_the_file_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    std::fs::write(&path, "cluster_name = 'x'\nrespp = '127.0.0.1:1'\n").unwrap();
    let (code, error) = refused(&["--config".to_owned(), path.display().to_string()]);
    assert_eq!(code, 2);
    assert!(error.contains("there is no key `respp`. Did you mean resp?"), "{error}");
}

/// Runs a command that must fail with the exit status 2, and returns its stderr.
fn usage_error(line: &str) -> String {
    let mut command = tombolo();
    command.args(line.split(' '));
    let mut process = Process::start(command);
    assert_eq!(process.wait().code(), Some(2), "{line}");
    process.output()
}

#[test]
fn only_clients_accept_and_list_the_flags_of_clients() {
    for (line, advice) in [
        ("serve --tls", "--tls-cert and --tls-key"),
        ("--ca ca.pem serve", "--tls-cert and --tls-key"),
        ("serve --user ada", "--acl-file"),
        ("demo --tls", "not for `tombolo demo`"),
        ("certs issue n1 --ca ca.pem", "not for `tombolo certs`"),
    ] {
        let error = usage_error(line);
        assert!(error.contains(advice), "{line}: {error}");
    }
    for (name, is_client) in [("serve", false), ("demo", false), ("check", true)] {
        let help = tombolo().args([name, "--help"]).output().unwrap().stdout;
        assert_eq!(String::from_utf8_lossy(&help).contains("--ca <FILE>"), is_client, "{name}");
    }
}

#[test]
fn a_node_starts_despite_foreign_variables_and_warns_of_a_misspelt_one() {
    for ca_file in ["/no/such/ca.pem", ""] {
        let mut command = tombolo();
        command.arg("serve").args(addresses(free_ports(3)));
        command.envs([("TOMBOLO_CA", ca_file), ("TOMBOLO_USER", "ada")]);
        command.envs([("TOMBOLO_SERVICE_HOST", "10.0.0.1"), ("TOMBOLO_DATADIR", "data")]);
        let process = Process::start(command);
        process.wait_for_output("serves RESP");
        let log = process.output();
        assert_eq!(log.matches(" is ignored").count(), 1, "{log}");
        assert!(log.contains("Did you mean TOMBOLO_DATA_DIR?"), "{log}");
        assert!(log.contains("no data directory"), "{log}");
    }
}

#[test]
fn an_argument_of_redis_server_names_the_flag_to_use() {
    for (line, advice) in [
        ("serve --port 6379", "Did you mean --resp IP:PORT?"),
        ("serve --bind=0.0.0.0", "Did you mean --resp IP:PORT?"),
        ("serve --requirepass x", "Did you mean --password PASSWORD?"),
        ("serve --dir data", "Did you mean --data-dir DIR?"),
        ("serve --replicaof n1 6379", "Did you mean --join HOST:PORT"),
        ("serve node.toml", "Did you mean --config node.toml?"),
        ("check node.toml", "Did you mean --config node.toml?"),
        ("status --port 7380", "unexpected argument '--port' found"),
    ] {
        let error = usage_error(line);
        assert!(error.contains(advice), "{line}: {error}");
    }
}

#[test]
fn a_directory_with_a_tilde_is_refused() {
    for line in ["serve --data-dir=~/tombolo", "certs init --dir=~/certs"] {
        let error = usage_error(line);
        assert!(error.contains("does not expand `~`"), "{line}: {error}");
    }
}

#[test]
fn an_unusable_address_names_the_variable_that_gave_it() {
    for (password, reason) in [("x", "192.0.2.1 is not an address"), ("", "anyone who reaches")] {
        let mut command = tombolo();
        command.arg("serve");
        command.envs([("TOMBOLO_RESP", "192.0.2.1:7379"), ("TOMBOLO_PASSWORD", password)]);
        Process::start(command).wait_for_output(&format!("TOMBOLO_RESP: {reason}"));
    }
}

#[test]
fn values_that_contradict_each_other_are_refused_like_invalid_ones() {
    let names = (0..9).map(|number| format!("c{number}")).collect::<Vec<_>>().join(",");
    for (flag, value, reason) in [
        ("--node-timeout", "600ms", "at least twice ping_interval"),
        ("--sentinel", "0.0.0.0:7382", "would be sent to a loopback address"),
        ("--cluster-name", &names, "9 cluster names are given"),
    ] {
        let mut arguments = addresses(free_ports(3));
        arguments.extend([flag.to_owned(), value.to_owned()]);
        let (code, error) = refused(&arguments);
        assert_eq!(code, 2, "{error}");
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_port_in_use_names_its_flag() {
    for (index, flag) in ["--resp", "--http", "--listen"].into_iter().enumerate() {
        let ports = free_ports(3);
        let taken = ports + index as u16;
        let _holder = TcpListener::bind(("127.0.0.1", taken)).unwrap();
        let (code, error) = refused(&addresses(ports));
        assert_eq!(code, 1, "{error}");
        assert!(error.contains(&format!("{flag}: port {taken} on 127.0.0.1 is in use")), "{error}");
    }
}

/// Runs a node with a verbose log to `stderr`, and checks that it serves clients and stops in
/// order.
fn serve_with(stderr: Stdio) {
    let ports = free_ports(3);
    let mut command = tombolo();
    command.arg("serve").args(addresses(ports)).args(["--log", "trace"]);
    let mut child = command.stdout(Stdio::null()).stderr(stderr).spawn().unwrap();
    let address = format!("127.0.0.1:{ports}");
    wait_until("the node serves", || {
        let client = Client::connect(&address, crate::common::WAIT_TIMEOUT);
        client.is_ok_and(|mut it| matches!(it.call(&["DBSIZE"]), Ok(Reply::Integer(_))))
    });
    // Produces more lines than the log's queue and a pipe's buffer can hold.
    for _ in 0..2_000 {
        let mut client = Client::connect(&address, crate::common::WAIT_TIMEOUT).unwrap();
        assert_eq!(client.call(&["SET", "a", "b"]).unwrap(), Reply::Simple("OK".into()));
    }
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    let mut status = None;
    wait_until("its end", || {
        status = child.try_wait().unwrap();
        status.is_some()
    });
    assert_eq!(status.unwrap().code(), Some(0));
}

#[test]
fn a_full_disk_under_the_log_does_not_stop_the_node() {
    let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
    serve_with(full.into());
}

#[test]
fn a_closed_stderr_does_not_stop_the_node() {
    // The file is open for reading only, so that every write fails.
    serve_with(File::open("/dev/null").unwrap().into());
}

#[test]
fn a_log_that_nobody_reads_does_not_stop_the_node() {
    // The other end of this pipe stays open, but is never read.
    serve_with(Stdio::piped());
}

#[test]
fn systemd_learns_when_the_ports_are_open_and_when_the_node_serves() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify").display().to_string();
    let sockets = [
        (format!("@{path}"), SocketAddr::from_abstract_name(&path).unwrap()),
        (path.clone(), SocketAddr::from_pathname(&path).unwrap()),
    ];
    for (name, address) in sockets {
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let report = || {
            let mut bytes = [0; 256];
            let length = socket.recv(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        let ports = free_ports(3);
        let mut command = tombolo();
        command.arg("serve").args(addresses(ports)).args(["--expect", "2"]);
        command.env("NOTIFY_SOCKET", name);
        let node = Node { process: Process::start(command), ports };

        assert!(report().starts_with("READY=1\nSTATUS=Waiting"));
        assert_eq!(node.request("GET", "/ready").code, 503);
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        node.process.wait_for_output(&format!("{host}-{} of cluster", ports + 2));

        let _other = Node::start("other", &["--expect", "2", "--join", &node.cluster()]);
        assert_eq!(report(), "STATUS=Serving");
        assert_eq!(node.request("GET", "/ready").code, 200);
    }
}

#[test]
fn a_node_creates_its_configured_tables_and_warns_if_the_cluster_differs() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.toml");
    std::fs::write(&file, "[tables.rooms]\nkind = 'bag'\nindex = 4").unwrap();
    let node = Node::start("solo", &["--config", file.to_str().unwrap()]);
    node.wait_until_ready();
    let create = |args: &[&str]| {
        let output = tombolo().arg("create").args(args).args(["--http", &node.http()]).output();
        let output = output.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert!(create(&["other", "--index", "4"]).contains("database 4 is the table rooms"));
    for _ in 0..2 {
        let printed = create(&["codes", "--index", "5"]);
        let settings = "kind=set policy=newest owner_down=keep consistency=eventual index=5";
        assert_eq!(printed, format!("table codes: {settings}\n"));
    }
    assert!(create(&["other", "--index", "5"]).contains("database 5 is the table codes"));
    assert!(!node.process.output().contains("`tables`"));
    node.call(&["TOMBOLO", "ALTER", "rooms", "TTL", "900000"]);
    node.process.wait_for_output("the setting `tables` does not apply to rooms");
}
