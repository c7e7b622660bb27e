// Compares encoded values with the frozen bytes in `frozen/protocol-*/bytes.txt`.
//
// Most formats are private to their crate, so each of those crates includes this file in its tests.
// The crate has a symbolic link to this folder, so that its published package contains the file.

/// Checks that `bytes` are the bytes that were frozen under `name`, which has no spaces.
///
/// While `frozen/add` fills a new folder, a name that no folder has yet is added to that folder.
/// The bytes of an existing name are never replaced.
#[track_caller]
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
fn assert_frozen(name: &str, bytes: &[u8]) {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("frozen");
    let files = std::fs::read_dir(&root).unwrap().map(|it| it.unwrap().path().join("bytes.txt"));
    let lines: String = files.filter_map(|file| std::fs::read_to_string(file).ok()).collect();
    let frozen = lines.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let now: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();

    let new_folder = std::env::var("FREEZE").unwrap_or_default();
    if frozen.is_none() && new_folder.starts_with("protocol-") {
        let path = root.join(new_folder).join("bytes.txt");
        let mut file = std::fs::File::options().append(true).create(true).open(path).unwrap();
        std::io::Write::write_all(&mut file, format!("{name} {now}\n").as_bytes()).unwrap();
        return;
    }
    assert!(
        frozen == Some(now.as_str()),
        "`{name}` differs from the bytes that released nodes read and write. Undo the change, or \
         follow \"Change a format\" in CONTRIBUTING.md.\nfrozen: {}\n   now: {now}",
        frozen.unwrap_or("nothing has this name"),
    );
}
