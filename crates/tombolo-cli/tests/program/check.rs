//! Tests of `tombolo check`: exposed credentials, the risks of running clusters, and the
//! configurations in `ops/`.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use crate::common::{
    Node, Process, addresses, free_ports, tombolo, wait_until, wait_until_healthy,
};

const SECRET: &str = "a-word-that-is-long-enough";

/// Returns the exit status and the output of a command.
fn run(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

/// Returns the weaknesses that `tombolo check` finds with these flags, in `folder`.
fn weaknesses(folder: &Path, flags: &[&str]) -> Vec<String> {
    // No node listens on this port, so the command checks only the settings.
    let check = ["check", "--http", "127.0.0.1:1"];
    let (code, text) = run(tombolo().current_dir(folder).args(check).args(flags));
    assert!(text.contains("only the settings were checked"), "{text}");
    assert!(!text.contains(SECRET), "{text}");
    let warnings = text.lines().filter_map(|line| line.strip_prefix("warning: "));
    let warnings: Vec<_> = warnings.map(str::to_owned).collect();
    assert_eq!(code, i32::from(!warnings.is_empty()), "{text}");
    warnings
}

#[test]
fn credentials_on_the_command_line_or_used_twice_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let warnings = weaknesses(folder.path(), &[&format!("--secret={SECRET}")]);
    assert!(matches!(&warnings[..], [one] if one.contains("on the command line")), "{warnings:?}");
    let warnings = weaknesses(folder.path(), &["--secret", SECRET, "--password", SECRET]);
    assert!(warnings[1].contains("the password is also the secret"), "{warnings:?}");
}

#[test]
fn private_files_that_others_can_read_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    for args in [&["init"][..], &["issue", "a"], &["issue", "b"]] {
        let made = tombolo().current_dir(folder).args(["certs", "--dir", "."]).args(args).output();
        assert!(made.unwrap().status.success());
    }
    fs::write(folder.join("users.acl"), format!("user shop on >{SECRET} ~* +get")).unwrap();
    let settings = format!(
        "password = '{SECRET}'\nacl-file = 'users.acl'\ntls-cert = 'a.pem'\ntls-key = 'a-key.pem'\n\
         link-cert = 'b.pem'\nlink-key = 'b-key.pem'\nlink-ca = 'ca.pem'"
    );
    fs::write(folder.join("node.toml"), settings).unwrap();
    let files = ["node.toml", "a-key.pem", "b-key.pem", "users.acl"];
    let with_mode = |mode| {
        for file in files {
            fs::set_permissions(folder.join(file), Permissions::from_mode(mode)).unwrap();
        }
        weaknesses(folder, &["--config", "node.toml"])
    };
    let expected = files.map(|file| format!("other users can read {file}: run `chmod 600 {file}`"));
    assert_eq!(with_mode(0o640), expected);
    assert_eq!(with_mode(0o600), [""; 0]);
}

#[cfg(target_os = "linux")]
#[test]
fn secrets_leave_the_process_list_and_stay_in_force() {
    let other = format!("--secret=other-{SECRET}");
    let one = Node::start("n1", &["--secret", SECRET, &other, "--password", "hunter2"]);
    one.wait_until_ready();
    let listed = one.process.command_line();
    assert!(listed.contains("n1") && !listed.contains(SECRET) && !listed.contains("hunter2"));
    assert!(format!("{:?}", one.call(&["get", "a"])).contains("NOAUTH"));
    let two = Node::start("n2", &[&other, "--join", &one.cluster()]);
    wait_until_healthy(&[one, two]);
}

#[test]
fn a_configuration_with_which_no_node_starts_is_an_error_that_shows_no_key() {
    let key = format!("--tls-key=-----BEGIN PRIVATE KEY-----\n{SECRET}");
    let wrong: [&[&str]; 4] = [
        &["--acl-file", "missing"],
        &["--tls-cert", "missing", "--tls-key", "missing"],
        &["--tls-cert", "missing", &key],
        &["--listen", "10.0.0.1:7381", "--secret", SECRET, "--accept-no-secret"],
    ];
    for flags in wrong {
        let output = tombolo().arg("check").args(flags).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{flags:?}");
        assert!(!String::from_utf8_lossy(&output.stderr).contains(SECRET));
    }
}

#[test]
fn the_risks_of_a_running_node_are_printed_with_their_remedies() {
    let node = Node::start("n1", &[]);
    node.wait_until_ready();
    let (code, text) = run(tombolo().args(["check", "--http", &node.http()]));
    let [risk] = <[_; 1]>::try_from(node.status().unwrap().risks).unwrap();
    assert!(risk.danger.contains("All data is lost") && risk.remedy.contains("--data-dir"));
    let lines = format!("1 risk\nrisk: {}\n fix: {}\nresult: 1 risk\n", risk.danger, risk.remedy);
    assert!(code == 1 && text.ends_with(&lines), "{text}");
    let (code, text) = run(tombolo().arg("check").args(addresses(node.ports)));
    assert!(code == 1 && text.contains("Redis clients on") && text.ends_with(&lines), "{text}");
    assert_eq!(run(tombolo().args(["check", "--http", "localhost:1"])).0, 2);

    let as_client = |http: &str| {
        let variables = [("TOMBOLO_HTTP", http), ("TOMBOLO_RESP", "node-1:7379")];
        run(tombolo().arg("check").envs(variables))
    };
    let (code, text) = as_client(&node.http());
    assert!(code == 1 && text.starts_with("cluster ") && text.ends_with(&lines), "{text}");
    assert_eq!(as_client("127.0.0.1:1").0, 2);
}

#[test]
fn discovery_without_expect_is_named_before_the_first_start() {
    let check = ["check", "--http", "127.0.0.1:1", "--discovery", "file:peers"];
    let (code, text) = run(tombolo().args(check));
    assert!(code == 1 && text.contains("risk: Discovery is used without --expect"), "{text}");
    for safe in [["--expect", "3"], ["--bootstrap-timeout", "never"]] {
        let (code, text) = run(tombolo().args(check).args(safe));
        assert!(code == 0 && !text.contains("risk:"), "{text}");
    }
}

#[test]
fn a_node_that_refuses_the_check_does_not_pass_it() {
    let folder = tempfile::tempdir().unwrap();
    let users = folder.path().join("users.acl");
    fs::write(&users, format!("user default off\nuser admin on >{SECRET} ~* +@all")).unwrap();
    let node = Node::start("n1", &["--acl-file", users.to_str().unwrap()]);
    wait_until("the check fails for the login", || {
        let (code, text) = run(tombolo().arg("check").args(addresses(node.ports)));
        code == 1 && text.contains("refused to report its risks")
    });
}

#[test]
fn the_check_does_not_pass_while_the_node_with_a_risk_is_down() {
    let folder = tempfile::tempdir().unwrap();
    let start = |name: &str, flags: &[&str]| {
        let data = format!("--data-dir={}/{name}", folder.path().display());
        Node::start(name, &[&[data.as_str()], flags].concat())
    };
    let one = start("n1", &["--max-memory=400MiB"]);
    one.wait_until_ready();
    let two = start("n2", &["--max-memory=400MiB", "--join", &one.cluster()]);
    let small = start("n3", &["--max-memory=100MiB", "--join", &one.cluster()]);
    let nodes = [one, two, small];
    wait_until_healthy(&nodes);
    let [one, _two, mut small] = nodes;
    let check = || run(tombolo().args(["check", "--http", &one.http()]));
    wait_until("the limits are named", || check().1.contains("--max-memory"));
    small.process.signal(rustix::process::Signal::KILL);
    small.process.wait();
    wait_until("the death", || check().1.contains("n1 cannot reach every node"));
    let (code, text) = check();
    assert_eq!(code, 1, "{text}");
    assert!(text.lines().last().unwrap().contains("the check is incomplete"), "{text}");
    assert!(!text.contains("no known risk"), "{text}");
}

#[track_caller]
fn passes(check: &mut Command) {
    let (code, text) = run(check);
    assert!(code == 0 && text.ends_with("no known risk\nresult: no problems found\n"), "{text}");
}

#[test]
fn the_packaged_configuration_passes_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let shipped = include_str!("../../../../ops/debian/tombolo.toml");
    let file = folder.path().join("tombolo.toml");
    fs::write(&file, shipped.replace("/var/lib/tombolo", data.to_str().unwrap())).unwrap();
    let config = ["--config", file.to_str().unwrap()];
    let node = Node::start("n1", &config);
    node.wait_until_ready();
    passes(tombolo().arg("check").args(config).args(addresses(node.ports)));
}

/// Starts three nodes with the variables of the image and the `given` ones, and checks the first.
/// Only addresses, directories and zones are replaced by local values.
fn containers_pass<'a>(given: impl Iterator<Item = (&'a str, &'a str)>) {
    let image = include_str!("../../../../ops/docker/Dockerfile");
    let of_image = image.lines().find_map(|line| line.strip_prefix("ENV ")).unwrap();
    let mut shipped: BTreeMap<&str, &str> = BTreeMap::new();
    shipped.extend(of_image.split(' ').filter_map(|it| it.split_once('=')));
    shipped.extend(given);
    let folder = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| free_ports(3));
    let peers = ports.map(|port| format!("127.0.0.1:{}", port + 2));
    let list = folder.path().join("peers");
    fs::write(&list, peers.join("\n") + "\n").unwrap();
    let command = |word: &str, at: usize| {
        let mut command = tombolo();
        for (&name, &value) in &shipped {
            let here = match name {
                "TOMBOLO_RESP" => value.replace("7379", &ports[at].to_string()),
                "TOMBOLO_HTTP" => value.replace("7380", &(ports[at] + 1).to_string()),
                "TOMBOLO_LISTEN" => value.replace("7381", &(ports[at] + 2).to_string()),
                "TOMBOLO_ADVERTISE" => peers[at].clone(),
                "TOMBOLO_JOIN" => peers.join(","),
                "TOMBOLO_DISCOVERY" => format!("file:{}", list.display()),
                "TOMBOLO_DATA_DIR" => format!("{}/{at}", folder.path().display()),
                "TOMBOLO_ZONE" => value.replace("$(REGION)", "").replace("$(ZONE)", ""),
                _ => value.to_owned(),
            };
            command.env(name, here);
        }
        command.env("TOMBOLO_NAME", format!("n{at}")).arg(word);
        command
    };
    let start = |at| Node { process: Process::start(command("serve", at)), ports: ports[at] };
    let nodes = [0, 1, 2].map(start);
    wait_until_healthy(&nodes);
    passes(&mut command("check", 0));
}

#[test]
fn the_compose_file_passes_unchanged() {
    let lines = include_str!("../../../../ops/docker/compose.yaml").lines().map(str::trim);
    containers_pass(lines.filter(|line| line.starts_with("TOMBOLO_")).map(|line| {
        let (name, value) = line.split_once(": ").unwrap();
        let default = value.split_once(":-").map_or(value, |(_, default)| default);
        (name, default.trim_matches(['"', '}']))
    }));
}

#[test]
fn the_kubernetes_manifest_passes_unchanged() {
    let lines = include_str!("../../../../ops/kubernetes/tombolo.yaml").lines();
    let pairs = lines.filter_map(|it| it.trim().strip_prefix("- {name: ")?.split_once(", value: "));
    let variables = pairs.map(|(name, value)| (name, value.trim_matches(['"', '}'])));
    let secrets = [("TOMBOLO_SECRET", SECRET), ("TOMBOLO_PASSWORD", "another-word-for-clients")];
    containers_pass(variables.chain(secrets));
}
