//! Discovery: finding the addresses of the other nodes of a cluster.
//!
//! A [`Discovery`] backend returns the addresses that a node should try to connect to. It need not
//! know which nodes are up, which belong to the cluster, or which address is that of the node
//! itself, because the node finds that out when it connects. An address that disappears from the
//! list is no longer tried, but an existing connection stays open.
//!
//! A backend starts no threads and logs nothing. It returns all problems to the node, which logs
//! them and shows them in its status.
//!
//! # Schedule of requests
//!
//! | phase | [`Discovery::nodes`] is called |
//! |---|---|
//! | start-up | every second, until the result contains another node's address |
//! | regular | every 5 seconds, and at once when a node comes up or goes down |
//! | after an error | every second, until a call succeeds |
//! | after a panic | after 1, 2, 4 and at most 32 seconds, beginning with `init` |
//!
//! [`Discovery::init`] is called once, before the first `nodes`. If it fails, it is called again as
//! often as in the start-up phase. All calls of a backend are made one after the other, on a thread
//! where it may block: it can read files, resolve names or query a database. If it blocks or
//! panics, only its own result is late or missing. The node's status then names the backend, and
//! the node continues with the addresses it had found before.
//!
//! # Backends
//!
//! - [`Static`]: a list that never changes.
//! - [`File`]: a file with one address per line, which may change, and may be created later.
//! - `Dns`: a name in the DNS that stands for all nodes (feature `dns`).
//! - `Postgres`: a table in a PostgreSQL database, where the nodes register themselves (feature
//!   `postgres`).
//! - [`parse`] creates a backend from a string, such as `file:/etc/tombolo/nodes`.
//!
//! ```
//! use tombolo_io::discovery::{Discovery, Static};
//!
//! let mut seeds = Static::new(["node-1.example:7381", "[fd00::2]:7381"])?;
//! seeds.init()?;
//! assert_eq!(seeds.nodes()?.addresses, ["node-1.example:7381", "[fd00::2]:7381"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Addresses
//!
//! All backends share the syntax check of a `HOST:PORT` address.
//!
//! Addresses come from files, flags and databases that people edit. A mistake such as
//! `10.0.0.256:7381` or `::1:7381` would otherwise appear only later, as a failed connection.
//! [`check_address`] refuses it at once, with an error that says what to write instead.

#[cfg(feature = "dns")]
mod dns;
mod file;
#[cfg(feature = "postgres")]
mod postgres;
mod spec;

#[cfg(feature = "dns")]
pub use dns::Dns;
pub use file::File;
#[cfg(feature = "postgres")]
pub use postgres::Postgres;
pub use spec::{SpecError, parse};

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV6};
use std::path::PathBuf;

/// A source of the addresses of other nodes. Implement this trait to add your own backend. The
/// [overview](self) says when each method is called.
pub trait Discovery: Send + 'static {
    /// Returns the name of the backend for the node's status and log. Default: the name of its
    /// type.
    fn name(&self) -> String {
        let name = std::any::type_name::<Self>();
        // The path of the module means nothing to an operator.
        name.rsplit("::").next().unwrap_or(name).to_owned()
    }

    /// Passes the name and address of the local node to the backend. Called once, before everything
    /// else. Default: does nothing.
    fn register(&mut self, _node: &Registration) {}

    /// Prepares the backend, for example by connecting to a database. Default: does nothing.
    ///
    /// # Errors
    ///
    /// [`DiscoveryError`] if the backend is not ready yet. The call is then repeated, so another
    /// `init` must be able to succeed.
    fn init(&mut self) -> Result<(), DiscoveryError> {
        Ok(())
    }

    /// Returns all addresses that are known now, not only new ones.
    ///
    /// Return problems with a part of the source in [`DiscoveredNodes::problems`], so that the
    /// valid addresses are not lost.
    ///
    /// # Errors
    ///
    /// [`DiscoveryError`] if the source cannot be read at all. The caller then continues with the
    /// addresses of the last successful call.
    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError>;
}

impl Discovery for Box<dyn Discovery> {
    fn name(&self) -> String {
        self.as_ref().name()
    }

    fn register(&mut self, node: &Registration) {
        self.as_mut().register(node);
    }

    fn init(&mut self) -> Result<(), DiscoveryError> {
        self.as_mut().init()
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        self.as_mut().nodes()
    }
}

/// The result of a discovery request: the valid addresses, and any problems with the rest of the
/// source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscoveredNodes {
    /// The addresses, `HOST:PORT`, without duplicates, in the order of the source.
    pub addresses: Vec<String>,
    /// Problems that the operator should know about. A lasting problem appears in every result and
    /// compares equal each time, so a caller can log it only once.
    pub problems: Vec<Problem>,
}

impl DiscoveredNodes {
    /// Adds an address, unless it is in the list already.
    ///
    /// # Errors
    ///
    /// [`AddressError`] if `address` is not `HOST:PORT`. Nothing is added then.
    pub fn add(&mut self, address: &str) -> Result<(), AddressError> {
        check_address(address)?;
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

/// An error from a backend that cannot return addresses now. The backend's state is unchanged, so
/// the call can be repeated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// The file exists but cannot be read. A missing file is not an error, but a
    /// [`Problem::NotThereYet`].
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

/// A list of addresses that never changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Static {
    found: DiscoveredNodes,
}

impl Static {
    /// Creates a backend that always returns `addresses`, without duplicates. The list may be
    /// empty.
    ///
    /// # Errors
    ///
    /// The [`AddressError`] of the first wrong address. Unlike in a file, it is not skipped,
    /// because the caller can correct the list at once.
    pub fn new<A: AsRef<str>>(
        addresses: impl IntoIterator<Item = A>,
    ) -> Result<Self, AddressError> {
        let mut found = DiscoveredNodes::default();
        for address in addresses {
            found.add(address.as_ref())?;
        }
        Ok(Self { found })
    }
}

impl Discovery for Static {
    fn name(&self) -> String {
        "the list of addresses to join".to_owned()
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        Ok(self.found.clone())
    }
}

/// Longest name in the DNS, in bytes.
const MAX_NAME_BYTES: usize = 253;
/// Longest label of a name, that is, the part between two dots, in bytes.
const MAX_LABEL_BYTES: usize = 63;

/// Checks that `address` is `HOST:PORT`: a name or an IPv4 address, or an IPv6 address in
/// brackets, and a port from 1 to 65535. Nothing is resolved.
///
/// # Errors
///
/// [`AddressError`], which says what is wrong, and what is accepted instead.
///
/// ```
/// use tombolo_io::discovery::check_address;
///
/// assert!(check_address("node-1.example:7381").is_ok());
/// assert!(check_address("[::1]:7381").is_ok());
/// assert!(check_address("::1:7381").is_err());
/// ```
pub fn check_address(address: &str) -> Result<(), AddressError> {
    let owned = || address.to_owned();
    if address.starts_with('[') {
        return check_bracketed(address);
    }
    let (host, port) =
        address.rsplit_once(':').ok_or_else(|| AddressError::NoPort { address: owned() })?;
    // Without brackets `::1:7381` could also be an address without a port.
    if host.contains(':') {
        return Err(AddressError::NoBrackets { address: owned() });
    }
    check_port(address, port)?;
    if is_ipv4(host) || is_name(host) {
        Ok(())
    } else {
        Err(AddressError::WrongHost { address: owned(), host: host.to_owned() })
    }
}

fn check_bracketed(address: &str) -> Result<(), AddressError> {
    let owned = || address.to_owned();
    // The caller has checked for the opening bracket, so slicing off one byte is safe.
    let Some((host, rest)) = address[1..].split_once(']') else {
        return Err(AddressError::WrongHost { address: owned(), host: owned() });
    };
    let port = rest.strip_prefix(':').ok_or_else(|| AddressError::NoPort { address: owned() })?;
    check_port(address, port)?;
    // The entire address is parsed, because only `SocketAddrV6` accepts a numeric zone as in
    // `[fe80::1%2]`.
    if address.parse::<SocketAddrV6>().is_ok() {
        Ok(())
    } else {
        Err(AddressError::WrongHost { address: owned(), host: format!("[{host}]") })
    }
}

fn check_port(address: &str, port: &str) -> Result<(), AddressError> {
    // `parse` alone would accept `+80`.
    let digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    match port.parse::<u16>() {
        // Port 0 lets the system choose one, which nobody could dial.
        Ok(1..) if digits => Ok(()),
        _ => Err(AddressError::WrongPort { address: address.to_owned(), port: port.to_owned() }),
    }
}

fn is_ipv4(host: &str) -> bool {
    host.parse::<Ipv4Addr>().is_ok()
}

/// Returns true if `host` can be a name in the DNS or in a hosts file. Underscores are accepted,
/// although no standard allows them in host names: container networks use such names.
fn is_name(host: &str) -> bool {
    // Ignore the trailing dot of a fully qualified name.
    let host = host.strip_suffix('.').unwrap_or(host);
    // A name whose last label has only digits is a mistyped IPv4 address, such as `10.0.0.256`.
    let last = host.rsplit('.').next().unwrap_or(host);
    host.len() <= MAX_NAME_BYTES
        && host.split('.').all(is_label)
        && !last.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_label(label: &str) -> bool {
    let bytes = label.as_bytes();
    (1..=MAX_LABEL_BYTES).contains(&bytes.len())
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Error for a text that is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The text has no colon, and so no port.
    #[error("`{address}` has no port. An address is HOST:PORT")]
    NoPort {
        /// The invalid address.
        address: String,
    },
    /// An IPv6 address has no brackets, so its end cannot be told from the port.
    #[error("`{address}` has more than one colon. Put an IPv6 address in brackets: [::1]:7381")]
    NoBrackets {
        /// The invalid address.
        address: String,
    },
    /// The port is not a number, or out of range.
    #[error("`{address}` has the port `{port}`. A port is a number from 1 to 65535")]
    WrongPort {
        /// The invalid address.
        address: String,
        /// The text that was given as the port.
        port: String,
    },
    /// The host is neither a name nor an IP address.
    #[error(
        "`{address}` has the host `{host}`. A host is a name, an IPv4 address, \
         or an IPv6 address in brackets"
    )]
    WrongHost {
        /// The invalid address.
        address: String,
        /// The text that was given as the host.
        host: String,
    },
    /// The text is not UTF-8.
    #[error("`{address}` is not UTF-8 text. An address is HOST:PORT")]
    NotText {
        /// The invalid address, with a replacement character for each invalid sequence.
        address: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_added_once_and_a_wrong_one_never() {
        let mut found = DiscoveredNodes::default();
        found.add("a:1").unwrap();
        found.add("b:1").unwrap();
        found.add("a:1").unwrap();
        assert!(found.add("a").is_err());
        assert_eq!(found.addresses, ["a:1", "b:1"]);
    }

    #[test]
    fn problems_name_the_file_and_the_line() {
        let path = PathBuf::from("nodes.txt");
        let error = check_address("a:0").unwrap_err();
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

    #[test]
    fn finds_the_list_at_every_call() {
        let mut seeds = Static::new(["b:2", "a:1", "b:2"]).unwrap();
        seeds.init().unwrap();
        for _ in 0..2 {
            let found = seeds.nodes().unwrap();
            assert_eq!(found.addresses, ["b:2", "a:1"]);
            assert!(found.problems.is_empty());
        }
    }

    #[test]
    fn an_empty_list_is_accepted() {
        assert_eq!(Static::new([""; 0]).unwrap().nodes().unwrap(), DiscoveredNodes::default());
    }

    #[test]
    fn a_wrong_address_is_refused_at_once() {
        let refused = Static::new(["a:1".to_owned(), "b".to_owned()]).unwrap_err();
        assert!(refused.to_string().starts_with("`b` has no port"), "{refused}");
    }

    #[test]
    fn names_and_numbers_are_accepted() {
        let longest = format!("{}.{}:1", "a".repeat(MAX_LABEL_BYTES), "b".repeat(MAX_LABEL_BYTES));
        for address in [
            "localhost:7381",
            "node-1.example.org:1",
            "node-1.example.org.:65535",
            "my_service:7381",
            "4chan.example:80",
            "127.0.0.1:7381",
            "[::1]:7381",
            "[fd00:0:0:1::2]:7381",
            "[::ffff:10.0.0.1]:7381",
            "[fe80::1%2]:7381",
            &longest,
        ] {
            assert_eq!(check_address(address), Ok(()), "{address}");
        }
    }

    #[test]
    fn an_address_needs_a_port() {
        for address in ["", "localhost", "[::1]", "[::1]7381", "10.0.0.1"] {
            let error = check_address(address).unwrap_err();
            assert!(matches!(error, AddressError::NoPort { .. }), "{error}");
        }
    }

    #[test]
    fn a_port_is_a_number_in_range() {
        for port in ["", "0", "65536", "99999999999", "+80", "-1", "http", "80 ", "８０"] {
            for host in ["localhost", "[::1]"] {
                let address = format!("{host}:{port}");
                let expected =
                    AddressError::WrongPort { address: address.clone(), port: port.to_owned() };
                assert_eq!(check_address(&address), Err(expected));
            }
        }
    }

    #[test]
    fn an_ipv6_address_needs_brackets() {
        for address in ["::1:7381", "fd00::2", "a:b:1"] {
            let error = check_address(address).unwrap_err();
            assert!(matches!(error, AddressError::NoBrackets { .. }), "{error}");
        }
    }

    #[test]
    fn a_host_is_a_name_or_a_number() {
        let long_label = format!("{}:1", "a".repeat(MAX_LABEL_BYTES + 1));
        let long_name = format!("{}:1", "a.".repeat(MAX_NAME_BYTES / 2 + 1) + "a");
        for address in [
            ":7381",
            ".:7381",
            "a..b:7381",
            "-a:7381",
            "a-:7381",
            "a b:7381",
            "tcp//a:7381",
            "bücher.example:7381",
            "10.0.0.256:7381",
            "10.0.0:7381",
            "7381:7381",
            "[]:7381",
            "[localhost]:7381",
            "[127.0.0.1]:7381",
            "[::1:7381",
            "[::g]:7381",
            &long_label,
            &long_name,
        ] {
            let error = check_address(address).unwrap_err();
            assert!(matches!(error, AddressError::WrongHost { .. }), "{error}");
        }
    }

    #[test]
    fn messages_say_what_is_accepted() {
        let message = |address| check_address(address).unwrap_err().to_string();
        assert_eq!(message("a"), "`a` has no port. An address is HOST:PORT");
        assert_eq!(
            message("::1:7"),
            "`::1:7` has more than one colon. Put an IPv6 address in brackets: [::1]:7381"
        );
        assert_eq!(
            message("a b:7"),
            "`a b:7` has the host `a b`. A host is a name, an IPv4 address, \
             or an IPv6 address in brackets"
        );
    }
}
