//! Reports to systemd, which names a socket for them in the variable `NOTIFY_SOCKET`.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tombolo_node::Node;
use tracing::warn;

/// Reports that the ports are open, and later that the node has its data.
///
/// The start of the service ends with the first report: a node may wait for others that are started
/// after it. `ops/debian/postinst` waits for the text of the second.
pub(super) fn report_start(node: Node) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let report = move |text| {
        if let Err(error) = send(&socket, text) {
            warn!("cannot report to systemd at {}: {error}", socket.display());
        }
    };
    report("READY=1\nSTATUS=Waiting for other nodes or their data: see `tombolo status`");
    tombolo_platform::task::spawn(async move {
        if node.wait_for_ready(Duration::MAX).await.is_ok() {
            report("STATUS=Serving");
        }
    });
}

fn send(socket: &OsStr, text: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(text.as_bytes(), &address).map(drop)
}
