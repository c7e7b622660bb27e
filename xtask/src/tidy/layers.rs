//! Rejects import cycles between the modules of every shipped crate, at every depth.
//!
//! For example, if `a` uses `b`, `b` uses `c`, `c` uses `d`, and `d` uses `a`, none of the four can
//! be understood without the others. A cycle may have at most three files. A cycle between the
//! modules of one folder counts all files of these modules, so that a folder lies wholly above or
//! below each of its neighbours.
//!
//! Only the components of the engine have a list, [`COMPONENTS`]. It keeps them from using the
//! engine, and fixes the order in which they may use each other.
//!
//! One file of `tombolo-node` is exempt for three imports: see [`TABLE_TO_NODE`].

use std::collections::{BTreeMap, BTreeSet};

use crate::tidy::imports::{Import, ModulePath, Modules};
use crate::tidy::{File, Violation};

/// Largest number of files in a cycle.
const MAX_CYCLE_FILES: usize = 3;

/// Crates that only check the others.
const NOT_SHIPPED: [&str; 3] =
    ["crates/tombolo-sim/src/", "crates/tombolo-world/src/", "crates/tombolo-model/src/"];

/// The crate of the engine.
const LIBRARY: &str = "crates/tombolo-node/src/";

/// The modules whose state the engine owns, and the engine itself. Each may only use those before
/// it.
const COMPONENTS: [&str; 7] =
    ["lifecycle", "callback", "registry", "node_machine", "links", "membership", "engine"];

/// The modules that `table/mod.rs` of that crate may import although they lie above it. The engine
/// owns all tables, and the handle of a table refers back to the node to reach the leader, through
/// the engine or through Raft.
const TABLE_TO_NODE: [&str; 3] = ["engine", "handle", "strict::state"];

/// The imports from one module to another.
type Edges<'i, 'a> = BTreeMap<(&'i [String], &'i [String]), Vec<&'i Import<'a>>>;

/// Checks every shipped library among `files`.
pub fn check(files: &[File]) -> Vec<Violation> {
    let folders = files.iter().filter_map(|file| file.path.strip_suffix("lib.rs"));
    let is_shipped = |folder: &&str| folder.starts_with("crates/") && !NOT_SHIPPED.contains(folder);
    let mut violations = Vec::new();
    for folder in folders.filter(is_shipped) {
        let modules = Modules::read(folder, files);
        let mut imports = modules.imports();
        if folder == LIBRARY {
            imports.retain(|import| !is_table_to_node(import));
            violations.extend(imports.iter().filter_map(check_component));
        }
        let mut of_files = Edges::new();
        let mut of_neighbours = Edges::new();
        for import in &imports {
            of_files.entry((&import.from, &import.to)).or_default().push(import);
            if let Some(pair) = neighbours(&import.from, &import.to) {
                of_neighbours.entry(pair).or_default().push(import);
            }
        }
        for cycle in cycles(&of_files).into_iter().filter(|cycle| cycle.len() > MAX_CYCLE_FILES) {
            violations.extend(report(&of_files, cycle, "files"));
        }
        for cycle in cycles(&of_neighbours) {
            let files: usize = cycle.iter().map(|module| modules.files_within(module)).sum();
            // A cycle without a folder is a cycle of files.
            if files > MAX_CYCLE_FILES && files > cycle.len() {
                violations.extend(report(&of_neighbours, cycle, "modules"));
            }
        }
    }
    violations
}

fn is_table_to_node(import: &Import<'_>) -> bool {
    import.from == ["table"] && TABLE_TO_NODE.contains(&import.to.join("::").as_str())
}

/// Refuses an import by which a component uses a later one.
fn check_component(import: &Import<'_>) -> Option<Violation> {
    let Import { from, to, file, line, name } = import;
    let rank = |module: &[String]| {
        let top = module.first()?;
        COMPONENTS.iter().position(|component| component == top)
    };
    let user = rank(from)?;
    let used = rank(to)?;
    (used > user).then(|| {
        let message = format!("`{}` must not use `{name}`", COMPONENTS[user]);
        Violation::new(&file.path, *line, message, "Let the engine coordinate the two")
    })
}

/// The two modules of one folder that contain `from` and `to`. `None` if one contains the other.
fn neighbours<'i>(
    from: &'i ModulePath,
    to: &'i ModulePath,
) -> Option<(&'i [String], &'i [String])> {
    let depth = from.iter().zip(to).position(|(one, other)| one != other)?;
    Some((&from[..=depth], &to[..=depth]))
}

/// The largest sets of modules in which each one reaches every other.
fn cycles<'i>(edges: &Edges<'i, '_>) -> BTreeSet<Vec<&'i [String]>> {
    let mut reachable: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
    for (from, to) in edges.keys() {
        reachable.entry(from).or_default().insert(to);
    }
    // Warshall's algorithm.
    for via in reachable.keys().copied().collect::<Vec<_>>() {
        let beyond = reachable[via].clone();
        for reached in reachable.values_mut().filter(|reached| reached.contains(via)) {
            reached.extend(&beyond);
        }
    }
    let leads = |from, to| reachable.get(from).is_some_and(|reached| reached.contains(to));
    let cycle = |(module, reached): (&&'i [String], &BTreeSet<&'i [String]>)| {
        reached.iter().copied().filter(|other| leads(*other, *module)).collect::<Vec<_>>()
    };
    reachable.iter().map(cycle).filter(|cycle| !cycle.is_empty()).collect()
}

/// Orders a cycle so that few imports point upwards, and reports those.
fn report<'i>(edges: &Edges<'i, '_>, mut rest: Vec<&'i [String]>, kind: &str) -> Vec<Violation> {
    let size = rest.len();
    let weight = |from, to| edges.get(&(from, to)).map_or(0, Vec::len);
    let mut violations = Vec::new();
    // The lowest module uses the others least, compared with their use of it.
    let height = |module: &'i [String], rest: &[&'i [String]]| {
        let uses: usize = rest.iter().map(|other| weight(module, *other)).sum();
        let used: usize = rest.iter().map(|other| weight(*other, module)).sum();
        1000 * uses / (used + 1)
    };
    while let Some(index) = (0..rest.len()).min_by_key(|index| height(rest[*index], &rest)) {
        let lowest = rest.remove(index);
        for higher in &rest {
            let Some(imports) = edges.get(&(lowest, *higher)) else { continue };
            let Import { file, line, name, .. } = imports[0];
            let higher = if higher.is_empty() { "lib.rs".to_owned() } else { higher.join("::") };
            let message = format!("`{name}` from `{higher}` closes a cycle of {size} {kind}");
            let remedy = "Move what both need into a lower module, or pass it in";
            violations.push(Violation::new(&file.path, *line, message, remedy));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(sources: &[(&str, &str)]) -> Vec<String> {
        let file = |(path, text): &(&str, &str)| File {
            path: format!("crates/x/src/{path}"),
            text: (*text).to_owned(),
        };
        let files: Vec<File> = sources.iter().map(file).collect();
        check(&files).into_iter().map(|violation| violation.message).collect()
    }

    /// Checks a crate in which `d` uses `c`, `c` uses `b`, and `b` uses `a`, which has this text.
    fn with_lowest(text: &str) -> Vec<String> {
        messages(&[
            (
                "lib.rs",
                "mod a; mod b; mod c; mod d; pub use d::{D as Top, d}; \
                 pub mod all { pub use crate::d::*; }",
            ),
            ("a.rs", &format!("pub struct A; {text}")),
            ("b.rs", "use crate::a::A; pub struct B(A, A, A);"),
            ("c.rs", "use crate::b::B; pub struct C(B, B, B);"),
            ("d.rs", "use crate::c::C; pub struct D(C, C, C); pub const fn d() {}"),
        ])
    }

    #[test]
    fn a_cycle_of_four_files_is_refused_and_one_of_three_is_not() {
        assert_eq!(with_lowest(""), [""; 0]);
        assert_eq!(with_lowest("use crate::c::C;"), [""; 0]);
        assert_eq!(
            with_lowest("use crate::d::D;"),
            ["`crate::d::D` from `d` closes a cycle of 4 files"]
        );
    }

    #[test]
    fn a_component_of_the_engine_uses_only_those_before_it() {
        let with = |text: &str| {
            let sources = [
                ("lib.rs", "mod engine; mod lifecycle; mod links; mod registry;"),
                ("engine.rs", "pub struct Engine;"),
                ("lifecycle.rs", "pub struct Life;"),
                ("links.rs", "pub struct Links;"),
                ("registry.rs", text),
            ];
            let file = |(path, text): (&str, &str)| File {
                path: format!("{LIBRARY}{path}"),
                text: text.to_owned(),
            };
            check(&sources.map(file)).len()
        };
        assert_eq!(with("use crate::lifecycle::Life;"), 0);
        assert_eq!(with("use crate::links::Links;"), 1);
        assert_eq!(with("use crate::engine::Engine;"), 1);
    }

    #[test]
    fn every_way_to_name_an_item_counts() {
        for text in [
            "use super::{b::{self}, d::D as _,};",
            "use crate::Top;",
            "use crate::all::D;",
            "use crate::d::*; fn f(x: D) {}",
            "use crate::d::{self}; fn f() { let x = X { ..d::D::new() }; }",
            "fn f() { crate::d(); }",
            "fn f() { use crate::d::D; }",
            "pub use crate::d::D; impl D {}",
            "mod inner { use super::super::d::D; }",
            "use crate::d::MadeByMacro;",
        ] {
            assert_eq!(with_lowest(text).len(), 1, "{text}");
        }
    }

    #[test]
    fn tests_comments_and_re_exports_import_nothing() {
        for text in [
            "#[cfg(test)] mod tests { use crate::d::D; }",
            "#[cfg(test)] use crate::d::D;",
            "/// [`crate::d::D`]",
            "pub(crate) use crate::d::D;",
            "use other::d::D;",
        ] {
            assert_eq!(with_lowest(text), [""; 0], "{text}");
        }
    }

    #[test]
    fn a_folder_lies_wholly_above_or_below_its_neighbour_at_every_depth() {
        let found = messages(&[
            ("lib.rs", "mod deep;"),
            ("deep/mod.rs", "mod folder; mod middle;"),
            ("deep/folder/mod.rs", "mod high; mod low; pub use low::Low;"),
            ("deep/folder/low.rs", "pub struct Low;"),
            ("deep/middle.rs", "pub struct Middle(super::folder::Low);"),
            ("deep/folder/high.rs", "use crate::deep::middle::Middle; struct High(Middle);"),
        ]);
        assert_eq!(found, ["`super::folder::Low` from `deep::folder` closes a cycle of 2 modules"]);
    }
}
