use super::*;
use std::fs;

#[test]
fn an_abandoned_file_harms_no_other_writer_of_the_path() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let mut first = NewFile::create(&path).unwrap();
    first.file().write_all(b"whole").unwrap();
    let mut second = NewFile::create(&path).unwrap();
    second.file().write_all(b"ha").unwrap();
    first.keep().unwrap();
    drop(second);
    assert_eq!(fs::read(&path).unwrap(), b"whole");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn a_link_is_followed_and_a_device_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [link, file] = ["link", "a/b/file"].map(|name| dir.path().join(name));
    create_dir(file.parent().unwrap(), 0o700).unwrap();
    save(&file, b"old").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    save(&link, b"new").unwrap();
    assert_eq!(fs::read(&file).unwrap(), b"new");
    assert!(NewFile::create(Path::new("/dev/null")).is_err());
}
