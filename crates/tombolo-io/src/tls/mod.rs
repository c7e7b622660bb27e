//! TLS for Tombolo: between nodes, for their clients, and for the command line.
//!
//! A node has its certificates in files, which are reloaded while it runs ([`Certificate`]). There
//! is one type for each role in a connection:
//!
//! | type | role |
//! |---|---|
//! | [`ServerTls`] | a node, towards its clients |
//! | [`MutualTls`] | a node, towards other nodes, in both directions |
//! | [`ClientTls`] | a client, towards a node |
//!
//! After the handshake, [`split`] lets a caller do the socket I/O of a connection by itself.
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod certificate;
mod client;
mod mutual;

pub use certificate::{
    Certificate, CertificateExpiry, TlsError, certificate_statuses, expiry_warning,
};
pub use client::{ClientTls, ClientTlsStream, is_plaintext_reply};
pub use mutual::{MutualTls, Opener, Sealer, explain_error, split};

use crate::net::Stream;
use certificate::ParsedFiles;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_rustls::server::TlsStream;

/// First byte that a TLS client sends. No message of a Redis client, an HTTP client or a node
/// without TLS begins with it.
pub const FIRST_BYTE: u8 = 0x16;

fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "it builds in seconds, and post-quantum keys are not needed yet")]
    let provider = ring::default_provider();
    Arc::new(provider)
}

/// The certificate that a node presents to clients. Clones share their state.
pub type ServerTls = Certificate<TlsAcceptor>;

impl ServerTls {
    /// Loads the node's certificate chain (its own certificate first) and its private key, both in
    /// the PEM format.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or the two do not fit together.
    pub fn open(certificate: &Path, key: &Path) -> Result<ServerTls, TlsError> {
        ServerTls::load(certificate, key, None, configure)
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
