//! The backend that finds nodes by A, AAAA or SRV records.
//!
//! The standard library cannot look up SRV records, so this module has a minimal DNS client for
//! them. The client sends one UDP query to each server in `/etc/resolv.conf`, until one replies. If
//! the reply is truncated, the query is repeated over TCP. Nothing is cached, and priorities and
//! weights are ignored, because a node wants all addresses.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::discovery::{DiscoveredNodes, Discovery, DiscoveryError, Problem};
use crate::timeouts::QUERY_TIMEOUT;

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
        let services = runtime.block_on(lookup_srv(self.name.trim_end_matches('.')))?;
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

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        // A name without a port is looked up as SRV records, because those records contain the
        // ports.
        let is_service = !self.name.contains(':');
        let nodes = if is_service { self.services() } else { self.addresses() };
        let mut nodes = nodes.map_err(|error| self.failed(error))?;
        // Sort, because DNS servers rotate their answers, which must not look like a change.
        nodes.sort_unstable();
        let mut found = DiscoveredNodes::default();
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

/// File of the system that names the DNS servers.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The most servers that are tried, as in the C library.
const MAX_SERVERS: usize = 3;
/// The maximum size of a UDP reply to a query without EDNS, in bytes.
const MAX_UDP_REPLY_BYTES: usize = 512;

/// Returns the host and port of each SRV record of `name`. There may be none.
///
/// # Errors
///
/// Returns the error of the last server if no server answered.
async fn lookup_srv(name: &str) -> io::Result<Vec<(String, u16)>> {
    let id = rand::random();
    let question = question(id, name).map_err(invalid)?;
    // Read the configuration each time, because the servers change when a machine moves to another
    // network.
    let system = resolv_conf::Config::parse(std::fs::read(RESOLV_CONF)?).map_err(invalid)?;
    let mut failure = io::Error::other(format!("{RESOLV_CONF} lists no DNS server"));
    for server in system.get_nameservers_or_local().iter().take(MAX_SERVERS) {
        let server = SocketAddr::new(IpAddr::from(server), 53);
        let reply = timeout(QUERY_TIMEOUT, query_server(server, id, &question)).await;
        let reply = reply.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        match reply.and_then(|reply| services(&reply).map_err(io::Error::other)) {
            Ok(services) => return Ok(services),
            Err(error) => failure = io::Error::new(error.kind(), format!("{server}: {error}")),
        }
    }
    Err(failure)
}

fn question(id: u16, name: &str) -> simple_dns::Result<Vec<u8>> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name)?;
    packet.questions.push(Question::new(name, TYPE::SRV.into(), CLASS::IN.into(), false));
    packet.build_bytes_vec()
}

async fn query_server(server: SocketAddr, id: u16, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut reply = vec![0; MAX_UDP_REPLY_BYTES];
    loop {
        let length = socket.recv(&mut reply).await?;
        // Anybody can send a datagram in the server's name, but only the server knows the query id.
        if header_buffer::id(&reply[..length]) == Ok(id) {
            reply.truncate(length);
            break;
        }
    }
    if header_buffer::has_flags(&reply, PacketFlag::TRUNCATION).map_err(invalid)? {
        return query_over_tcp(server, question).await;
    }
    Ok(reply)
}

/// Repeats the query over TCP, where the reply can have the records of thousands of nodes.
async fn query_over_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).map_err(invalid)?;
    stream.write_all(&[&length.to_be_bytes(), question].concat()).await?;
    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

fn services(reply: &[u8]) -> Result<Vec<(String, u16)>, String> {
    let packet = Packet::parse(reply).map_err(|error| error.to_string())?;
    // Treat a name that does not exist yet like a name without records.
    if !matches!(packet.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(format!("the DNS server refused the query ({:?})", packet.rcode()));
    }
    let services = packet.answers.iter().filter_map(|record| match &record.rdata {
        RData::SRV(service) => Some((service.target.to_string(), service.port)),
        _ => None,
    });
    Ok(services.collect())
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error.to_string())
}

#[cfg(test)]
mod tests {
    use simple_dns::rdata::{RData, SRV};
    use simple_dns::{CLASS, Name, Packet, RCODE, ResourceRecord};

    use super::{question, services};

    const NAME: &str = "_tombolo._tcp.example.org";

    fn reply(hosts: &[&str], code: RCODE) -> Vec<u8> {
        let question = question(7, NAME).unwrap();
        let mut packet = Packet::parse(&question).unwrap().into_reply();
        *packet.rcode_mut() = code;
        for host in hosts {
            let target = Name::new(host).unwrap();
            let service = SRV { priority: 0, weight: 0, port: 7381, target };
            let name = Name::new(NAME).unwrap();
            let record = ResourceRecord::new(name, CLASS::IN, 5, RData::SRV(service));
            packet.answers.push(record);
        }
        packet.build_bytes_vec_compressed().unwrap()
    }

    #[test]
    fn each_record_is_a_host_and_a_port() {
        let found = services(&reply(&["n1.example.org", "n2.example.org"], RCODE::NoError));
        let expected = ["n1", "n2"].map(|name| (format!("{name}.example.org"), 7381));
        assert_eq!(found, Ok(expected.to_vec()));
    }

    #[test]
    fn a_missing_name_has_no_records_and_a_failing_server_is_an_error() {
        assert_eq!(services(&reply(&[], RCODE::NameError)), Ok(Vec::new()));
        assert!(services(&reply(&[], RCODE::ServerFailure)).is_err());
        assert!(services(&[0; 5]).is_err());
    }
}
