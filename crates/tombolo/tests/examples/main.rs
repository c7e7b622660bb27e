//! Each example runs unchanged.

mod killed;
mod process;
mod stopped;

use std::path::PathBuf;
use std::process::Command;

/// Runs an example that ends by itself, and returns what it printed.
fn run(name: &str) -> String {
    run_with(name, |_| ())
}

/// Like [`run`], for a command that `prepare` has changed.
fn run_with(name: &str, prepare: impl FnOnce(&mut Command)) -> String {
    let mut command = process::command(name);
    prepare(&mut command);
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

#[test]
fn service_registry() {
    let text = run("service_registry");
    assert!(text.contains("one address expired, and search is at [10.0.0.1:80]"), "{text}");
    assert!(text.ends_with("after the removal, 0 addresses are left\n"), "{text}");
}

#[test]
fn custom_resolver() {
    let text = run("custom_resolver");
    let checked = "union passed the check in 20 simulated partitions\nappend failed the check: ";
    assert!(text.contains(checked), "{text}");
    assert!(text.contains("a reads \"bread tea\", b reads \"ink tea\""), "{text}");
    let joined = "after the merge: a reads \"bread ink tea\", b reads \"bread ink tea\"\n";
    assert!(text.ends_with(joined), "{text}");
}

#[test]
fn discovery_backend() {
    let text = run_with("discovery_backend", |command| {
        command.env("NODES", "127.0.0.1:9 nonsense");
    });
    assert!(text.starts_with("works: false") && text.contains("nonsense"), "{text}");
    assert!(text.contains("127.0.0.1:9: "), "{text}");
    let text = run_with("discovery_backend", |command| {
        command.env("NODES", "127.0.0.1:9");
    });
    assert!(text.starts_with("works: true, error: None\n127.0.0.1:9: "), "{text}");
}

#[test]
fn every_example_is_run() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("examples");
    let tests =
        [include_str!("main.rs"), include_str!("killed.rs"), include_str!("stopped.rs")].concat();
    let paths = folder.read_dir().unwrap().map(|entry| entry.unwrap().path());
    for path in paths.filter(|path| path.is_file()) {
        let name = path.file_stem().unwrap().to_str().unwrap();
        let call = |run: &str| tests.contains(&format!("{run}(\"{name}\""));
        let is_run = ["run", "run_with", "three", "three_with", "command"].into_iter().any(call);
        assert!(is_run, "no test runs the example {name}");
    }
}
