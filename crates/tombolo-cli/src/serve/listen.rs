use std::io;
use std::net::SocketAddr;

use tombolo_platform::net::Listener;

use crate::config::Config;

/// The sockets for clients.
pub(super) struct Listeners {
    pub(super) resp: Listener,
    pub(super) sentinel: Option<Listener>,
    pub(super) http: Listener,
}

/// Opens the sockets for clients. Called before the node starts, because a node that clients cannot
/// reach should not join a cluster.
pub(super) fn open_listeners(config: &Config) -> anyhow::Result<Listeners> {
    let open = |flag, address| {
        tombolo_platform::current()
            .listen(address)
            .map_err(|error| cannot_listen(flag, address, &error))
    };
    Ok(Listeners {
        resp: open("resp", config.resp)?,
        sentinel: config.sentinel.map(|address| open("sentinel", address)).transpose()?,
        http: open("http", config.http)?,
    })
}

/// Explains why the address given with `--flag` cannot be used, and what to do.
pub(super) fn cannot_listen(flag: &str, address: SocketAddr, error: &io::Error) -> anyhow::Error {
    let port = address.port();
    match error.kind() {
        io::ErrorKind::AddrInUse => anyhow::anyhow!(
            "--{flag}: port {port} on {} is in use, perhaps by another node. Stop what uses it \
             (`ss -ltnp 'sport = :{port}'` shows it), or choose another with --{flag} IP:PORT",
            address.ip()
        ),
        io::ErrorKind::AddrNotAvailable => anyhow::anyhow!(
            "--{flag}: {} is not an address of this machine. Choose a local address with --{flag} \
             IP:PORT",
            address.ip()
        ),
        io::ErrorKind::PermissionDenied => anyhow::anyhow!(
            "--{flag}: port {port} needs privileges that this user does not have. Choose one above \
             1023 with --{flag} IP:PORT"
        ),
        _ => anyhow::anyhow!("--{flag}: cannot listen on {address}: {error}"),
    }
}
