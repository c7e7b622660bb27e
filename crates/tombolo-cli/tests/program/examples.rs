//! The shopping cart in `examples/`, on three nodes through a partition and a kill. The other
//! programs of that directory are tested in `recipes.rs` and `mirror.rs`.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::clients::{interpreter, is_enabled, run};
use crate::common::{Node, tombolo, trio, wait_until, wait_until_equal};
use crate::healing::{heal, split};

pub fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples").join(name)
}

/// The languages whose clients are installed, by the endings of their files.
pub fn languages() -> impl Iterator<Item = &'static str> {
    let all = [("py", "TOMBOLO_TEST_PYTHON"), ("js", "TOMBOLO_TEST_NODE_PATH")];
    all.into_iter().filter(|(_, variable)| is_enabled(variable)).map(|(ending, _)| ending)
}

pub fn example(name: &str, nodes: &[Node], args: &str) -> Command {
    let args = args.split_whitespace();
    let mut command = interpreter(&file(name));
    command.arg(nodes.iter().map(Node::resp).collect::<Vec<_>>().join(",")).args(args);
    command
}

/// Waits until a program prints the same for each of the nodes.
fn all_show(name: &str, nodes: &[Node], args: &str, expected: &str) {
    for node in nodes.chunks(1) {
        wait_until(expected, || run(example(name, node, args)).trim() == expected);
    }
}

#[test]
fn the_carts_of_both_sides_merge() {
    for name in languages().map(|ending| format!("cart.{ending}")) {
        let nodes = trio(&["--fault-injection"]);
        let run_program = |at: usize, args: &str| run(example(&name, &nodes[at..=at], args));
        run_program(0, "setup");
        run_program(0, "put ada tea 1");
        run_program(0, "put ada ink 1");
        wait_until_equal(&nodes);
        split(&nodes);
        run_program(1, "put ada ink 0");
        run_program(1, "put ada jam 2");
        run_program(2, "put ada tea 3");
        nodes[0].process.signal(Signal::KILL);
        heal(&nodes[1..]);
        all_show(&name, &nodes[1..], "show ada", "2 jam\n3 tea");
        run_program(2, "put ada pen 1");
        all_show(&name, &nodes[1..], "show ada", "2 jam\n1 pen\n3 tea");
    }
}

#[test]
fn a_function_is_tried_for_order_grouping_and_repeats() {
    let tried = |file: &Path, args: &str| {
        let mut command = tombolo();
        let output = command.arg("try-function").arg(file).args(args.split(' ')).output().unwrap();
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
