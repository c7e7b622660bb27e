//! Checks that files are written through `tombolo-io`, so that no flush can be forgotten.
//!
//! Clippy's `disallowed_methods` cannot do this check. It has one list for all crates, and that
//! list also forbids clocks, threads and sockets, which the command line needs.

use crate::tidy::{File, Violation};

/// The calls that make a file, a directory or a name.
const WRITE_CALLS: [&str; 8] = [
    "fs::write",
    "fs::copy",
    "fs::rename",
    "fs::create_dir",
    "DirBuilder",
    "File::create(",
    "File::options",
    "OpenOptions",
];

/// Path prefixes of the files that may make these calls.
const EXEMPT: [&str; 3] = [
    "crates/tombolo-io/src/os.rs",
    // These files are thrown away, or are part of a build.
    "crates/tombolo-cli/src/demo/",
    "crates/tombolo-cli/src/help.rs",
];

/// Checks a Rust file. `code` is the text without comments and literals.
pub fn check(file: &File, code: &str) -> Vec<Violation> {
    let path = &file.path;
    let ships = path.starts_with("crates/") && path.contains("/src/") && !path.contains("/tests");
    if !ships || EXEMPT.iter().any(|exempt| path.starts_with(exempt)) {
        return Vec::new();
    }
    let writes =
        |line: &str| WRITE_CALLS.iter().any(|call| line.replace("NewFile", "").contains(call));
    let lines = (1..).zip(code.lines().take_while(|line| *line != "mod tests {"));
    let violation = |(number, _)| {
        Violation::new(path, number, "a power cut may undo this", "Use the crate `tombolo-io`")
    };
    lines.filter(|(_, line)| writes(line)).map(violation).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tests_write_files_by_themselves() {
        let code = "NewFile::create(a);\nFile::create(a);\nmod tests {\nfs::write(a, b);";
        let file = File { path: "crates/tombolo/src/a.rs".to_owned(), text: code.to_owned() };
        let lines: Vec<usize> = check(&file, code).iter().map(|it| it.line).collect();
        assert_eq!(lines, [2]);
    }
}
