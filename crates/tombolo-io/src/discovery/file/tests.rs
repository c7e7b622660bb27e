use super::*;

use std::fs::FileTimes;
use std::time::Duration;

/// Returns a time long ago. A file with this modification time counts as settled.
fn long_ago() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000)
}

fn set_modified(path: &Path, at: SystemTime) {
    let file = fs::File::options().append(true).open(path).unwrap();
    file.set_times(FileTimes::new().set_modified(at)).unwrap();
}

struct Fixture {
    _directory: tempfile::TempDir,
    path: PathBuf,
    discovery: File,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("nodes");
        let discovery = File::new(&path);
        Self { _directory: directory, path, discovery }
    }

    fn with(content: impl AsRef<[u8]>) -> Self {
        let fixture = Self::new();
        fixture.write(content);
        fixture
    }

    fn write(&self, content: impl AsRef<[u8]>) {
        fs::write(&self.path, content).unwrap();
    }

    fn found(&mut self) -> DiscoveredNodes {
        self.discovery.nodes().unwrap()
    }

    fn invalid_lines(&mut self) -> Vec<usize> {
        let line = |problem| match problem {
            Problem::WrongLine { line, path, .. } if path == self.path => line,
            other => panic!("{other:?}"),
        };
        self.discovery.nodes().unwrap().problems.into_iter().map(line).collect()
    }
}

#[test]
fn comments_blank_lines_and_repeats_are_ignored() {
    let mut fixture = Fixture::with(
        "# nodes\n\n  a.example:1  \n\t# indented\nb:2# no space\nb:2 # again\r\n\r\n[::1]:3",
    );
    let found = fixture.found();
    assert_eq!(found.addresses, ["a.example:1", "b:2", "[::1]:3"]);
    assert_eq!(found.problems, []);
}

#[test]
fn an_empty_file_is_an_empty_list_without_a_problem() {
    assert_eq!(Fixture::with("").found(), DiscoveredNodes::default());
    assert_eq!(Fixture::with("# later\n").found(), DiscoveredNodes::default());
}

#[test]
fn a_wrong_line_is_reported_by_number_and_the_good_ones_count() {
    let mut fixture = Fixture::with("a:1\nno port here\n# fine\nb:99999\nc:3\nd:4 e:5\n");
    assert_eq!(fixture.found().addresses, ["a:1", "c:3"]);
    assert_eq!(fixture.invalid_lines(), [2, 4, 6]);
}

#[test]
fn a_line_that_is_not_utf8_is_skipped() {
    let mut fixture = Fixture::with(b"a:1\n\xFF\xFE:2\nb:2 # gr\xFC\xDFe\n");
    assert_eq!(fixture.found().addresses, ["a:1", "b:2"]);
    assert_eq!(fixture.invalid_lines(), [2]);
    let message = fixture.found().problems[0].to_string();
    assert!(
        message.ends_with(
            ":2: `\u{FFFD}\u{FFFD}:2` is not UTF-8 text. \
        An address is HOST:PORT. The line is skipped"
        ),
        "{message}"
    );
}

#[test]
fn a_byte_order_mark_is_no_part_of_the_first_address() {
    assert_eq!(Fixture::with("\u{FEFF}a:1\n").found().addresses, ["a:1"]);
}

#[test]
fn a_missing_file_is_read_once_it_exists() {
    let mut fixture = Fixture::new();
    fixture.discovery.init().unwrap();
    let absent = DiscoveredNodes {
        addresses: vec![],
        problems: vec![Problem::NotThereYet { path: fixture.path.clone() }],
    };
    assert_eq!(fixture.found(), absent);
    assert_eq!(fixture.found(), absent);
    fixture.write("a:1\n");
    assert_eq!(fixture.found().addresses, ["a:1"]);
    fs::remove_file(&fixture.path).unwrap();
    assert_eq!(fixture.found(), absent);
    fixture.write("b:2\n");
    assert_eq!(fixture.found().addresses, ["b:2"]);
}

#[test]
fn a_missing_directory_counts_as_a_missing_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("later").join("nodes");
    let found = File::new(&path).nodes().unwrap();
    assert_eq!(found.problems, [Problem::NotThereYet { path }]);
}

#[test]
fn a_change_of_the_size_is_noticed() {
    let mut fixture = Fixture::with("a:1\n");
    set_modified(&fixture.path, long_ago());
    assert_eq!(fixture.found().addresses, ["a:1"]);
    fixture.write("a:1\nb:2\n");
    set_modified(&fixture.path, long_ago());
    assert_eq!(fixture.found().addresses, ["a:1", "b:2"]);
}

#[test]
fn a_change_of_the_time_is_noticed() {
    let mut fixture = Fixture::with("a:1\n");
    set_modified(&fixture.path, long_ago());
    assert_eq!(fixture.found().addresses, ["a:1"]);
    fixture.write("b:2\n");
    set_modified(&fixture.path, long_ago() + Duration::from_nanos(1_000));
    assert_eq!(fixture.found().addresses, ["b:2"]);
}

#[cfg(unix)]
#[test]
fn a_file_renamed_into_place_is_noticed() {
    let mut fixture = Fixture::with("a:1\n");
    set_modified(&fixture.path, long_ago());
    assert_eq!(fixture.found().addresses, ["a:1"]);
    let other = fixture.path.with_extension("new");
    fs::write(&other, "b:2\n").unwrap();
    set_modified(&other, long_ago());
    fs::rename(&other, &fixture.path).unwrap();
    assert_eq!(fixture.found().addresses, ["b:2"]);
}

#[cfg(unix)]
#[test]
fn a_link_switched_to_another_file_is_noticed() {
    let mut fixture = Fixture::new();
    let versions = ["a:1\n", "b:2\n"].map(|content| {
        let version = fixture.path.with_extension(&content[..1]);
        fs::write(&version, content).unwrap();
        set_modified(&version, long_ago());
        version
    });
    std::os::unix::fs::symlink(&versions[0], &fixture.path).unwrap();
    assert_eq!(fixture.found().addresses, ["a:1"]);
    fs::remove_file(&fixture.path).unwrap();
    std::os::unix::fs::symlink(&versions[1], &fixture.path).unwrap();
    assert_eq!(fixture.found().addresses, ["b:2"]);
}

#[test]
fn a_settled_file_with_equal_metadata_is_not_read_again() {
    let mut fixture = Fixture::with("a:1\nwrong\n");
    set_modified(&fixture.path, long_ago());
    let before = fixture.found();
    // Written in place: the inode stays, size and time are made equal by hand.
    fixture.write("b:1\nWRONG\n");
    set_modified(&fixture.path, long_ago());
    assert_eq!(fixture.found(), before);
}

#[test]
fn a_file_changed_just_now_is_read_again_though_its_metadata_is_equal() {
    let mut fixture = Fixture::with("a:1\n");
    let now = SystemTime::now();
    set_modified(&fixture.path, now);
    assert_eq!(fixture.found().addresses, ["a:1"]);
    fixture.write("b:1\n");
    set_modified(&fixture.path, now);
    assert_eq!(fixture.found().addresses, ["b:1"]);
}

#[test]
fn a_time_in_the_future_never_settles() {
    let mut fixture = Fixture::with("a:1\n");
    let future = SystemTime::now() + Duration::from_secs(3600);
    set_modified(&fixture.path, future);
    assert_eq!(fixture.found().addresses, ["a:1"]);
    fixture.write("b:1\n");
    set_modified(&fixture.path, future);
    assert_eq!(fixture.found().addresses, ["b:1"]);
}

#[test]
fn a_path_that_is_not_a_file_is_named_in_the_error() {
    let directory = tempfile::tempdir().unwrap();
    let error = File::new(directory.path()).nodes().unwrap_err();
    assert!(matches!(&error, DiscoveryError::NotAFile { path } if path == directory.path()));
    assert!(error.to_string().contains("is not a regular file"), "{error}");
}

#[test]
fn an_unreadable_path_is_an_error_with_its_cause() {
    let fixture = Fixture::with("a:1\n");
    // A file in the place of a directory fails for every user, root included.
    let error = File::new(fixture.path.join("below")).nodes().unwrap_err();
    assert!(matches!(&error, DiscoveryError::Unreadable { .. }), "{error}");
    assert!(error.to_string().starts_with("cannot read "), "{error}");
}

#[test]
fn the_size_is_bounded() {
    let limit = usize::try_from(MAX_FILE_BYTES).unwrap();
    let mut fixture = Fixture::with(vec![b'\n'; limit]);
    assert_eq!(fixture.found(), DiscoveredNodes::default());
    fixture.write(vec![b'\n'; limit + 1]);
    let error = fixture.discovery.nodes().unwrap_err();
    assert!(matches!(error, DiscoveryError::TooLarge { limit: MAX_FILE_BYTES, .. }), "{error}");
    fixture.write("a:1\n");
    assert_eq!(fixture.found().addresses, ["a:1"]);
}
