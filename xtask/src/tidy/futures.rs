//! Checks the futures of `tombolo` and `tombolo-node`.
//!
//! An application may drop such a future, and may poll it outside of a Tokio runtime. So each async
//! method must document its cancel safety and have a test, and must not call a function such as
//! `tokio::spawn`, which panics without a runtime.

use crate::tidy::source::{code_of, words};
use crate::tidy::{File, Violation, line_at};

const FOLDERS: [&str; 2] = ["crates/tombolo/src/", "crates/tombolo-node/src/"];

/// The async methods of `tombolo-node` that only the typed API and the server call. They need no
/// section on cancel safety and no test of their own.
const INTERNAL: [&str; 8] = [
    "all_acknowledged",
    "claim_abandoned",
    "drop_unwritten",
    "first_result",
    "in_turn",
    "operate",
    "submit",
    "take",
];

/// The test that makes every call without Tokio, and drops it.
const TEST: &str = "crates/tombolo/tests/cluster/executors.rs";

/// Path prefixes of the files whose timers and tasks run only on the node's runtime.
const ON_NODE_RUNTIME: [&str; 14] = [
    "callback/",
    "engine/",
    "fuzzing.rs",
    "links.rs",
    "membership/",
    "node/garbage_collection.rs",
    "node/tests.rs",
    "persistence/snapshot.rs",
    "protocol_tests.rs",
    "registry.rs",
    "sequencer.rs",
    "strict/leader.rs",
    "transport/handshake.rs",
    "transport/security.rs",
];

/// Functions of Tokio that panic on a thread without a runtime.
const NEED_A_RUNTIME: [&str; 8] = [
    "interval",
    "interval_at",
    "sleep",
    "sleep_until",
    "spawn",
    "spawn_blocking",
    "timeout",
    "timeout_at",
];

/// Checks that each async method is documented and tested, and that none needs a runtime.
pub fn check(files: &[File]) -> Vec<Violation> {
    let test = files.iter().find(|file| file.path == TEST).map_or("", |file| &file.text);
    let mut violations = Vec::new();
    for file in files.iter().filter(|file| file.path.ends_with(".rs")) {
        let path = FOLDERS.iter().find_map(|folder| file.path.strip_prefix(folder));
        let Some(path) = path else { continue };
        let code = code_of(&file.text);
        let mut report = |at, message: &str, remedy: &str| {
            violations.push(Violation::new(&file.path, line_at(&code, at), message, remedy));
        };
        for at in words(&code, "pub async fn") {
            let name = code[at..].split([' ', '(', '<']).nth(3).unwrap_or_default();
            if file.path.starts_with(FOLDERS[1]) && INTERNAL.contains(&name) {
                continue;
            }
            let docs = file.text[..at].rsplit("\n\n").next().unwrap_or_default();
            if !docs.contains("# Cancel safety") {
                report(at, "the docs do not say what a drop leaves", "Add `# Cancel safety`");
            }
            if [".", "::"].iter().all(|it| words(test, &format!("{it}{name}")).next().is_none()) {
                report(at, "the method is not tried without Tokio", &format!("Call it in {TEST}"));
            }
        }
        if ON_NODE_RUNTIME.iter().any(|start| path.starts_with(start)) {
            continue;
        }
        let shipped = code.split("mod tests {").next().unwrap_or_default();
        for at in words(shipped, "tokio::") {
            let named = shipped[at..].split(['(', ';', '!']).next().unwrap_or_default();
            if NEED_A_RUNTIME.iter().any(|name| words(named, name).next().is_some()) {
                report(at, "this panics without Tokio", "Use `timer`, or the node's runtime");
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(name: &str, text: &str) -> usize {
        let file = File { path: format!("{}{name}", FOLDERS[1]), text: text.to_owned() };
        check(&[file, File { path: TEST.to_owned(), text: "list.pop()".to_owned() }]).len()
    }

    #[test]
    fn an_async_method_needs_its_docs_and_its_test() {
        let good = "/// # Cancel safety\npub async fn pop() {}\n";
        assert_eq!(count("a.rs", good), 0);
        assert_eq!(count("a.rs", &format!("{good}\npub async fn push<T>() {{}}")), 2);
    }

    #[test]
    fn only_the_tasks_of_the_node_use_the_current_runtime() {
        let text = "use tokio::time::{Instant, sleep};\nfn f() { tokio::spawn(g()); }";
        assert_eq!([count("a.rs", text), count("engine/a.rs", text)], [2, 0]);
    }
}
