//! The backend in which nodes register themselves in a PostgreSQL table.
//!
//! Each lookup is also a heartbeat. For example, node `n1` upserts its own row in `tombolo_nodes`
//! with the current time, and then reads the addresses of the rows with a recent heartbeat. So the
//! address of a node that has stopped disappears without anybody removing it.
//!
//! # TLS
//!
//! The connection is configured by `sslmode` and `sslrootcert`, as in libpq.
//!
//! `tokio_postgres` knows neither `sslmode=verify-full` nor `sslrootcert`. So this module takes
//! them out of the URL, and builds a TLS connector that makes the requested check.
//!
//! [`TlsFactory`] is the adapter through which `tokio_postgres` uses that connector. The crate
//! `tokio-postgres-rustls` has such an adapter too, with SCRAM channel binding, but would add seven
//! dependencies.

use super::{DiscoveredNodes, Discovery, DiscoveryError, Problem, Registration};
use crate::timeouts::LOOKUP_TIMEOUT;
use percent_encoding::percent_decode_str;
use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres::{Client, Config, Socket};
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

/// Creates the table. The lock is needed because two nodes may do this at the same time, which
/// `IF NOT EXISTS` alone does not allow.
const CREATE_TABLE_SQL: &str = "BEGIN;
SELECT pg_advisory_xact_lock(7381);
CREATE TABLE IF NOT EXISTS tombolo_nodes (
    cluster text NOT NULL,
    name text NOT NULL,
    address text NOT NULL,
    heard timestamptz NOT NULL,
    PRIMARY KEY (cluster, name)
);
COMMIT;";

const REGISTER_SQL: &str = "INSERT INTO tombolo_nodes (cluster, name, address, heard)
VALUES ($1, $2, $3, now())
ON CONFLICT (cluster, name) DO UPDATE SET address = excluded.address, heard = excluded.heard";

/// Deletes rows that were not updated for a day. Their nodes are assumed to be gone.
const DELETE_STALE_SQL: &str = "DELETE FROM tombolo_nodes WHERE heard < now() - interval '1 day'";

/// Finds the nodes whose last heartbeat is at most 30 seconds older than the newest of any other
/// node. Comparing with the current time would briefly hide all nodes after a database outage. A
/// node that started then would bootstrap a cluster of its own.
const FIND_NODES_SQL: &str = "SELECT address FROM tombolo_nodes
WHERE cluster = ANY($1) AND heard > (
    SELECT max(heard) - interval '30 seconds' FROM tombolo_nodes
    WHERE cluster = ANY($1) AND name <> $2)
ORDER BY name, cluster";

/// A table in a PostgreSQL database where the nodes register themselves.
///
/// Each node updates its row in the table `tombolo_nodes` whenever it looks up the other nodes. The
/// table is created when it is missing. The database may be unavailable at any time: the nodes keep
/// the addresses that they have.
///
/// The connection is encrypted if the database offers it. `sslmode` in the URL can demand that.
///
/// [`Discovery::nodes`] must be called on a thread of a tokio runtime that may block, as a node
/// does.
pub struct Postgres {
    config: Config,
    check: CertificateCheck,
    node: Registration,
    client: Option<Client>,
}

impl Postgres {
    /// Creates a backend for a database, given as in PostgreSQL's own programs:
    /// `postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=verify-full&sslrootcert=FILE`.
    ///
    /// # Errors
    ///
    /// Returns the reason why `url` is not valid. The reason does not contain the password.
    pub fn new(url: &str) -> Result<Self, String> {
        let (url, check) = split_url(url)?;
        let mut config: Config = url.parse().map_err(|error| describe(&error))?;
        config.connect_timeout(LOOKUP_TIMEOUT).application_name("tombolo");
        Ok(Self { config, check, node: Registration::default(), client: None })
    }

    async fn look_up(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        // Take the client out, so that a connection that fails or hangs is not used again.
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let tls = TlsFactory(self.check.connector()?);
                self.connect(tls).await.map_err(|error| self.failure(&describe(&error)))?
            }
        };
        let found = self.exchange(&client).await;
        let found = found.map_err(|error| self.failure(&describe(&error)))?;
        self.client = Some(client);
        Ok(found)
    }

    async fn connect(&self, tls: TlsFactory) -> Result<Client, tokio_postgres::Error> {
        let (client, connection) = self.config.connect(tls).await?;
        // The task ends when the client is dropped. A connection error surfaces in the next query.
        tokio::spawn(async move { drop(connection.await) });
        // Create the table only if it is missing, so that a database user without the permission to
        // create tables can use an existing one.
        let known =
            client.query_one("SELECT to_regclass('tombolo_nodes') IS NOT NULL", &[]).await?;
        if !known.get::<_, bool>(0) {
            client.batch_execute(CREATE_TABLE_SQL).await?;
        }
        Ok(client)
    }

    /// Registers this node and finds the others.
    async fn exchange(&self, client: &Client) -> Result<DiscoveredNodes, tokio_postgres::Error> {
        let Registration { clusters, name, address } = &self.node;
        // A node registers only under its preferred cluster name, but finds the nodes of all names
        // that it accepts.
        if let Some(cluster) = clusters.first() {
            client.execute(REGISTER_SQL, &[cluster, name, address]).await?;
            client.execute(DELETE_STALE_SQL, &[]).await?;
        }
        let mut found = DiscoveredNodes::default();
        for row in client.query(FIND_NODES_SQL, &[clusters, name]).await? {
            // A row may have been written by hand. A wrong one must not hide the others.
            if let Err(error) = found.add(row.get(0)) {
                found.problems.push(Problem::Other(format!("the table tombolo_nodes: {error}")));
            }
        }
        Ok(found)
    }

    fn failure(&self, cause: &str) -> DiscoveryError {
        DiscoveryError::Other(format!("{}: {cause}", self.name()).into())
    }
}

/// Returns the text of an error with its cause. Without the cause the text is often just "db
/// error".
fn describe(error: &tokio_postgres::Error) -> String {
    let Some(cause) = error.source() else { return error.to_string() };
    let advice = advice(cause).unwrap_or_default();
    format!("{error}: {cause}{advice}")
}

impl Discovery for Postgres {
    fn name(&self) -> String {
        let hosts = self.config.get_hosts().iter().map(|host| match host {
            tokio_postgres::config::Host::Tcp(name) => name.clone(),
            tokio_postgres::config::Host::Unix(path) => path.display().to_string(),
        });
        let hosts: Vec<String> = hosts.collect();
        format!("the database {} at {}", self.config.get_dbname().unwrap_or(""), hosts.join(", "))
    }

    fn register(&mut self, node: &Registration) {
        self.node = node.clone();
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        let runtime = Handle::try_current().map_err(|error| self.failure(&error.to_string()))?;
        let result = runtime.block_on(async { timeout(LOOKUP_TIMEOUT, self.look_up()).await });
        result.unwrap_or_else(|_| {
            Err(self.failure(&format!("no reply within {} s", LOOKUP_TIMEOUT.as_secs())))
        })
    }
}

/// How the database's certificate is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CertificateCheck {
    /// Accepts every certificate, as `sslmode=prefer` and `require` do.
    None,
    /// `sslmode=verify-full`: the certificate must name the database's host. Its CA must be in the
    /// given file, or without a file, be trusted by the system.
    Full(Option<PathBuf>),
}

/// Splits a URL into one that `tokio_postgres` can parse, and the certificate check that it does
/// not support.
fn split_url(url: &str) -> Result<(String, CertificateCheck), String> {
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
    fn connector(&self) -> Result<TlsConnector, DiscoveryError> {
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
struct TlsFactory(pub TlsConnector);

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
