//! `tombolo check` on credentials that others could get.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::common::tombolo;

const WORD: &str = "a-word-that-is-long-enough";

/// Returns the weaknesses that `tombolo check` finds with these flags, in `folder`.
fn weaknesses(folder: &Path, flags: &[&str]) -> Vec<String> {
    let output = tombolo().current_dir(folder).arg("check").args(flags).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(!text.contains(WORD), "{text}");
    let weak = text.lines().filter_map(|line| line.strip_prefix("weak: "));
    let weak: Vec<_> = weak.map(str::to_owned).collect();
    assert_eq!(output.status.code(), Some(i32::from(!weak.is_empty())), "{text}");
    weak
}

#[test]
fn credentials_on_the_command_line_or_used_twice_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let weak = weaknesses(folder.path(), &[&format!("--secret={WORD}")]);
    assert!(matches!(&weak[..], [one] if one.contains("on the command line")), "{weak:?}");
    let weak = weaknesses(folder.path(), &["--secret", WORD, "--password", WORD]);
    assert!(weak[1].contains("the password is also the secret"), "{weak:?}");
}

#[test]
fn private_files_that_others_can_read_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    for words in [&["init"][..], &["issue", "a"], &["issue", "b"]] {
        let made = tombolo().current_dir(folder).args(["certs", "--dir", "."]).args(words).output();
        assert!(made.unwrap().status.success());
    }
    fs::write(folder.join("users.acl"), format!("user shop on >{WORD} ~* +get")).unwrap();
    let settings = format!(
        "password = '{WORD}'\nacl-file = 'users.acl'\ntls-cert = 'a.pem'\ntls-key = 'a-key.pem'\n\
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
    let other = format!("--secret=other-{WORD}");
    let one =
        crate::common::Node::start("n1", &["--secret", WORD, &other, "--password", "hunter2"]);
    one.wait_until_ready();
    let listed = one.process.command_line();
    assert!(listed.contains("n1") && !listed.contains(WORD) && !listed.contains("hunter2"));
    assert!(format!("{:?}", one.call(&["get", "a"])).contains("NOAUTH"));
    let two = crate::common::Node::start("n2", &[&other, "--join", &one.cluster()]);
    crate::common::wait_until_whole(&[one, two]);
}

#[test]
fn a_configuration_with_which_no_node_starts_is_an_error_that_shows_no_key() {
    let key = format!("--tls-key=-----BEGIN PRIVATE KEY-----\n{WORD}");
    let wrong: [&[&str]; 4] = [
        &["--acl-file", "missing"],
        &["--tls-cert", "missing", "--tls-key", "missing"],
        &["--tls-cert", "missing", &key],
        &["--listen", "10.0.0.1:7381", "--secret", WORD, "--accept-no-secret"],
    ];
    for flags in wrong {
        let output = tombolo().arg("check").args(flags).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{flags:?}");
        assert!(!String::from_utf8_lossy(&output.stderr).contains(WORD));
    }
}
