use std::net::ToSocketAddrs;

use tokio::runtime::Handle;

use crate::{Discovery, DiscoveryError, Found, Problem, srv};

/// A name in the DNS that stands for all nodes, such as that of a headless service.
///
/// - `HOST:PORT` is looked up by the operating system: every IPv4 and IPv6 address of the host is a
///   node at that port.
/// - A name without a port, such as `_tombolo._tcp.example.org`, is looked up as SRV records, which
///   name a host and a port for each node.
///
/// The name is looked up again at every call. A name without records is a problem and not an error:
/// the first node may start before its record exists.
///
/// [`Discovery::nodes`] must be called on a thread of a tokio runtime that may block, as a node
/// does.
#[derive(Clone, Debug)]
pub struct Dns {
    name: String,
}

impl Dns {
    /// Creates a back-end for `name`.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned() }
    }

    fn addresses(&self, found: &mut Found) -> Result<(), DiscoveryError> {
        let addresses = self.name.to_socket_addrs().map_err(|error| self.failed(error))?;
        let mut addresses: Vec<String> = addresses.map(|address| address.to_string()).collect();
        // Sort, because DNS servers rotate their answers, which must not look like a change.
        addresses.sort_unstable();
        for address in addresses {
            self.add(&address, found);
        }
        Ok(())
    }

    fn services(&self, found: &mut Found) -> Result<(), DiscoveryError> {
        let lookup = srv::lookup(self.name.trim_end_matches('.'));
        let services = Handle::current().block_on(lookup).map_err(|error| self.failed(error))?;
        if services.is_empty() {
            let text = format!("{} has no SRV record yet. It is looked up again", self.name);
            found.problems.push(Problem::Other(text));
        }
        let mut nodes: Vec<String> =
            services.into_iter().map(|(host, port)| format!("{host}:{port}")).collect();
        // Sort, because DNS servers rotate their answers, which must not look like a change.
        nodes.sort_unstable();
        for node in nodes {
            self.add(&node, found);
        }
        Ok(())
    }

    fn add(&self, address: &str, found: &mut Found) {
        if let Err(error) = found.add(address) {
            found.problems.push(Problem::Other(format!("{}: {error}", self.name)));
        }
    }

    fn failed(&self, error: impl std::fmt::Display) -> DiscoveryError {
        DiscoveryError::Other(format!("{} cannot be looked up: {error}", self.name).into())
    }
}

impl Discovery for Dns {
    fn name(&self) -> String {
        format!("the DNS name {}", self.name)
    }

    fn nodes(&mut self) -> Result<Found, DiscoveryError> {
        let mut found = Found::default();
        // Only a name without a port is a service: SRV records have the ports.
        if self.name.contains(':') {
            self.addresses(&mut found)?;
        } else {
            self.services(&mut found)?;
        }
        Ok(found)
    }
}
