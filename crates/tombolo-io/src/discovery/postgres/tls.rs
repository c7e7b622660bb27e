//! TLS for the connection to PostgreSQL, configured by `sslmode` and `sslrootcert` as in libpq.
//!
//! `tokio_postgres` knows neither `sslmode=verify-full` nor `sslrootcert`. So this module takes
//! them out of the URL, and builds a TLS connector that makes the requested check.
//!
//! [`TlsFactory`] is the adapter through which `tokio_postgres` uses that connector. The crate
//! `tokio-postgres-rustls` has such an adapter too, with SCRAM channel binding, but would add seven
//! dependencies.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::Socket;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

use crate::discovery::DiscoveryError;

/// How the database's certificate is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateCheck {
    /// Accepts every certificate, as `sslmode=prefer` and `require` do.
    None,
    /// `sslmode=verify-full`: the certificate must name the database's host. Its CA must be in the
    /// given file, or without a file, be trusted by the system.
    Full(Option<PathBuf>),
}

/// Splits a URL into one that `tokio_postgres` can parse, and the certificate check that it does
/// not support.
pub fn split_url(url: &str) -> Result<(String, CertificateCheck), String> {
    let host = url.find('@').unwrap_or(0);
    let Some(length) = url[host..].find('?') else {
        return Ok((url.to_owned(), CertificateCheck::None));
    };
    let (address, parameters) = url.split_at(host + length);
    let mut others = Vec::new();
    let mut is_full = false;
    let mut ca_file = None;
    for parameter in parameters[1..].split('&') {
        match parameter.split_once('=') {
            Some(("sslmode", "verify-full")) => {
                is_full = true;
                others.push("sslmode=require");
            }
            Some(("sslmode", mode)) if !["disable", "prefer", "require"].contains(&mode) => {
                return Err("sslmode must be disable, prefer, require or verify-full".into());
            }
            Some(("sslrootcert", file)) => ca_file = Some(file),
            _ => others.push(parameter),
        }
    }
    if ca_file.is_some() && !is_full {
        return Err("sslrootcert has an effect only with sslmode=verify-full".into());
    }
    // As in libpq, `system` means the CAs that the system trusts.
    let ca_file = ca_file.filter(|file| *file != "system");
    let ca_file = ca_file.map(|file| percent_decode_str(file).decode_utf8_lossy().as_ref().into());
    let check = if is_full { CertificateCheck::Full(ca_file) } else { CertificateCheck::None };
    Ok((format!("{address}?{}", others.join("&")), check))
}

impl CertificateCheck {
    /// Reads the CA certificates, if any are needed, and returns a connector that makes this check.
    pub fn connector(&self) -> Result<TlsConnector, DiscoveryError> {
        #[expect(
            deprecated,
            reason = "it builds in seconds, and post-quantum keys are not needed yet"
        )]
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .expect("the provider has ciphers for each version");
        let config = match self {
            // As in libpq with `sslmode=require`, the connection is encrypted, but the certificate
            // is not checked.
            CertificateCheck::None => config
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider))),
            CertificateCheck::Full(file) => {
                config.with_root_certificates(load_cas(file.as_deref())?)
            }
        };
        Ok(TlsConnector::from(Arc::new(config.with_no_client_auth())))
    }
}

/// Reads the CA certificates in `file`, or without a file, those that the system trusts.
fn load_cas(file: Option<&Path>) -> Result<RootCertStore, DiscoveryError> {
    let certificates = match file {
        Some(path) => {
            let unreadable = |source| DiscoveryError::Unreadable { path: path.to_owned(), source };
            let text = std::fs::read(path).map_err(unreadable)?;
            CertificateDer::pem_slice_iter(&text).filter_map(Result::ok).collect()
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    // Skip old certificates that rustls cannot parse. If the database's CA is among them, the
    // handshake reports that.
    roots.add_parsable_certificates(certificates);
    Ok(roots)
}

/// Returns what to do about a failed handshake, if its error does not say so itself.
pub fn advice(cause: &(dyn Error + 'static)) -> Option<&'static str> {
    let cause = cause.downcast_ref::<io::Error>()?.get_ref()?;
    let unknown = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
    (cause.downcast_ref() == Some(&unknown))
        .then_some(". Give the certificate of the CA that issued it with sslrootcert=FILE")
}

/// Verifier that accepts any certificate, as long as the database holds its private key.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _issuers: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// Factory for encrypted connections to databases.
pub struct TlsFactory(pub TlsConnector);

/// Connector for one encrypted connection to a given host.
pub struct HostConnector {
    connector: TlsConnector,
    host: String,
}

/// An encrypted connection.
pub struct EncryptedStream(tokio_rustls::client::TlsStream<Socket>);

impl MakeTlsConnect<Socket> for TlsFactory {
    type Stream = EncryptedStream;
    type TlsConnect = HostConnector;
    type Error = Infallible;

    fn make_tls_connect(&mut self, host: &str) -> Result<HostConnector, Infallible> {
        Ok(HostConnector { connector: self.0.clone(), host: host.to_owned() })
    }
}

impl TlsConnect<Socket> for HostConnector {
    type Stream = EncryptedStream;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<EncryptedStream>> + Send>>;

    fn connect(self, socket: Socket) -> Self::Future {
        Box::pin(async move {
            let name = ServerName::try_from(self.host).map_err(io::Error::other)?;
            self.connector.connect(name, socket).await.map(EncryptedStream)
        })
    }
}

impl TlsStream for EncryptedStream {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl AsyncRead for EncryptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for EncryptedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_that_only_postgresqls_programs_know_are_taken_out() {
        let cases = [
            ("postgres://me@db/shop", "postgres://me@db/shop", CertificateCheck::None),
            (
                "postgres://me:a?b@db?sslmode=require",
                "postgres://me:a?b@db?sslmode=require",
                CertificateCheck::None,
            ),
            (
                "postgres://db?sslmode=verify-full",
                "postgres://db?sslmode=require",
                CertificateCheck::Full(None),
            ),
            (
                "postgres://db/shop?sslrootcert=%2Fca.pem&sslmode=verify-full&port=7",
                "postgres://db/shop?sslmode=require&port=7",
                CertificateCheck::Full(Some("/ca.pem".into())),
            ),
            (
                "postgres://db/shop?sslmode=verify-full&sslrootcert=system",
                "postgres://db/shop?sslmode=require",
                CertificateCheck::Full(None),
            ),
        ];
        for (url, rest, check) in cases {
            assert_eq!(split_url(url), Ok((rest.to_owned(), check)), "{url}");
        }
    }

    #[test]
    fn a_check_that_would_not_be_made_is_refused() {
        let refusal =
            |parameters| split_url(&format!("postgres://db/shop?{parameters}")).unwrap_err();
        assert!(refusal("sslmode=verify-ca").contains("verify-full"));
        assert!(refusal("sslrootcert=ca.pem").contains("sslmode=verify-full"));
    }
}
