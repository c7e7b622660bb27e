//! The shopping cart in `examples/`, on three nodes through a partition and a kill. The other
//! programs of that directory are tested in `recipes.rs` and `mirror.rs`.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::clients::{interpreter, run, wanted};
use crate::common::{Node, tombolo, trio, wait_until, wait_until_equal};
use crate::healing::{heal, split};

pub fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples").join(name)
}

/// The languages whose clients are installed, by the endings of their files.
pub fn languages() -> impl Iterator<Item = &'static str> {
    let all = [("py", "TOMBOLO_TEST_PYTHON"), ("js", "TOMBOLO_TEST_NODE_PATH")];
    all.into_iter().filter(|(_, variable)| wanted(variable)).map(|(ending, _)| ending)
}

pub fn example(name: &str, nodes: &[Node], words: &str) -> Command {
    let words = words.split_whitespace();
    let mut command = interpreter(&file(name));
    command.arg(nodes.iter().map(Node::resp).collect::<Vec<_>>().join(",")).args(words);
    command
}

/// Waits until a program prints the same for each of the nodes.
fn all_show(name: &str, nodes: &[Node], words: &str, expected: &str) {
    for node in nodes.chunks(1) {
        wait_until(expected, || run(example(name, node, words)).trim() == expected);
    }
}

#[test]
fn the_carts_of_both_sides_merge() {
    for name in languages().map(|ending| format!("cart.{ending}")) {
        let nodes = trio(&["--fault-injection"]);
        let ask = |at: usize, words: &str| run(example(&name, &nodes[at..=at], words));
        ask(0, "setup");
        ask(0, "put ada tea 1");
        ask(0, "put ada ink 1");
        wait_until_equal(&nodes);
        split(&nodes);
        ask(1, "put ada ink 0");
        ask(1, "put ada jam 2");
        ask(2, "put ada tea 3");
        nodes[0].process.signal(Signal::KILL);
        heal(&nodes[1..]);
        all_show(&name, &nodes[1..], "show ada", "2 jam\n3 tea");
        ask(2, "put ada pen 1");
        all_show(&name, &nodes[1..], "show ada", "2 jam\n1 pen\n3 tea");
    }
}

#[test]
fn a_function_is_tried_for_order_grouping_and_repeats() {
    let tried = |file: &Path, words: &str| {
        let mut command = tombolo();
        let output = command.arg("try-function").arg(file).args(words.split(' ')).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let carts = r#"merge_carts {"a":[1,1]} {"a":[0,2],"b":[1,1]} {"b":[3,1]}"#;
    let (code, text) = tried(&file("cart.lua"), carts);
    assert_eq!((code, text.matches("holds").count()), (Some(0), 3), "{text}");
    let library = tempfile::NamedTempFile::new().unwrap();
    let cases = [
        ("v[#v]", "order: f(1, 2) is 2, but f(2, 1) is 1"),
        ("tostring(v[1] + v[2] + (v[3] or 0))", "repeats: f(1, 2) is 3, but f(f(1, 2), 1) is 4"),
        ("tostring((v[1] + v[2] + (v[3] or 0)) / #v)", "grouping: f(1, 2, 1) is 1.33"),
        ("nil", "f(1, 2) returned nil"),
    ];
    for (result, found) in cases {
        let function = format!("redis.register_function('f', function(_, v) return {result} end)");
        std::fs::write(&library, format!("#!lua name=l\n{function}")).unwrap();
        let (code, text) = tried(library.path(), "f 1 2 4");
        assert!(code == Some(1) && text.contains(found), "{result}: {code:?} {text}");
    }
    assert!(tried(library.path(), "g 1 2").1.contains("has no function \"g\""));
}
