//! Chooses how a connection is authenticated and encrypted: by a shared secret, or by certificates.
//!
//! With a secret, the [handshake] proves that both nodes know it, and
//! exchanges the keys of a [Noise](crate::transport::noise) cipher. With certificates, the same
//! handshake runs inside mutual TLS, as if the nodes had no secret.
//!
//! A node that has both accepts either, and dials with the secret. So an operator can switch a
//! running cluster to certificates: first add them to one node after the other, and then remove the
//! secret in the same way.

use super::handshake::{self, AuthenticatedPeer, HandshakeConfig, HandshakeError};
use super::noise::{self, Cipher, Forged};
use crate::timeouts::HANDSHAKE_TIMEOUT;
use tokio::time::timeout;
use tombolo_core::NodeInfo;
use tombolo_io::net::Stream;
use tombolo_status::CertificateStatus;
use tombolo_wire::hello::{ConnectionKind, Hello, Refusal};

/// First byte that a TLS client sends. A node without the feature `tls` checks for it too, to
/// explain the refusal.
const FIRST_BYTE_OF_TLS: u8 = 0x16;

/// A connection after its handshake, with both directions of its encryption if it has one.
pub(crate) type Connection = (Stream, Option<(Sealer, Opener)>);

/// The encrypting direction of a connection.
pub(crate) enum Sealer {
    Noise(noise::NoiseSealer),
    #[cfg(feature = "tls")]
    Tls(tombolo_io::tls::Sealer),
}

/// The decrypting direction of a connection.
pub(crate) enum Opener {
    Noise(noise::NoiseOpener),
    #[cfg(feature = "tls")]
    Tls(tombolo_io::tls::Opener),
}

impl Sealer {
    /// Encrypts `clear`, and appends the resulting records to `sealed`.
    pub(crate) fn seal(&mut self, clear: &[u8], sealed: &mut Vec<u8>) {
        match self {
            Sealer::Noise(sealer) => sealer.seal(clear, sealed),
            #[cfg(feature = "tls")]
            Sealer::Tls(sealer) => sealer.seal(clear, sealed),
        }
    }
}

impl Opener {
    /// Decrypts the complete records at the front of `sealed`. Appends their content to the first
    /// `end` bytes of `clear`, which grows if it has to. Returns the number of bytes to remove from
    /// `sealed`.
    pub(crate) fn open(
        &mut self,
        sealed: &[u8],
        clear: &mut Vec<u8>,
        end: &mut usize,
    ) -> Result<usize, Forged> {
        match self {
            Opener::Noise(opener) => {
                let mut opened = 0;
                while let Some(length) = opener.open(&sealed[opened..], clear, end)? {
                    opened += length;
                }
                Ok(opened)
            }
            // rustls keeps an incomplete record itself.
            #[cfg(feature = "tls")]
            Opener::Tls(opener) => {
                opener.open(sealed, clear, end).map(|()| sealed.len()).map_err(|_| Forged)
            }
        }
    }
}

/// Runs the handshake on a connection that this node has opened, inside TLS if the node has only
/// certificates. See [`crate::transport::handshake::dial`] for the parameters.
pub(crate) async fn dial(
    mut stream: Stream,
    local: &HandshakeConfig,
    kind: ConnectionKind,
    link: u64,
    confirm: impl FnOnce() -> Result<Vec<NodeInfo>, Refusal>,
) -> Result<(Connection, AuthenticatedPeer), HandshakeError> {
    // A node that has a secret dials with it, even while the cluster changes to certificates.
    #[cfg(feature = "tls")]
    if let Some(tls) = local.certificate.as_ref().filter(|_| local.secrets.is_empty()) {
        let connecting = timeout(HANDSHAKE_TIMEOUT, tls.connect(stream)).await;
        let mut stream = connecting.map_err(|_| HandshakeError::Timeout)??;
        let peer = handshake::dial(
            HANDSHAKE_TIMEOUT,
            &mut stream,
            &within_tls(local),
            kind,
            link,
            confirm,
        )
        .await?;
        return Ok(by_certificate(stream, peer));
    }
    let peer = handshake::dial(HANDSHAKE_TIMEOUT, &mut stream, local, kind, link, confirm).await?;
    Ok(by_secret(stream, peer))
}

/// Runs the handshake on a connection that another node has opened, inside TLS if that node starts
/// with TLS. See [`crate::transport::handshake::accept`] for the parameters.
pub(crate) async fn accept(
    mut stream: Stream,
    local: &HandshakeConfig,
    admit: impl FnOnce(&Hello) -> Result<Vec<NodeInfo>, Refusal>,
) -> Result<(Connection, AuthenticatedPeer), HandshakeError> {
    // The first byte tells which handshake it is. Peeking leaves it for that handshake to read.
    let first =
        timeout(HANDSHAKE_TIMEOUT, stream.peek()).await.map_err(|_| HandshakeError::Timeout)??;
    let is_tls = first == Some(FIRST_BYTE_OF_TLS);
    #[cfg(feature = "tls")]
    if let Some(tls) = local.certificate.as_ref().filter(|_| is_tls) {
        let accepting = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await;
        let mut stream = accepting.map_err(|_| HandshakeError::Timeout)??;
        let peer =
            handshake::accept(HANDSHAKE_TIMEOUT, &mut stream, &within_tls(local), admit).await?;
        return Ok(by_certificate(stream, peer));
    }
    let accepted = handshake::accept(HANDSHAKE_TIMEOUT, &mut stream, local, admit).await;
    // If the other side uses TLS and this node does not, report that cause instead of a garbled
    // hello.
    let peer = accepted.map_err(|error| if is_tls { no_certificate() } else { error })?;
    Ok(by_secret(stream, peer))
}

/// Describes this node's certificate for links, and its CA, for the status.
#[cfg(feature = "tls")]
pub(crate) fn certificates(local: &HandshakeConfig) -> Vec<CertificateStatus> {
    let expiries = local.certificate.iter().flat_map(|it| it.expiries());
    tombolo_io::tls::certificate_statuses("nodes", expiries.collect())
}

#[cfg(not(feature = "tls"))]
pub(crate) fn certificates(_: &HandshakeConfig) -> Vec<CertificateStatus> {
    Vec::new()
}

/// Returns the settings for a handshake inside TLS. It needs neither a secret nor Noise encryption
/// afterwards, because TLS has authenticated the peer and encrypts the connection.
#[cfg(feature = "tls")]
fn within_tls(local: &HandshakeConfig) -> HandshakeConfig {
    HandshakeConfig {
        secrets: vec![tombolo_wire::hello::Secret::none()],
        encrypts: false,
        ..local.clone()
    }
}

fn no_certificate() -> HandshakeError {
    let why = "the other node uses certificates, and this node has none: set --link-cert";
    HandshakeError::Tls(why.to_owned())
}

fn by_secret(stream: Stream, mut peer: AuthenticatedPeer) -> (Connection, AuthenticatedPeer) {
    let cipher = peer.cipher.take();
    let both =
        cipher.map(|Cipher { sealer, opener }| (Sealer::Noise(sealer), Opener::Noise(opener)));
    ((stream, both), peer)
}

#[cfg(feature = "tls")]
fn by_certificate(
    stream: tokio_rustls::TlsStream<Stream>,
    peer: AuthenticatedPeer,
) -> (Connection, AuthenticatedPeer) {
    let (stream, sealer, opener) = tombolo_io::tls::split(stream);
    ((stream, Some((Sealer::Tls(sealer), Opener::Tls(opener)))), peer)
}
