//! The addresses that a node's Sentinel tells to clients.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tombolo_node::Node;
use tombolo_platform::net::Listener;
use tombolo_server::resp::{Address, SentinelPort};

use crate::config::Config;

/// Time beyond `node-timeout` that other nodes may need to notice a lost link.
const MARGIN: Duration = Duration::from_secs(1);

/// Describes the Sentinel on `listener`. `resp` is the address of the socket for data.
pub(super) fn port(
    listener: Listener,
    resp: SocketAddr,
    node: &Node,
    config: &Config,
) -> io::Result<SentinelPort> {
    let told = config.advertise_resp.as_deref().map(split);
    let address_of = |bound: SocketAddr| {
        let host = match &told {
            Some(told) => told.host.clone(),
            None if bound.ip().is_unspecified() => split(&node.status().address).host,
            None => bound.ip().to_string(),
        };
        Address { host, port: bound.port() }
    };
    Ok(SentinelPort {
        names: config.cluster_names.clone(),
        data: told.clone().unwrap_or_else(|| address_of(resp)),
        address: address_of(listener.local_addr()?),
        named_after_loss: config.node_timeout + MARGIN,
        listener,
    })
}

/// Splits a `HOST:PORT` that was checked before.
fn split(address: &str) -> Address {
    let (host, port) = address.rsplit_once(':').expect("the address has a port");
    let port = port.parse().expect("the port is a number");
    Address { host: host.trim_matches(['[', ']']).to_owned(), port }
}
