//! TLS for the connections that clients open to a node. Clients need no certificate.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_rustls::server::TlsStream;
use tombolo_platform::net::Stream;

use crate::files::ParsedFiles;
use crate::{Certificate, TlsError, provider};

/// The certificate that a node presents to clients. Clones share their state.
pub type Tls = Certificate<TlsAcceptor>;

impl Tls {
    /// Loads the node's certificate chain (its own certificate first) and its private key, both in
    /// the PEM format.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or the two do not fit together.
    pub fn open(certificate: &Path, key: &Path) -> Result<Tls, TlsError> {
        Tls::load(certificate, key, None, configure)
    }

    /// Does the TLS handshake of a connection that a client opened.
    ///
    /// # Errors
    ///
    /// If the connection breaks, or the client does not trust the certificate.
    pub async fn accept(&self, stream: Stream) -> io::Result<TlsStream<Stream>> {
        self.configuration().accept(stream).await
    }
}

fn configure(content: ParsedFiles) -> Result<TlsAcceptor, rustls::Error> {
    let config = ServerConfig::builder_with_provider(provider())
        // Unlike nodes, clients may know only TLS 1.2.
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(content.chain, content.key)?;
    Ok(TlsAcceptor::from(Arc::new(config)))
}
