//! The backend that finds nodes by A, AAAA or SRV records.

use std::io;
use std::net::ToSocketAddrs;

use tokio::runtime::Handle;

use crate::{Discovery, DiscoveryError, Found, Problem, srv};

/// Finds the nodes by a DNS name, such as that of a headless service in Kubernetes.
///
/// - `HOST:PORT` is looked up by the operating system: every IPv4 and IPv6 address of the host is a
///   node at that port.
/// - A name without a port, such as `_tombolo._tcp.example.org`, is looked up as SRV records, which
///   name a host and a port for each node.
///
/// The name is looked up again at every call. A name without records is reported as a `Problem`,
/// and not as an error: the first node may start before its record exists.
///
/// [`Discovery::nodes`] must be called on a thread of a tokio runtime that may block, as a node
/// does.
#[derive(Clone, Debug)]
pub struct Dns {
    name: String,
}

impl Dns {
    /// Creates a backend for `name`.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned() }
    }

    fn addresses(&self) -> io::Result<Vec<String>> {
        Ok(self.name.to_socket_addrs()?.map(|address| address.to_string()).collect())
    }

    fn services(&self) -> io::Result<Vec<String>> {
        let runtime = Handle::try_current().map_err(io::Error::other)?;
        let services = runtime.block_on(srv::lookup(self.name.trim_end_matches('.')))?;
        Ok(services.into_iter().map(|(host, port)| format!("{host}:{port}")).collect())
    }

    fn failed(&self, error: impl std::fmt::Display) -> DiscoveryError {
        DiscoveryError::Other(format!("the DNS lookup of {} failed: {error}", self.name).into())
    }
}

impl Discovery for Dns {
    fn name(&self) -> String {
        format!("the DNS name {}", self.name)
    }

    fn nodes(&mut self) -> Result<Found, DiscoveryError> {
        // Only a name without a port is a service: SRV records have the ports.
        let is_service = !self.name.contains(':');
        let nodes = if is_service { self.services() } else { self.addresses() };
        let mut nodes = nodes.map_err(|error| self.failed(error))?;
        // Sort, because DNS servers rotate their answers, which must not look like a change.
        nodes.sort_unstable();
        let mut found = Found::default();
        if is_service && nodes.is_empty() {
            let text = format!("{} has no SRV record yet; the lookup will be repeated", self.name);
            found.problems.push(Problem::Other(text));
        }
        for node in nodes {
            if let Err(error) = found.add(&node) {
                found.problems.push(Problem::Other(format!("{}: {error}", self.name)));
            }
        }
        Ok(found)
    }
}
