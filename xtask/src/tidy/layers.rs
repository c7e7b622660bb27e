//! Layers of a crate: the order of its top-level modules, so that none uses a later one.

use crate::tidy::{File, Violation, line_at, source};

/// A crate with ordered modules.
struct Crate {
    /// The folder of its sources.
    source: &'static str,
    /// Its modules, from the lowest to the highest. Each may only use modules before it.
    modules: &'static [&'static str],
    /// Pairs of modules that must not use each other although the order allows it.
    apart: &'static [(&'static str, &'static str)],
}

const CRATES: [Crate; 3] = [
    Crate {
        source: "crates/tombolo-core/src/",
        modules: &[
            "word",
            "id",
            "fragment",
            "time",
            "clock",
            "collection",
            "entry",
            "atomic",
            "declaration",
            "error",
            "store",
            "members",
            "message",
            // The parts of a table, and the table that they compose.
            "replica",
            "conflict",
            "feed",
            "batches",
            "renewals",
            "executed",
            "content",
            "progress",
            "stability",
            "lease",
            "sync",
            "table",
            "node",
        ],
        // `node` translates between the members and a table.
        apart: &[
            ("members", "replica"),
            ("members", "conflict"),
            ("members", "content"),
            ("members", "progress"),
            ("members", "stability"),
            ("members", "lease"),
            ("members", "sync"),
            ("members", "table"),
        ],
    },
    Crate {
        source: "crates/tombolo/src/",
        modules: &[
            "clock", "model", "codec", "callback", "swim", "mesh", "topics", "shared", "engine",
            "table", "typed", "database", "watch", "snapshot", "status", "node", "backup",
            "builder", "fuzzing", "insider",
        ],
        apart: &[],
    },
    Crate {
        source: "crates/tombolo-server/src/",
        modules: &[
            "time",
            "password",
            "accept",
            "socket",
            "collections",
            "conflicts",
            "declare",
            "databases",
            "operate",
            "resp",
            "http",
        ],
        apart: &[],
    },
];

/// Checks which modules a Rust file uses. `code` is the text without comments and literals.
pub fn check(file: &File, code: &str) -> Vec<Violation> {
    let found = CRATES.iter().find_map(|each| Some((each, file.path.strip_prefix(each.source)?)));
    let Some((of, inside)) = found else { return Vec::new() };
    let module = inside.split(['/', '.']).next().unwrap_or(inside);
    // `lib.rs` may use all modules, because it re-exports them.
    if module == "lib" {
        return Vec::new();
    }
    let Some(place) = of.place(module) else {
        let message = format!("`{module}` has no place among the layers of its crate");
        let remedy = "Put it into CRATES in xtask/src/tidy/layers.rs";
        return vec![Violation::new(&file.path, 1, message, remedy)];
    };
    let mut violations = Vec::new();
    for (at, used) in paths(code) {
        if let Some(remedy) = of.objection(place, used) {
            let message = format!("the module `{module}` uses `{used}`");
            violations.push(Violation::new(&file.path, line_at(code, at), message, remedy));
        }
    }
    violations
}

impl Crate {
    fn place(&self, module: &str) -> Option<usize> {
        self.modules.iter().position(|other| *other == module)
    }

    /// The remedy, if the module at `place` must not use `used`.
    fn objection(&self, place: usize, used: &str) -> Option<String> {
        let module = self.modules[place];
        let Some(other) = self.place(used) else {
            return Some(format!("Name the module that holds `{used}`, or give it a place"));
        };
        if other > place {
            let lower = self.modules[..place].join(", ");
            let none = "It may use no other module".to_owned();
            return Some(if place == 0 { none } else { format!("It may use {lower}") });
        }
        let is_apart = |&(one, two)| (one, two) == (module, used) || (two, one) == (module, used);
        self.apart.iter().any(is_apart).then(|| "Let a higher module translate".to_owned())
    }
}

/// The first segment of every path that begins with `crate::`, with its offset. `crate::{a::B, c}`
/// has two.
fn paths(code: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for at in source::words(code, "crate::") {
        let start = at + "crate::".len();
        match code[start..].strip_prefix('{') {
            None => found.push((start, first_name(&code[start..]))),
            Some(group) => {
                let heads = group_heads(group).into_iter();
                found.extend(heads.map(|head| {
                    let at = start + 1 + head;
                    (at, first_name(&code[at..]))
                }));
            }
        }
    }
    found
}

fn first_name(path: &str) -> &str {
    let end = path.find(|letter: char| !(letter.is_alphanumeric() || letter == '_'));
    &path[..end.unwrap_or(path.len())]
}

/// Offsets of the items in an import group, up to its closing brace.
fn group_heads(group: &str) -> Vec<usize> {
    let mut heads = Vec::new();
    let mut depth = 0;
    let mut expected = true;
    for (at, letter) in group.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => expected = true,
            _ if expected && !letter.is_whitespace() => {
                heads.push(at);
                expected = false;
            }
            _ => {}
        }
    }
    heads
}

#[cfg(test)]
mod tests {
    use super::*;

    const CORE: &str = CRATES[0].source;

    fn check_at(path: &str, text: &str) -> Vec<String> {
        let file = File { path: path.to_owned(), text: text.to_owned() };
        let violations = check(&file, &source::code_of(text));
        violations.iter().map(Violation::to_string).collect()
    }

    fn check_core(inside: &str, text: &str) -> Vec<String> {
        check_at(&format!("{CORE}{inside}"), text)
    }

    #[test]
    fn a_module_may_use_those_before_it_and_itself() {
        assert_eq!(check_core("clock/dot.rs", "use crate::id::A;\nuse crate::clock::B;"), [""; 0]);
        assert_eq!(check_core("node.rs", "use crate::{table::A, members::{B, C}};"), [""; 0]);
        assert_eq!(check_at("crates/tombolo/src/node/a.rs", "use crate::table::A;"), [""; 0]);
        assert_eq!(check_at("crates/tombolo-wire/src/a.rs", "use crate::b::C;"), [""; 0]);
    }

    #[test]
    fn a_module_must_not_use_those_after_it() {
        let expected = |line| {
            [format!(
                "{CORE}clock/dot.rs:{line}: the module `clock` uses `store`. It may use word, \
                 id, fragment, time."
            )]
        };
        assert_eq!(check_core("clock/dot.rs", "\nuse crate::store::Store;"), expected(2));
        assert_eq!(check_core("clock/dot.rs", "fn a(b: crate::store::Store) {}"), expected(1));
        assert_eq!(
            check_core("clock/dot.rs", "use crate::{\n    id::{A, B},\n    store::Store,\n};"),
            expected(3)
        );
        let lowest = check_core("word.rs", "use crate::time::Tick;");
        assert!(lowest[0].ends_with("uses `time`. It may use no other module."), "{lowest:?}");
        let library = check_at("crates/tombolo/src/codec/key.rs", "use crate::shared::Value;");
        assert!(library[0].contains("the module `codec` uses `shared`"), "{library:?}");
    }

    #[test]
    fn some_modules_must_not_use_each_other() {
        for (module, used) in [("members", "table"), ("table", "members")] {
            let found = check_core(&format!("{module}.rs"), &format!("use crate::{used}::A;"));
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].contains(&format!("the module `{module}` uses `{used}`")));
        }
    }

    #[test]
    fn a_path_must_name_a_module_and_not_a_re_export() {
        let found = check_core("store.rs", "use crate::NodeId;");
        assert!(found[0].contains("Name the module that holds `NodeId`"), "{found:?}");
    }

    #[test]
    fn a_new_module_needs_a_place_in_the_order() {
        let found = check_core("cellar/wine.rs", "");
        assert!(found[0].contains("`cellar` has no place among the layers"), "{found:?}");
    }

    #[test]
    fn the_crate_root_may_use_all_modules() {
        assert_eq!(check_core("lib.rs", "pub use crate::node::Node;"), [""; 0]);
    }
}
