//! Mutual TLS between nodes: each presents a certificate that their common CA has issued.
//!
//! Ordinary TLS also checks that a certificate names the host that was dialled. Nodes change their
//! addresses too often for that, for example in Kubernetes. So [`CaVerifier`] checks only the
//! issuer and the validity, in both directions. The CA should therefore issue certificates only to
//! nodes.
//!
//! # Encryption apart from the socket
//!
//! The links between nodes read and write their sockets themselves. After the handshake, [`split`]
//! therefore returns the bare socket, a [`Sealer`] that encrypts the bytes to send, and an
//! [`Opener`] that decrypts the bytes received.

use super::certificate::ParsedFiles;
use super::{Certificate, TlsError, provider};
use crate::net::Stream;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, Connection, DigitallySignedStruct, DistinguishedName,
    OtherError, RootCertStore, ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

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

/// The most plaintext bytes in one TLS record.
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// The TLS session. rustls keeps both directions in one object, because a key update that arrives
/// in one direction is answered in the other.
type SharedSession = Arc<Mutex<Connection>>;

/// The encrypting direction.
#[derive(Debug)]
pub struct Sealer(SharedSession);

/// The decrypting direction.
#[derive(Debug)]
pub struct Opener(SharedSession);

/// Splits a connection, after its handshake, into the socket and the two directions.
pub fn split(stream: TlsStream<Stream>) -> (Stream, Sealer, Opener) {
    let (socket, connection) = match stream {
        TlsStream::Client(stream) => {
            let (socket, connection) = stream.into_inner();
            (socket, Connection::Client(connection))
        }
        TlsStream::Server(stream) => {
            let (socket, connection) = stream.into_inner();
            (socket, Connection::Server(connection))
        }
    };
    let shared = Arc::new(Mutex::new(connection));
    (socket, Sealer(Arc::clone(&shared)), Opener(shared))
}

impl Sealer {
    /// Encrypts `clear`, and appends the TLS records to `sealed`. The caller writes them to the
    /// socket.
    pub fn seal(&mut self, mut clear: &[u8], sealed: &mut Vec<u8>) {
        let mut connection = lock(&self.0);
        while !clear.is_empty() {
            // rustls accepts at most about 64 KiB at a time.
            let taken = connection.writer().write(clear);
            clear = &clear[taken.expect("rustls buffers in memory")..];
            // Messages of TLS itself, such as a change of keys, go out here, too.
            while connection.wants_write() {
                connection.write_tls(sealed).expect("writing to memory does not fail");
            }
        }
    }
}

impl Opener {
    /// Decrypts the bytes `sealed` from the socket. Writes the plaintext to `clear` from the offset
    /// `end` on, grows `clear` if necessary, and advances `end`. An incomplete record is kept until
    /// a later call brings its rest.
    ///
    /// Data may have arrived together with the handshake. A first call with empty `sealed` returns
    /// it.
    ///
    /// # Errors
    ///
    /// If the bytes were changed, repeated or dropped in transit, or follow the end of the session.
    pub fn open(
        &mut self,
        mut sealed: &[u8],
        clear: &mut Vec<u8>,
        end: &mut usize,
    ) -> Result<(), rustls::Error> {
        let mut connection = lock(&self.0);
        loop {
            // Decrypted content is taken out first: rustls reads no more while its buffer is full.
            loop {
                if clear.len() < *end + MAX_RECORD_BYTES {
                    clear.resize(*end + MAX_RECORD_BYTES, 0);
                }
                match connection.reader().read(&mut clear[*end..]) {
                    Ok(count) if count > 0 => *end += count,
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                        return Err(rustls::Error::General(error.to_string()));
                    }
                    // All plaintext was taken, or the peer has sent `close_notify`.
                    _ => break,
                }
            }
            if sealed.is_empty() {
                return Ok(());
            }
            let read = connection.read_tls(&mut sealed);
            // After `close_notify` rustls reads nothing more, and this loop would never end.
            if read.map_err(|error| rustls::Error::General(error.to_string()))? == 0 {
                return Err(rustls::Error::General(
                    "received data after the end of the TLS session".to_owned(),
                ));
            }
            connection.process_new_packets()?;
        }
    }
}

fn lock(shared: &SharedSession) -> MutexGuard<'_, Connection> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
