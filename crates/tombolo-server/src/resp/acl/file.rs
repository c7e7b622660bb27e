//! The ACL file, in the format of Redis: one line `user NAME RULE …` for each user.
//!
//! For example, `user app on >secret ~app:* +@all` defines the user `app`. A node reads the file at
//! startup and for `ACL LOAD`, and writes it for `ACL SAVE`. The parent module explains when the
//! file's users apply, and when those of the cluster override them.
//!
//! Invariant: a file is accepted entirely or not at all. The error names every invalid line, but
//! never quotes a password.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use tombolo_io::disk;
use tombolo_redis::CommandTable;
use tombolo_redis::acl::{User, has_spaces};

/// Name of the user that clients act as before they authenticate.
pub(crate) const DEFAULT_USER: &str = "default";

/// Maximum number of users that a summary or a warning lists.
pub(super) const MAX_LISTED_USERS: usize = 20;

/// Users, by name.
pub(crate) type UserMap = BTreeMap<String, Arc<User>>;

/// An ACL file, with the users that it contained when read. `Debug` omits the users, because they
/// include password hashes.
#[derive(Clone)]
pub struct AclFile {
    path: PathBuf,
    pub(crate) users: UserMap,
    /// Length of the shortest password that the file has in plain text.
    shortest_password: Option<usize>,
}

impl fmt::Debug for AclFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AclFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl AclFile {
    /// Reads an ACL file, whose rules may name `commands`.
    pub(crate) fn read(path: &Path, commands: &CommandTable) -> Result<AclFile, AclFileError> {
        let text = disk::read(path)
            .map_err(|error| AclFileError::Read { path: path.to_owned(), error })?;
        let users =
            parse(&text, &path.display().to_string(), commands).map_err(AclFileError::Lines)?;
        let words = text.split(u8::is_ascii_whitespace);
        let shortest_password = words.filter_map(|it| Some(it.strip_prefix(b">")?.len())).min();
        Ok(AclFile { path: path.to_owned(), users, shortest_password })
    }

    /// Returns the length of the shortest password that the file has in plain text.
    #[must_use]
    pub fn shortest_password(&self) -> Option<usize> {
        self.shortest_password
    }

    /// True if clients must authenticate, because the user `default` has a password or is off.
    #[must_use]
    pub fn default_needs_password(&self) -> bool {
        self.users.get(DEFAULT_USER).is_some_and(|user| !user.needs_no_password())
    }

    /// Describes each user's permissions, without passwords. Only the first 20 users are listed.
    pub fn summary(&self) -> impl Iterator<Item = String> {
        let more = self.users.len().saturating_sub(MAX_LISTED_USERS);
        let rest = (more > 0).then(|| format!("and {more} more users"));
        let users = self.users.iter().take(MAX_LISTED_USERS);
        users.map(|(name, user)| format!("user {name}: {}", user.summary())).chain(rest)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the content of the file. Only its owner can read it, because it has hashes of
    /// passwords.
    pub(crate) fn write(&self, users: &UserMap) -> io::Result<()> {
        disk::save(&self.path, &lines(users))
    }
}

/// The error of reading an ACL file. No user was changed.
#[derive(Debug, thiserror::Error)]
pub enum AclFileError {
    /// The file cannot be read.
    #[error("Error loading ACLs, opening file '{}': {error}", .path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// The file has invalid lines.
    #[error(
        "{0}WARNING: ACL errors detected, no change to the previously active ACL rules was \
         performed"
    )]
    Lines(String),
}

/// Formats a user as a line of the ACL file.
pub(crate) fn line(name: &str, user: &User) -> Vec<u8> {
    [&b"user"[..], name.as_bytes(), &user.describe()[..]].join(&b' ')
}

fn lines(users: &UserMap) -> Vec<u8> {
    users.iter().flat_map(|(name, user)| [line(name, user), b"\n".to_vec()]).flatten().collect()
}

/// Parses the lines of a file. The error names every wrong line.
fn parse(text: &[u8], file: &str, commands: &CommandTable) -> Result<UserMap, String> {
    let mut users = UserMap::new();
    let mut errors = String::new();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        if line.is_empty() {
            continue;
        }
        // Writing to a string cannot fail.
        let _ = match parse_line(line, commands) {
            Ok((name, _)) if users.contains_key(&name) => {
                write!(errors, "WARNING: Duplicate user '{name}' found on line {number}. ")
            }
            Ok((name, user)) => {
                users.insert(name, Arc::new(user));
                Ok(())
            }
            Err(error) => write!(errors, "{file}:{number}{error} "),
        };
    }
    if errors.is_empty() { Ok(users) } else { Err(errors) }
}

fn parse_line(line: &[u8], commands: &CommandTable) -> Result<(String, User), String> {
    let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [b"user", name, rules @ ..] = &words[..] else {
        return Err(" should start with user keyword followed by the username.".to_owned());
    };
    let text = String::from_utf8(name.to_vec()).ok().filter(|name| !has_spaces(name.as_bytes()));
    let Some(name) = text else {
        let name = String::from_utf8_lossy(name);
        return Err(format!(": username '{name}' contains invalid characters."));
    };
    let mut user = User::default();
    // The error text omits the rule, which may contain a password.
    user.apply_all(rules, commands).map_err(|error| format!(": {}.", error.without_secret()))?;
    Ok((name, user))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::{AclFile, parse};

    #[test]
    fn a_file_is_written_as_it_was_read() {
        let dir = std::env::temp_dir().join(format!("tombolo-acl-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let path = dir.join("users.acl");
        fs::write(&path, "\nuser a on >secret ~a:* +get\r\n  user default off\n").unwrap();
        let file = AclFile::open(&path).unwrap();
        let summary: Vec<_> = file.summary().collect();
        assert_eq!(summary, ["user a: ~a:* resetchannels -@all +get", "user default: off"]);
        assert!(file.default_needs_password());
        file.write(&file.users).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("user a on sanitize-payload #2bb80d537b1da3e38bd30361aa855686"));
        assert!(!text.contains("secret"));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(AclFile::open(&path).unwrap().users, file.users);
        fs::remove_dir_all(&dir).unwrap();
        assert!(AclFile::open(&path).unwrap_err().to_string().contains("opening file"));
        assert!(file.write(&file.users).is_err());
    }

    #[test]
    fn every_wrong_line_is_named_without_its_passwords() {
        let text = b"user a on\nuser a off\nfoo\nuser b +nonsense\nuser c <secret\nuser d (+get";
        let errors = parse(text, "f", &crate::resp::commands::TABLE).unwrap_err();
        for part in [
            "Duplicate user 'a' found on line 2. ",
            "f:3 should start with user keyword followed by the username. ",
            "f:4: Error in applying operation '+nonsense': Unknown command or category",
            "f:5: The password you are trying to remove from the user does not exist. ",
            "f:6: Unmatched parenthesis",
        ] {
            assert!(errors.contains(part), "{part:?} is not in {errors:?}");
        }
        assert!(!errors.contains("secret"));
    }
}
