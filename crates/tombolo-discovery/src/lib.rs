//! Discovery: finding the addresses of the other nodes of a cluster.
//!
//! A [`Discovery`] backend returns the addresses that a node should try to connect to. It need not
//! know which nodes are up, which belong to the cluster, or which address is that of the node
//! itself, because the node finds that out when it connects. An address that disappears from the
//! list is no longer tried, but an existing connection stays open.
//!
//! This crate uses no other crate of Tombolo. It starts no threads and logs nothing: it returns all
//! problems, and the driver in the crate `tombolo` handles them.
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
//! use tombolo_discovery::{Discovery, Static};
//!
//! let mut seeds = Static::new(["node-1.example:7381", "[fd00::2]:7381"])?;
//! seeds.init()?;
//! assert_eq!(seeds.nodes()?.addresses, ["node-1.example:7381", "[fd00::2]:7381"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod address;
#[cfg(feature = "dns")]
mod dns;
mod error;
mod file;
mod found;
#[cfg(feature = "postgres")]
mod postgres;
mod spec;
#[cfg(feature = "dns")]
mod srv;
mod static_list;

pub use address::{AddressError, check_address};
#[cfg(feature = "dns")]
pub use dns::Dns;
pub use error::DiscoveryError;
pub use file::File;
pub use found::{Found, Problem, Registration};
#[cfg(feature = "postgres")]
pub use postgres::Postgres;
pub use spec::{SpecError, parse};
pub use static_list::Static;

/// A source of the addresses of other nodes. Implement this trait to add your own backend. The
/// [overview](crate) says when each method is called.
pub trait Discovery: Send + 'static {
    /// Returns the name of the backend for the node's status and log. Default: the name of its
    /// type.
    fn name(&self) -> String {
        let name = std::any::type_name::<Self>();
        // The path of the module means nothing to an operator.
        name.rsplit("::").next().unwrap_or(name).to_owned()
    }

    /// Tells the backend which node it works for. Called once, before everything else. Default:
    /// does nothing.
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
    /// Return problems with a part of the source in [`Found::problems`], so that the valid
    /// addresses are not lost.
    ///
    /// # Errors
    ///
    /// [`DiscoveryError`] if the source cannot be read at all. The caller then continues with the
    /// addresses of the last successful call.
    fn nodes(&mut self) -> Result<Found, DiscoveryError>;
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

    fn nodes(&mut self) -> Result<Found, DiscoveryError> {
        self.as_mut().nodes()
    }
}
