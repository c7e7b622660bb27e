// Included by the tests of each crate that has a format, through its link to this folder.

/// Checks that `bytes.txt` of the newest protocol has these bytes under this name.
#[track_caller]
fn assert_frozen(name: &str, bytes: &[u8]) {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("frozen");
    let versions = std::fs::read_dir(&root).unwrap().filter_map(|entry| {
        entry.ok()?.file_name().to_str()?.strip_prefix("protocol-")?.parse::<u16>().ok()
    });
    let folder = format!("protocol-{}", versions.max().expect("no protocol is frozen"));
    let path = root.join(&folder).join("bytes.txt");
    let digits: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let line = format!("{name} {}", digits.concat());
    if std::env::var("FREEZE").is_ok_and(|new| new.split(' ').any(|new| new == folder)) {
        let mut file = std::fs::File::options().append(true).create(true).open(&path).unwrap();
        std::io::Write::write_all(&mut file, format!("{line}\n").as_bytes()).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).unwrap().lines().any(|frozen| frozen == line),
        "a format has changed, and needs a new version (frozen/README.md): {folder} lacks {line}"
    );
}
