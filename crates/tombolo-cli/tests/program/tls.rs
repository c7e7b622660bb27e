//! TLS for clients, with certificates of `tombolo certs`.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::common::{Node, tombolo, wait_until};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

/// Runs `tombolo certs`, and returns whether it succeeded.
fn certs(dir: &Path, args: &[&str]) -> bool {
    let mut command = tombolo();
    command.arg("certs").args(args).arg("--dir").arg(dir);
    let output = command.output().unwrap();
    assert!(!output.stdout.contains(&b'?'), "a line break is printed as `?`: {output:?}");
    output.status.success()
}

fn curl(arguments: &[&str]) -> String {
    let output = Command::new("curl").args(["-sS", "--max-time", "5"]).args(arguments).output();
    let output = output.expect("curl is installed");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn certs_writes_no_new_key_beside_an_existing_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    assert!(certs(folder.path(), &["init"]) && certs(folder.path(), &["issue", "n1"]));
    for (key, args) in [("ca-key.pem", &["init"][..]), ("n1-key.pem", &["issue", "n1"])] {
        std::fs::rename(file(key), file("elsewhere")).unwrap();
        assert!(!certs(folder.path(), args));
        assert!(!file(key).exists(), "{key} does not fit its certificate");
        std::fs::rename(file("elsewhere"), file(key)).unwrap();
    }
}

#[test]
fn clients_are_served_with_and_without_tls_and_a_new_certificate_is_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).display().to_string();
    assert!(certs(folder.path(), &["init"]));
    assert!(!certs(folder.path(), &["init"]), "the CA would be lost");
    assert!(certs(folder.path(), &["issue", "n1"]));
    assert!(certs(folder.path(), &["issue", "new", "--host", "other.example"]));
    let flags = ["--tls-cert", &file("n1.pem"), "--tls-key", &file("n1-key.pem")];
    let node = Node::start("n1", &flags);
    wait_until("it is ready", || {
        curl(&[&format!("http://{}/ready", node.http())]).contains("true")
    });

    let ca_file = file("ca.pem");
    let port = node.http().rsplit_once(':').unwrap().1.to_owned();
    let over_tls = |host: &str| {
        let resolve = format!("{host}:{port}:127.0.0.1");
        let url = format!("https://{host}:{port}/health");
        curl(&["--cacert", &ca_file, "--resolve", &resolve, &url])
    };
    assert_eq!(over_tls("localhost"), "alive\n");
    assert!(over_tls("other.example").contains("other.example"), "the name is not certified");

    std::fs::copy(file("new.pem"), file("n1.pem")).unwrap();
    std::fs::copy(file("new-key.pem"), file("n1-key.pem")).unwrap();
    wait_until("the new certificate is used", || over_tls("other.example") == "alive\n");
}

#[test]
fn commands_reach_a_node_over_tls_and_check_its_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    assert!(certs(folder.path(), &["init"]) && certs(folder.path(), &["issue", "n1"]));
    assert!(certs(other.path(), &["init"]));
    let file = |name: &str| folder.path().join(name).display().to_string();
    let flags = ["--tls-cert", &file("n1.pem"), "--tls-key", &file("n1-key.pem")];
    let node = Node::start("n1", &flags);
    node.wait_until_ready();
    let run = |args: &[&str], ca_file: &Path| {
        let mut command = tombolo();
        command.args(args).arg("--ca").arg(ca_file.join("ca.pem"));
        let output = command.output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&text).into_owned())
    };
    let http = node.http();
    let at = ["--http", &http];
    assert_eq!(run(&[&["set", "key", "value"], &at[..]].concat(), folder.path()).0, Some(0));
    let (code, text) = run(&[&["get", "key"], &at[..]].concat(), folder.path());
    assert_eq!((code, text.trim()), (Some(0), "value"));
    assert_eq!(run(&[&["status"], &at[..]].concat(), folder.path()).0, Some(0));
    assert_eq!(run(&["top", "--http", &http], folder.path()).0, Some(0));
    let export = ["export", &file("dump.rdb"), "--resp", &node.resp()];
    assert_eq!(run(&export, folder.path()).0, Some(0));
    // The node refuses this file long before all of it is sent.
    std::fs::File::create(file("zeros")).unwrap().set_len(1 << 28).unwrap();
    let (code, text) = run(&["restore", &file("zeros"), "--http", &http], folder.path());
    assert!(code == Some(1) && !text.contains("cannot reach a node"), "{text}");
    let (code, text) = run(&["status", "--http", &http], other.path());
    assert!(code == Some(2) && text.contains("certificate"), "{text}");
    let plain = Node::start("n2", &[]);
    plain.wait_until_ready();
    let (code, text) = run(&["status", "--http", &plain.http()], folder.path());
    assert!(code == Some(2) && text.contains("this port has no TLS"), "{text}");
}

#[test]
fn a_certificate_that_expires_soon_is_reported_everywhere() {
    let folder = tempfile::tempdir().unwrap();
    let certificate = folder.path().join("n1.pem").display().to_string();
    let private = folder.path().join("n1-key.pem").display().to_string();
    let hour = Duration::from_secs(3_600);
    let cases = [
        (SystemTime::now() + 73 * hour, "expires in 3 days"),
        (SystemTime::now() + hour, "expires within a day"),
        (SystemTime::now() - hour, "has expired"),
    ];
    for (end, ending) in cases {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.not_after = end.into();
        std::fs::write(&certificate, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&private, key.serialize_pem()).unwrap();
        let clients = ["--tls-cert", &certificate, "--tls-key", &private];
        let nodes =
            ["--link-cert", &certificate, "--link-key", &private, "--link-ca", &certificate];
        let flags = [clients.as_slice(), nodes.as_slice()].concat();
        let node = Node::start("n1", &flags);
        node.wait_until_ready();
        node.process.wait_for_output(&format!("the certificate in {certificate} {ending}"));

        let metrics = node.request("GET", "/metrics").body;
        let output = |command: &mut Command| {
            String::from_utf8_lossy(&command.output().unwrap().stdout).into_owned()
        };
        let status = output(tombolo().args(["status", "--http", &node.http()]));
        let check = output(tombolo().arg("check").args(&flags));
        let seconds = end.duration_since(UNIX_EPOCH).unwrap().as_secs();
        for whom in ["clients", "nodes"] {
            let name = "tombolo_certificate_expiry_timestamp_seconds";
            let sample = format!("{name}{{shown_to=\"{whom}\"}} {seconds}");
            assert!(metrics.contains(&sample), "{sample} is not in\n{metrics}");
            let warning = format!("the certificate for {whom} {ending}: replace {certificate}");
            assert!(status.contains(&warning), "{status}");
            assert!(check.contains(&warning), "{check}");
        }
    }
}

#[test]
fn a_ca_that_expires_soon_is_reported_everywhere() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).display().to_string();
    let output = |command: &mut Command| {
        String::from_utf8_lossy(&command.output().unwrap().stdout).into_owned()
    };
    let certs = |args: &[&str]| output(tombolo().args(["certs", "--dir", &file("")]).args(args));
    certs(&["init"]);
    assert!(certs(&["issue", "n1"]).starts_with("issued a certificate, valid for 365 days"));
    let end = SystemTime::now() + Duration::from_secs(73 * 3_600);
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = end.into();
    let ending = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
    let [ca_file, own, key, chain] = ["ca.pem", "n1.pem", "n1-key.pem", "chain.pem"].map(file);
    for (from, to) in [(&ca_file, &ca_file), (&own, &chain)] {
        std::fs::write(to, std::fs::read_to_string(from).unwrap() + &ending).unwrap();
    }
    assert!(certs(&["issue", "n2"]).starts_with("issued a certificate, valid for 3 days"));

    let clients = ["--tls-cert", &chain, "--tls-key", &key];
    let nodes = ["--link-cert", &own, "--link-key", &key, "--link-ca", &ca_file];
    let flags = [clients.as_slice(), nodes.as_slice()].concat();
    let node = Node::start("n1", &flags);
    node.wait_until_ready();
    let metrics = node.request("GET", "/metrics").body;
    let status = output(tombolo().args(["status", "--http", &node.http()]));
    let check = output(tombolo().arg("check").args(&flags));
    let seconds = end.duration_since(UNIX_EPOCH).unwrap().as_secs();
    let cases = [
        ("CA certificate for nodes", &ca_file, r#"{shown_to="nodes",ca="true"}"#),
        ("certificate for clients", &chain, r#"{shown_to="clients"}"#),
    ];
    for (what, file, labels) in cases {
        node.process.wait_for_output(&format!("the certificate in {file} expires in 3 days"));
        assert!(metrics.contains(&format!("{labels} {seconds}")), "{metrics}");
        let warning = format!("the {what} expires in 3 days: replace {file}");
        assert!(status.contains(&warning) && check.contains(&warning), "{status}{check}");
    }
    assert!(!check.contains("the certificate for nodes"), "{check}");
}

#[test]
fn a_certificate_without_its_key_is_refused_with_a_clear_error() {
    let output = tombolo().args(["serve", "--tls-cert", "n1.pem"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("--tls-cert and --tls-key belong together"), "{error}");
}

#[test]
fn replacing_the_ca_disconnects_a_node_with_an_old_certificate() {
    let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [first, second, stolen] = folders.each_ref().map(tempfile::TempDir::path);
    let files = ["n.pem", "n-key.pem", "ca.pem"];
    let copy = |from: &Path, to: &Path| {
        files.iter().for_each(|file| _ = std::fs::copy(from.join(file), to.join(file)).unwrap());
    };
    for folder in [first, second] {
        assert!(certs(folder, &["init"]) && certs(folder, &["issue", "n"]));
    }
    copy(first, stolen);
    let start = |name, folder: &Path, more: &[&str]| {
        let [own, key, ca_file] = files.map(|file| folder.join(file).display().to_string());
        let flags = ["--link-cert", &own, "--link-key", &key, "--link-ca", &ca_file];
        Node::start(name, &[&flags, more].concat())
    };
    let one = start("n1", first, &[]);
    one.wait_until_ready();
    let join = ["--join", &one.cluster()];
    let nodes = [start("n2", first, &join), start("thief", stolen, &join), one];
    crate::common::wait_until_healthy(&nodes);
    copy(second, first);
    let peers = |node: &Node| {
        let links = node.status().map(|status| status.links).unwrap_or_default();
        links.into_iter().map(|link| link.peer).collect::<Vec<_>>()
    };
    wait_until("only the honest nodes are linked", || {
        peers(&nodes[0]) == ["n1"] && peers(&nodes[2]) == ["n2"]
    });
}
