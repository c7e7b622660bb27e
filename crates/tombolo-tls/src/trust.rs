//! TLS of a client that waits for a node's answers: the command line.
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

use crate::files::{certificates, private_key, read};
use crate::mutual::ByAuthority;
use crate::{TlsError, provider};

/// A connection to a node over TLS.
pub type Secured = StreamOwned<ClientConnection, TcpStream>;

/// The authorities by which a client checks the certificates of nodes.
#[derive(Clone, Debug)]
pub struct Trust(Arc<ClientConfig>);

impl Trust {
    /// Trusts the authorities in `file`, or those that the system trusts.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or has no certificate.
    pub fn open(file: Option<&Path>) -> Result<Trust, TlsError> {
        Ok(Trust(Arc::new(by_name(file)?.with_no_client_auth())))
    }

    /// Trusts a primary as the replicas of Redis do: any certificate of the authority in `file`,
    /// whichever name it is for. Without a file it is as [`Trust::open`]. `own` are the files of
    /// the certificate that this side shows, and of its key.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or the files do not fit together.
    pub fn of_replica(file: Option<&Path>, own: Option<(&Path, &Path)>) -> Result<Trust, TlsError> {
        let builder = match file {
            None => by_name(None)?,
            Some(file) => {
                let verifier = ByAuthority::new(certificates(file, &read(file)?)?)
                    .map_err(|error| TlsError::Authority { file: file.to_owned(), error })?;
                // Only the check of names is given up: certificates for Redis often have none.
                builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
        };
        let Some((certificate, key)) = own else {
            return Ok(Trust(Arc::new(builder.with_no_client_auth())));
        };
        let chain = certificates(certificate, &read(certificate)?)?;
        let private = provider().key_provider.load_private_key(private_key(key, &read(key)?)?);
        let private = private.map_err(|error| TlsError::Unfit {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            error,
        })?;
        // The certificate is not parsed, so that one of version 1 serves too, as in OpenSSL.
        let own = SingleCertAndKey::from(CertifiedKey::new(chain, private));
        Ok(Trust(Arc::new(builder.with_client_cert_resolver(Arc::new(own)))))
    }

    /// Uses TLS on a connection to the node called `host`: a host name or an IP address. The
    /// handshake is part of the first write.
    ///
    /// # Errors
    ///
    /// If `host` is neither.
    pub fn connect(&self, host: &str, stream: TcpStream) -> Result<Secured, rustls::Error> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| rustls::Error::General(format!("{host}: {error}")))?;
        let connection = ClientConnection::new(Arc::clone(&self.0), name)?;
        Ok(StreamOwned::new(connection, stream))
    }
}

/// Returns true if a [`Secured`] connection has failed because the answer is not TLS at all.
#[must_use]
pub fn is_plain_answer(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)))
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has ciphers for each version")
}

/// Checks the name in a certificate, and its issuer by the authorities in `file` or of the system.
fn by_name(file: Option<&Path>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TlsError> {
    let authorities = match file {
        Some(file) => certificates(file, &read(file)?)?,
        // Unreadable files are left out: if their authority is needed, the handshake says so.
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    // Systems also have old certificates that rustls cannot read.
    roots.add_parsable_certificates(authorities);
    Ok(builder().with_root_certificates(roots))
}
