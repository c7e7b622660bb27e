//! Keeps each crate from using what belongs to another crate or layer.
//!
//! Dependencies cannot express every boundary. For example, the core must not use a hash table,
//! whose order would keep a seed from reproducing a run. Each [`Ban`] therefore lists words that
//! the code in some folders must not contain. Comments and literals do not count.

use crate::tidy::{File, Violation, line_at, source};

const CORE: &str = "crates/tombolo-core/src/";
const DATA: &str = "crates/tombolo-data/src/";
const STORE: &str = "crates/tombolo-store/";
const REDIS: &str = "crates/tombolo-redis/src/";

/// Words that the code below some folders must not have.
struct Ban {
    within: &'static [&'static str],
    words: &'static [&'static str],
    remedy: &'static str,
}

const BANS: [Ban; 7] = [
    Ban {
        within: &[CORE],
        words: &["std::", "SystemTime"],
        remedy: "Use core or alloc: the core has no operating system",
    },
    Ban {
        within: &[CORE, DATA],
        words: &["HashMap", "HashSet", "RandomState", "DefaultHashBuilder", "rand::", "getrandom"],
        remedy: "A seed must give the same run: use a BTreeMap, or take a seed as an argument",
    },
    Ban {
        within: &[CORE, DATA],
        words: &["Instant", "SystemTime::now", ".elapsed()"],
        remedy: "Take the time as an argument",
    },
    Ban {
        within: &[CORE, DATA],
        words: &[
            "Mutex",
            "RwLock",
            "OnceLock",
            "LazyLock",
            "sync::atomic",
            "static",
            "thread",
            "thread_local",
            "async",
        ],
        remedy: "Leave locks, tasks and shared state to the library",
    },
    Ban {
        within: &[DATA],
        words: &["std::io", "fs::", "env::", "process::", "println", "eprintln", "tracing::"],
        remedy: "Return what happened, and leave input and output to the library",
    },
    Ban {
        within: &[DATA, REDIS],
        words: &["tokio", "net::", "socket2", "TcpStream"],
        remedy: "Leave sockets and tasks to the server",
    },
    Ban {
        within: &[
            "crates/tombolo-core/src/replica/",
            "crates/tombolo-core/src/sync/",
            "crates/tombolo-core/src/table/",
        ],
        words: &["membership::"],
        remedy: "Let `node` translate between the membership and a table",
    },
];

/// Names of the storage encoding, which only the data crate and the store know.
const ENCODING: [&str; 2] = ["Subkey", "RESERVED_PREFIX"];

/// The test that the wire format and the storage encoding agree on the keys of records. Only
/// `tombolo-node` may depend on both crates.
const ENCODING_TEST: &str = "crates/tombolo-node/src/protocol_tests.rs";

/// The one file of the core that may use a hash table. The order of a hash table must never reach
/// an effect, because a seed must give the same run. This file computes its hashes itself, and only
/// inserts and finds.
const CORE_HASH_TABLE: &str = "content/recent_deletes.rs";

/// Checks that the core declares itself `no_std`.
pub fn check_crate(files: &[File]) -> Option<Violation> {
    let path = format!("{CORE}lib.rs");
    let lib = files.iter().find(|file| file.path == path)?;
    let declared = source::code_of(&lib.text).contains("#![no_std]");
    (!declared).then(|| {
        let message = "`#![no_std]` is missing";
        Violation::new(&path, 1, message, "Declare it: the core has no operating system")
    })
}

/// Checks a Rust file. `code` is the text without comments and literals.
pub fn check(file: &File, code: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut refuse = |words: &[&str], remedy: &str| {
        // The meter belongs to one thread at a time, and has atomics only so that it can be sent.
        let is_meter = file.path.strip_prefix(DATA) == Some("meter.rs");
        for word in words.iter().filter(|word| !is_meter || **word != "sync::atomic") {
            // The lifetime `'static` is no static.
            for at in source::words(code, word).filter(|at| !code[..*at].ends_with('\'')) {
                let message = format!("`{word}` does not belong here");
                violations.push(Violation::new(&file.path, line_at(code, at), message, remedy));
            }
        }
    };
    let is_within = |folders: &[&str]| folders.iter().any(|folder| file.path.starts_with(folder));
    for ban in BANS.iter().filter(|ban| is_within(ban.within)) {
        refuse(ban.words, ban.remedy);
    }
    if file.path.strip_prefix(CORE).is_some_and(|path| path != CORE_HASH_TABLE) {
        refuse(&["hashbrown"], "Use a BTreeMap: no effect may depend on the order of hashes");
    }
    if !is_within(&["crates/tombolo-data/", STORE, ENCODING_TEST]) {
        refuse(&ENCODING, "Use the operations of tombolo-data, which hide the storage encoding");
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(folder: &str, text: &str) -> usize {
        let file = File { path: format!("{folder}a.rs"), text: text.to_owned() };
        check(&file, &source::code_of(text)).len()
    }

    #[test]
    fn the_core_must_be_no_std() {
        let lib = |text: &str| [File { path: format!("{CORE}lib.rs"), text: text.to_owned() }];
        assert_eq!(check_crate(&lib("//! docs\n#![no_std]\n")), None);
        assert!(check_crate(&lib("//! #![no_std]\n")).is_some());
    }

    #[test]
    fn the_data_crate_may_hold_a_time_but_not_read_a_clock_or_keep_a_static() {
        assert_eq!(count(DATA, "fn f(at: std::time::SystemTime) -> &'static HashTable<u8> {}"), 0);
        assert_eq!(count(DATA, "let at = SystemTime::now();"), 1);
        assert_eq!(count(DATA, "static NEXT: u8 = 0;"), 1);
        assert_eq!(count(DATA, "use std::sync::Mutex; // Mutex"), 1);
        assert_eq!(count(CORE, "fn f(at: SystemTime) {}"), 1);
        assert_eq!(count("crates/tombolo/src/", "static AT: Mutex<Instant>;"), 0);
    }

    #[test]
    fn only_one_file_of_the_core_may_use_a_hash_table() {
        let text = "use hashbrown::HashTable;";
        let file = File { path: format!("{CORE}{CORE_HASH_TABLE}"), text: text.to_owned() };
        assert_eq!(check(&file, text), []);
        assert_eq!(count(CORE, text), 1);
    }

    #[test]
    fn the_redis_crate_knows_no_sockets() {
        assert_eq!(count(REDIS, "use std::net::SocketAddr;"), 1);
    }

    #[test]
    fn only_the_data_crate_and_the_store_know_the_storage_encoding() {
        let text = "Subkey::parse(&RESERVED_PREFIX)";
        assert_eq!([DATA, STORE, REDIS, CORE].map(|folder| count(folder, text)), [0, 0, 2, 2]);
    }
}
