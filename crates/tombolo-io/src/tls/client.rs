//! TLS for the blocking connections of the command line: to a node, or to a Redis server from which
//! `tombolo import` replicates.
#![allow(clippy::disallowed_types, reason = "the command line uses this, and no node")]

use std::io;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::WantsClientCert;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    self, ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned, WantsVerifier,
};

use crate::tls::certificate::{certificates, private_key, read};
use crate::tls::mutual::CaVerifier;
use crate::tls::{TlsError, provider};

/// A connection to a node over TLS.
pub type ClientTlsStream = StreamOwned<ClientConnection, TcpStream>;

/// The TLS configuration of a client: the CAs against which it checks a server's certificate.
#[derive(Clone, Debug)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Trusts the CAs in `file`, or without a file, those that the system trusts. The server's
    /// certificate must name its host.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or has no certificate.
    pub fn open(file: Option<&Path>) -> Result<ClientTls, TlsError> {
        Ok(ClientTls(Arc::new(verifying_host_name(file)?.with_no_client_auth())))
    }

    /// Trusts a Redis primary as a Redis replica would: accepts any certificate from the CA in
    /// `file`, whichever host it names. Without a file, checks as [`ClientTls::open`] does.
    /// `identity` has the files of a client certificate and its key, if the primary requires one.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or the files do not fit together.
    pub fn of_replica(
        file: Option<&Path>,
        identity: Option<(&Path, &Path)>,
    ) -> Result<ClientTls, TlsError> {
        let builder = match file {
            None => verifying_host_name(None)?,
            Some(file) => {
                let verifier = CaVerifier::new(certificates(file, &read(file)?)?)
                    .map_err(|error| TlsError::InvalidCa { file: file.to_owned(), error })?;
                // Only the check of the host name is skipped, because certificates for Redis often
                // name no host.
                builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
        };
        let Some((certificate, key)) = identity else {
            return Ok(ClientTls(Arc::new(builder.with_no_client_auth())));
        };
        let chain = certificates(certificate, &read(certificate)?)?;
        let private = provider().key_provider.load_private_key(private_key(key, &read(key)?)?);
        let private = private.map_err(|error| TlsError::UnusablePair {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            error,
        })?;
        // Do not parse the certificate, so that an X.509 version 1 certificate works too, as with
        // OpenSSL.
        let identity = SingleCertAndKey::from(CertifiedKey::new(chain, private));
        Ok(ClientTls(Arc::new(builder.with_client_cert_resolver(Arc::new(identity)))))
    }

    /// Wraps `stream` in TLS. `host` is the server's host name or IP address. The handshake happens
    /// during the first write.
    ///
    /// # Errors
    ///
    /// If `host` is neither a valid host name nor an IP address.
    pub fn connect(&self, host: &str, stream: TcpStream) -> Result<ClientTlsStream, rustls::Error> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| rustls::Error::General(format!("{host}: {error}")))?;
        let connection = ClientConnection::new(Arc::clone(&self.0), name)?;
        Ok(StreamOwned::new(connection, stream))
    }
}

/// Returns true if a [`ClientTlsStream`] connection has failed because the server's reply is not
/// TLS at all.
#[must_use]
pub fn is_plaintext_reply(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)))
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has ciphers for each version")
}

/// Returns a configuration that checks the host name in a certificate, and its issuer against the
/// CAs in `file` or those of the system.
fn verifying_host_name(
    file: Option<&Path>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TlsError> {
    let cas = match file {
        Some(file) => certificates(file, &read(file)?)?,
        // Unreadable files are skipped. If one has the CA that is needed, the handshake fails.
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    // Systems also have old certificates that rustls cannot read.
    roots.add_parsable_certificates(cas);
    Ok(builder().with_root_certificates(roots))
}
