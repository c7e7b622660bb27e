//! Mutual TLS between nodes: each presents a certificate that their common CA has issued.
//!
//! Ordinary TLS also checks that a certificate names the host that was dialled. Nodes change their
//! addresses too often for that, for example in Kubernetes. So [`CaVerifier`] checks only the
//! issuer and the validity, in both directions. The CA should therefore issue certificates only to
//! nodes.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError,
    RootCertStore, ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::net::Stream;
use crate::tls::certificate::ParsedFiles;
use crate::tls::{Certificate, TlsError, provider};

/// The certificate that a node presents to other nodes, and the CA against which it checks theirs.
/// Clones share their state.
///
/// Every holder of a certificate from that CA counts as a node, whatever its name and address.
pub type MutualTls = Certificate<NodeTlsConfig>;

/// The TLS configurations for both roles of a node: accepting connections, and opening them.
#[derive(Clone)]
pub struct NodeTlsConfig {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl MutualTls {
    /// Loads the node's certificate chain (its own certificate first), its private key, and the CA
    /// certificate. All files are in the PEM format.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or the files do not fit together.
    pub fn open(certificate: &Path, key: &Path, ca: &Path) -> Result<MutualTls, TlsError> {
        MutualTls::load(certificate, key, Some(ca), configure)
    }

    /// Does the TLS handshake of a connection that another node opened.
    ///
    /// # Errors
    ///
    /// If the connection breaks, or a certificate is refused. [`explain_error`] says what to do.
    pub async fn accept(&self, stream: Stream) -> io::Result<TlsStream<Stream>> {
        self.configuration().acceptor.accept(stream).await.map(TlsStream::from)
    }

    /// Does the TLS handshake of a connection that this node opened. In TLS 1.3 the other node
    /// checks this node's certificate only after this call has returned. So a refusal appears as an
    /// error of the first read.
    ///
    /// # Errors
    ///
    /// As [`MutualTls::accept`].
    pub async fn connect(&self, stream: Stream) -> io::Result<TlsStream<Stream>> {
        // The name is neither sent nor checked.
        let name = ServerName::try_from("node").expect("it is a valid name");
        self.configuration().connector.connect(name, stream).await.map(TlsStream::from)
    }
}

/// Explains an error of a connection between nodes, with a remedy, if TLS is the cause.
pub fn explain_error(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    let advice = "issue the certificates of all nodes from one CA, and pass the CA's certificate \
                with --link-ca";
    Some(match error {
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) => {
            format!("{}: {advice}", other.0)
        }
        rustls::Error::NoCertificatesPresented => {
            format!("the other node presented no certificate: {advice}")
        }
        rustls::Error::AlertReceived(alert) => {
            format!("the other node rejected this node's certificate ({alert:?}): {advice}")
        }
        // The other node's first message was not TLS, or not TLS 1.3.
        rustls::Error::InvalidMessage(_) | rustls::Error::PeerIncompatible(_) => {
            "the other node does not use TLS between nodes: start it with --link-cert".to_owned()
        }
        other => format!("TLS between the nodes failed: {other}"),
    })
}

fn configure(content: ParsedFiles) -> Result<NodeTlsConfig, rustls::Error> {
    let verifier = Arc::new(CaVerifier::new(content.ca)?);
    let ParsedFiles { chain, key, .. } = content;
    let mut server = ServerConfig::builder_with_provider(provider())
        // Both ends are nodes, so neither needs an older version of TLS.
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::clone(&verifier) as Arc<dyn ClientCertVerifier>)
        .with_single_cert(chain.clone(), key.clone_key())?;
    // A resumed session would skip the check of a certificate that was replaced.
    server.send_tls13_tickets = 0;
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        // Only the check of the host name is skipped. `CaVerifier` still verifies the certificate.
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain, key)?;
    client.resumption = Resumption::disabled();
    client.enable_sni = false;
    let acceptor = TlsAcceptor::from(Arc::new(server));
    let connector = TlsConnector::from(Arc::new(client));
    Ok(NodeTlsConfig { acceptor, connector })
}

/// A verifier that accepts every valid certificate from a CA, whichever host it names. Its errors
/// include the names in the certificate, to tell the operator which one was refused.
#[derive(Debug)]
pub(crate) struct CaVerifier {
    roots: Arc<RootCertStore>,
    /// The verifier of rustls for client certificates, which checks no names. rustls has none like
    /// it for server certificates, so `verify_server_cert` checks those itself.
    clients: Arc<dyn ClientCertVerifier>,
}

/// The error for a certificate that the CA has not issued, or that is no longer valid.
#[derive(Debug, thiserror::Error)]
#[error("the certificate of {names:?} is refused: {cause}")]
struct CertificateRefused {
    names: String,
    cause: rustls::Error,
}

impl CaVerifier {
    pub(crate) fn new(ca: Vec<CertificateDer<'static>>) -> Result<Self, rustls::Error> {
        let mut roots = RootCertStore::empty();
        for certificate in ca {
            roots.add(certificate)?;
        }
        let roots = Arc::new(roots);
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        let clients = clients.map_err(|error: VerifierBuilderError| {
            rustls::Error::General(format!("the CA certificate cannot be used: {error}"))
        })?;
        Ok(CaVerifier { roots, clients })
    }
}

fn refused(certificate: &CertificateDer<'_>, cause: rustls::Error) -> rustls::Error {
    let parsed = webpki::EndEntityCert::try_from(certificate);
    let names = parsed.map(|parsed| parsed.valid_dns_names().collect::<Vec<_>>().join(", "));
    let refused = CertificateRefused { names: names.unwrap_or_default(), cause };
    CertificateError::Other(OtherError(Arc::new(refused))).into()
}

impl ServerCertVerifier for CaVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // The parameter `_name` is ignored: the addresses of nodes change too often to be listed in
        // certificates.
        let parsed = rustls::server::ParsedCertificate::try_from(certificate)?;
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, issuers, now, algorithms)
            .map_err(|cause| refused(certificate, cause))?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.clients.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.clients.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.clients.supported_verify_schemes()
    }
}

impl ClientCertVerifier for CaVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.clients.verify_client_cert(certificate, issuers, now);
        verified.map_err(|cause| refused(certificate, cause))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.clients.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.clients.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.clients.supported_verify_schemes()
    }
}
