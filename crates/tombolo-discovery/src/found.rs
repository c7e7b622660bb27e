//! What a backend returns, and what it is told about the local node.

use std::path::PathBuf;

use crate::AddressError;

/// The result of a discovery request: the valid addresses, and any problems with the rest of the
/// source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The addresses, `HOST:PORT`, without duplicates, in the order of the source.
    pub addresses: Vec<String>,
    /// Problems that the operator should know about. A lasting problem appears in every result and
    /// compares equal each time, so a caller can log it only once.
    pub problems: Vec<Problem>,
}

impl Found {
    /// Adds an address, unless it is in the list already.
    ///
    /// # Errors
    ///
    /// [`AddressError`] if `address` is not `HOST:PORT`. Nothing is added then.
    pub fn add(&mut self, address: &str) -> Result<(), AddressError> {
        crate::check_address(address)?;
        // Use a list instead of a set, to keep the order of the source.
        if !self.addresses.iter().any(|known| known == address) {
            self.addresses.push(address.to_owned());
        }
        Ok(())
    }
}

/// Identity of the local node, for backends with which nodes register themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registration {
    /// Name of the node, unique in its cluster.
    pub name: String,
    /// The address at which other nodes connect to this node, as `HOST:PORT`.
    pub address: String,
    /// Names of the cluster, the preferred one first. There are several while the name changes.
    pub clusters: Vec<String>,
}

/// A problem with one part of a source, such as an invalid line in a file. The rest of the result
/// is valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// The file does not exist. This is not an error: every call looks for it again.
    #[error("{} does not exist yet. It will be read as soon as it exists", path.display())]
    NotThereYet {
        /// Path of the file.
        path: PathBuf,
    },
    /// A line of the file is not an address, and was skipped.
    #[error("{}:{line}: {error}. The line is skipped", path.display())]
    WrongLine {
        /// Path of the file.
        path: PathBuf,
        /// Number of the line, from 1.
        line: usize,
        /// The error in the line.
        error: AddressError,
    },
    /// Any other problem, as text.
    #[error("{0}")]
    Other(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_added_once_and_a_wrong_one_never() {
        let mut found = Found::default();
        found.add("a:1").unwrap();
        found.add("b:1").unwrap();
        found.add("a:1").unwrap();
        assert!(found.add("a").is_err());
        assert_eq!(found.addresses, ["a:1", "b:1"]);
    }

    #[test]
    fn problems_name_the_file_and_the_line() {
        let path = PathBuf::from("nodes.txt");
        let error = crate::check_address("a:0").unwrap_err();
        let wrong = Problem::WrongLine { path: path.clone(), line: 3, error };
        assert_eq!(
            wrong.to_string(),
            "nodes.txt:3: `a:0` has the port `0`. \
             A port is a number from 1 to 65535. The line is skipped"
        );
        assert_eq!(
            Problem::NotThereYet { path }.to_string(),
            "nodes.txt does not exist yet. It will be read as soon as it exists"
        );
    }
}
