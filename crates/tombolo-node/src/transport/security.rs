//! Authenticates and encrypts a connection: by a shared secret, or by certificates.
//!
//! With a secret, the [handshake] proves that both nodes know it, and
//! exchanges the keys of a [Noise](https://noiseprotocol.org/noise.html) cipher. With certificates,
//! the same handshake runs inside mutual TLS, as if the nodes had no secret.
//!
//! A node that has both accepts either, and dials with the secret. So an operator can switch a
//! running cluster to certificates: first add them to one node after the other, and then remove the
//! secret in the same way.
//!
//! # Noise
//!
//! The `Hello` and the `Welcome` of the handshake carry the two messages of the pattern `NN`, a
//! Diffie-Hellman exchange without static keys. That protects against eavesdroppers. A man in the
//! middle is detected by the handshake's proofs of the secret, which cover the keys of both sides.
//!
//! Bytes are sent in records, `u16 length | ciphertext`. As usual for AEAD ciphers, to *seal* is to
//! encrypt and authenticate, and to *open* is to verify and decrypt. Both sides count the records,
//! and use the count as the nonce. So a record that was changed, dropped, repeated or reordered
//! cannot be opened.

use super::handshake::{self, AuthenticatedPeer, HandshakeConfig, HandshakeError};
use crate::timeouts::HANDSHAKE_TIMEOUT;
use snow::params::{CipherChoice, DHChoice, HashChoice};
#[cfg(feature = "tls")]
use snow::resolvers::RingResolver;
use snow::resolvers::{CryptoResolver, DefaultResolver, FallbackResolver};
use snow::types::{Dh, Hash, Random};
use snow::{Builder, HandshakeState, StatelessTransportState};
use std::sync::Arc;
use tokio::time::timeout;
use tombolo_core::NodeInfo;
use tombolo_io::net::Stream;
use tombolo_status::CertificateStatus;
use tombolo_wire::hello::{AcceptorKey, ConnectionKind, DialerKey, Hello, Refusal};

/// First byte that a TLS client sends. A node without the feature `tls` checks for it too, to
/// explain the refusal.
const FIRST_BYTE_OF_TLS: u8 = 0x16;

/// The Noise protocol name. ChaCha20-Poly1305 may encrypt any number of records under one key, so a
/// link can stay up for years. AES-GCM would need rekeying.
const PATTERN: &str = "Noise_NN_25519_ChaChaPoly_SHA256";

/// Size of the length before each record.
const LENGTH_BYTES: usize = 2;

/// Size of the authentication tag that encryption adds to each record, in bytes.
const TAG_BYTES: usize = 16;

/// Maximum size of a record that Noise allows, without the length prefix.
const MAX_RECORD: usize = u16::MAX as usize;

/// Largest plaintext of one record, in bytes.
pub(crate) const MAX_CLEAR: usize = MAX_RECORD - TAG_BYTES;

/// A connection after its handshake, with both directions of its encryption if it has one.
pub(crate) type Connection = (Stream, Option<(Sealer, Opener)>);

/// The encrypting direction of a connection.
pub(crate) enum Sealer {
    Noise(NoiseSealer),
    #[cfg(feature = "tls")]
    Tls(tombolo_io::tls::Sealer),
}

/// The decrypting direction of a connection.
pub(crate) enum Opener {
    Noise(NoiseOpener),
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

/// Error for an encrypted record or a key that was altered in transit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "encrypted data was changed, repeated or dropped in transit; if this happens again, somebody \
     may be tampering with the connection"
)]
pub(crate) struct Forged;

/// Both directions of an encrypted connection.
#[derive(Debug)]
pub(crate) struct Cipher {
    pub(crate) sealer: NoiseSealer,
    pub(crate) opener: NoiseOpener,
}

/// The encrypting half of a Noise cipher.
#[derive(Debug)]
pub(crate) struct NoiseSealer {
    keys: Arc<StatelessTransportState>,
    /// The number of the next encrypted record, which is its nonce.
    next: u64,
}

/// The decrypting half of a Noise cipher.
#[derive(Debug)]
pub(crate) struct NoiseOpener {
    keys: Arc<StatelessTransportState>,
    /// The number of the next encrypted record, which is its nonce.
    next: u64,
}

/// A key exchange that waits for the acceptor's key.
pub(crate) struct KeyExchange(HandshakeState);

impl KeyExchange {
    /// Starts an exchange as the dialer. Also returns the public key for the `Hello`.
    pub(crate) fn begin() -> (KeyExchange, DialerKey) {
        let mut state = builder().build_initiator().expect("the pattern needs no keys");
        let mut key = DialerKey::default();
        state.write_message(&[], &mut key).expect("the first message is a key");
        (KeyExchange(state), key)
    }

    /// Completes the exchange with the public key from the `Welcome`.
    pub(crate) fn end(mut self, theirs: &AcceptorKey) -> Result<Cipher, Forged> {
        self.0.read_message(theirs, &mut []).map_err(|_| Forged)?;
        Ok(Cipher::of(self.0))
    }
}

/// Runs the acceptor's side of the exchange with the public key from a `Hello`. Returns the cipher,
/// and the public key for the `Welcome`.
pub(crate) fn respond(theirs: &DialerKey) -> Result<(Cipher, AcceptorKey), Forged> {
    let mut state = builder().build_responder().expect("the pattern needs no keys");
    state.read_message(theirs, &mut []).map_err(|_| Forged)?;
    let mut key = [0; size_of::<AcceptorKey>()];
    state.write_message(&[], &mut key).map_err(|_| Forged)?;
    Ok((Cipher::of(state), key))
}

fn builder() -> Builder<'static> {
    #[cfg(feature = "tls")]
    let code = FallbackResolver::new(Box::new(RingResolver), Box::new(DefaultResolver));
    #[cfg(not(feature = "tls"))]
    let code = DefaultResolver;
    let resolver = FallbackResolver::new(Box::new(PlatformRandom), Box::new(code));
    Builder::with_resolver(PATTERN.parse().expect("the pattern is valid"), Box::new(resolver))
}

/// Makes `snow` take its random numbers from `tombolo-io`, so that a simulation is
/// reproducible. It provides no other primitive.
struct PlatformRandom;

impl Random for PlatformRandom {
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), snow::Error> {
        for word in bytes.chunks_mut(size_of::<u64>()) {
            word.copy_from_slice(&tombolo_io::random().to_le_bytes()[..word.len()]);
        }
        Ok(())
    }
}

impl CryptoResolver for PlatformRandom {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(PlatformRandom))
    }

    fn resolve_dh(&self, _: &DHChoice) -> Option<Box<dyn Dh>> {
        None
    }

    fn resolve_hash(&self, _: &HashChoice) -> Option<Box<dyn Hash>> {
        None
    }

    fn resolve_cipher(&self, _: &CipherChoice) -> Option<Box<dyn snow::types::Cipher>> {
        None
    }
}

impl Cipher {
    fn of(state: HandshakeState) -> Cipher {
        let keys = state.into_stateless_transport_mode().expect("the exchange is over");
        let keys = Arc::new(keys);
        Cipher {
            sealer: NoiseSealer { keys: Arc::clone(&keys), next: 0 },
            opener: NoiseOpener { keys, next: 0 },
        }
    }
}

impl NoiseSealer {
    /// Encrypts `clear`, and appends the resulting records to `sealed`.
    pub(crate) fn seal(&mut self, clear: &[u8], sealed: &mut Vec<u8>) {
        for content in clear.chunks(MAX_CLEAR) {
            let length = content.len() + TAG_BYTES;
            sealed.extend_from_slice(&(length as u16).to_le_bytes());
            let start = sealed.len();
            sealed.resize(start + length, 0);
            self.keys
                .write_message(self.next, content, &mut sealed[start..])
                .expect("the record is within the limits, and 2^64 records take centuries");
            self.next += 1;
        }
    }
}

impl NoiseOpener {
    /// Decrypts the first record of `sealed`. Appends its content to the first `end` bytes of
    /// `clear`, which grows if it has to. Returns the length of the record, or `None` if it is not
    /// complete.
    pub(crate) fn open(
        &mut self,
        sealed: &[u8],
        clear: &mut Vec<u8>,
        end: &mut usize,
    ) -> Result<Option<usize>, Forged> {
        let Some((length, rest)) = sealed.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let length = usize::from(u16::from_le_bytes(*length));
        let Some(record) = rest.get(..length) else { return Ok(None) };
        // Decryption works in place, so the buffer needs space for the tag too.
        if clear.len() < *end + length {
            clear.resize(*end + length, 0);
        }
        let opened = self.keys.read_message(self.next, record, &mut clear[*end..]);
        *end += opened.map_err(|_| Forged)?;
        self.next += 1;
        Ok(Some(LENGTH_BYTES + length))
    }

    /// Decrypts a sequence of complete records. An incomplete record is an error.
    pub(crate) fn open_all(&mut self, mut sealed: &[u8]) -> Result<Vec<u8>, Forged> {
        let mut clear = Vec::new();
        let mut end = 0;
        while !sealed.is_empty() {
            let length = self.open(sealed, &mut clear, &mut end)?.ok_or(Forged)?;
            sealed = &sealed[length..];
        }
        clear.truncate(end);
        Ok(clear)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Cipher, Cipher) {
        let (exchange, key) = KeyExchange::begin();
        let (acceptor, key) = respond(&key).unwrap();
        (exchange.end(&key).unwrap(), acceptor)
    }

    fn sealed(by: &mut Cipher, clear: &[u8]) -> Vec<u8> {
        let mut records = Vec::new();
        by.sealer.seal(clear, &mut records);
        records
    }

    #[test]
    fn bytes_of_any_length_arrive_in_both_directions() {
        let (mut a, mut b) = pair();
        for length in [0, 1, 100, MAX_CLEAR, MAX_CLEAR + 1, 3 * MAX_CLEAR + 5] {
            let clear: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let there = sealed(&mut a, &clear);
            assert_eq!(b.opener.open_all(&there).as_ref(), Ok(&clear));
            let back = sealed(&mut b, &clear);
            assert_eq!(a.opener.open_all(&back), Ok(clear));
            assert!(length == 0 || there != back, "each direction has its own key");
        }
    }

    /// With the feature `tls`, [`builder`] uses `ring`. A default build has only code in Rust.
    #[test]
    fn a_default_build_links_with_one_that_has_ring() {
        let in_rust = Box::new(DefaultResolver);
        let in_rust = Builder::with_resolver(PATTERN.parse().unwrap(), in_rust);
        let mut state = in_rust.build_initiator().unwrap();
        let mut key = DialerKey::default();
        state.write_message(&[], &mut key).unwrap();
        let (mut b, key) = respond(&key).unwrap();
        let mut a = KeyExchange(state).end(&key).unwrap();
        assert_eq!(b.opener.open_all(&sealed(&mut a, b"there")), Ok(b"there".to_vec()));
        assert_eq!(a.opener.open_all(&sealed(&mut b, b"back")), Ok(b"back".to_vec()));
    }

    #[test]
    fn half_a_record_waits_for_the_rest() {
        let (mut a, mut b) = pair();
        let records = sealed(&mut a, b"shibboleth");
        let mut clear = Vec::new();
        let mut end = 0;
        for length in 0..records.len() {
            assert_eq!(b.opener.open(&records[..length], &mut clear, &mut end), Ok(None));
        }
        assert_eq!(b.opener.open(&records, &mut clear, &mut end), Ok(Some(records.len())));
        assert_eq!(&clear[..end], b"shibboleth");
    }

    #[test]
    fn a_record_that_was_changed_repeated_or_left_out_is_not_opened() {
        let (mut a, mut b) = pair();
        let first = sealed(&mut a, b"one");
        let second = sealed(&mut a, b"two");
        assert_eq!(b.opener.open_all(&second), Err(Forged), "the first was left out");
        for bit in 0..8 * first.len() {
            let mut changed = first.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(b.opener.open_all(&changed), Err(Forged), "bit {bit}");
        }
        assert_eq!(b.opener.open_all(&first), Ok(b"one".to_vec()));
        assert_eq!(b.opener.open_all(&first), Err(Forged), "it was repeated");
        let own = sealed(&mut b, b"two");
        assert_eq!(b.opener.open_all(&own), Err(Forged), "it was sent back");
    }

    #[test]
    fn a_key_that_was_changed_on_its_way_ends_the_exchange() {
        let (exchange, mut key) = KeyExchange::begin();
        key[0] ^= 1;
        let (_, answered) = respond(&key).unwrap();
        assert!(exchange.end(&answered).is_err());
    }
}
