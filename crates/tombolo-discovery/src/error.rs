//! The error of a backend that cannot return any addresses.

use std::error::Error;
use std::io;
use std::path::PathBuf;

/// An error from a backend that cannot return addresses now. The backend's state is unchanged, so
/// the call can be repeated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// The file exists but cannot be read. A missing file is not an error, but a
    /// [`Problem::NotThereYet`](crate::Problem::NotThereYet).
    #[error("cannot read {}: {source}. Check the path and its permissions", path.display())]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The path leads to something other than a file, such as a directory or a pipe.
    #[error("{} is not a regular file. Give the path of a file with one HOST:PORT on each \
             line", path.display())]
    NotAFile {
        /// Path that was given.
        path: PathBuf,
    },
    /// The file is too large for a list of nodes. Nothing of it was used.
    #[error("{} is larger than {limit} bytes. Give the path of a file with one HOST:PORT on each \
             line", path.display())]
    TooLarge {
        /// Path of the file.
        path: PathBuf,
        /// Largest size that is read, in bytes.
        limit: u64,
    },
    /// Any other error, for example of a DNS lookup, a database, or a backend of your own.
    #[error(transparent)]
    Other(Box<dyn Error + Send + Sync>),
}
