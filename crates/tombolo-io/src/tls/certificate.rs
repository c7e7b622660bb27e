//! Certificates that are loaded from files, and reloaded while the node runs.
//!
//! Certificates expire, and replacing one must not need a restart. So [`Certificate::watch_files`]
//! reads the files every 5 s. For example, an operator overwrites the certificate, and a moment
//! later the key. In between the two do not match, so the node logs an error and keeps the old
//! pair. At the next read it loads the new pair, and uses it for new connections.
//!
//! Invariant: a [`Certificate`] always has a usable configuration, from the last set of files that
//! could be loaded.
//!
//! The module also finds out when the certificates expire, and warns 14 days before.

use crate::timeouts::{RELOAD_INTERVAL, WARNING_INTERVAL};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{self, CertificateError, RootCertStore};
use tokio_util::sync::CancellationToken;
use tombolo_status::CertificateStatus;

/// Warnings begin this many days before a certificate expires.
const WARNING_DAYS: u64 = 14;

const SECONDS_PER_DAY: u64 = 24 * 3_600;

/// Returns a phrase such as "expires in 3 days", if the certificate has expired or will within 14
/// days. Both times are in seconds since the Unix epoch.
fn expiry_phrase(expires: u64, now: u64) -> Option<String> {
    match expires.checked_sub(now).map(|left| left / SECONDS_PER_DAY) {
        None => Some("has expired".to_owned()),
        Some(0) => Some("expires within a day".to_owned()),
        Some(days) => (days < WARNING_DAYS).then(|| format!("expires in {days} days")),
    }
}

/// Converts the expiries of certificate files into entries of the node's status. `shown_to` names
/// the connections that use the certificates: `nodes` or `clients`.
pub fn certificate_statuses(
    shown_to: &str,
    expiries: Vec<CertificateExpiry>,
) -> Vec<CertificateStatus> {
    let status = |expiry: CertificateExpiry| CertificateStatus {
        shown_to: shown_to.to_owned(),
        file: expiry.file,
        is_ca: expiry.is_ca,
        expires: UNIX_EPOCH + Duration::from_secs(expiry.expires),
    };
    expiries.into_iter().map(status).collect()
}

/// Returns a warning to replace the certificate, starting 14 days before its expiry.
pub fn expiry_warning(certificate: &CertificateStatus, now: SystemTime) -> Option<String> {
    let seconds = |at: SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let phrase = expiry_phrase(seconds(certificate.expires), seconds(now))?;
    let shown_to = &certificate.shown_to;
    let what = if certificate.is_ca { "CA certificate" } else { "certificate" };
    Some(format!("the {what} for {shown_to} {phrase}: replace {}", certificate.file.display()))
}

/// The expiry of a certificate file: the earliest one, if the file has several certificates.
#[derive(Clone, Debug)]
pub struct CertificateExpiry {
    /// The file.
    pub file: PathBuf,
    /// True if the file has CA certificates, and false if it has the node's own.
    pub is_ca: bool,
    /// The expiry, in seconds since the Unix epoch.
    pub expires: u64,
}

impl CertificateExpiry {
    /// Reads the expiry of a CA file. Returns `None` if the expiry of none of its certificates can
    /// be parsed.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or has no certificate.
    pub fn of_ca_file(file: &Path) -> Result<Option<CertificateExpiry>, TlsError> {
        Ok(CertificateExpiry::of(file, &certificates(file, &read(file)?)?, true))
    }

    fn of(
        file: &Path,
        certificates: &[CertificateDer<'_>],
        is_ca: bool,
    ) -> Option<CertificateExpiry> {
        // Peers refuse a certificate as soon as one of its issuers has expired.
        let expires = certificates.iter().filter_map(parse_expiry).min()?;
        Some(CertificateExpiry { file: file.to_owned(), is_ca, expires })
    }
}

/// The parsed content of the files, in the types of rustls.
pub(crate) struct ParsedFiles {
    /// The certificate, with those of its issuers after it.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    /// The CA certificates. Empty if no CA file was given.
    pub(crate) ca: Vec<CertificateDer<'static>>,
}

/// A certificate that is loaded from files, and the TLS configuration `C` that is built from it.
/// Clones share this state, so all of them see a reload.
#[derive(Clone)]
pub struct Certificate<C> {
    files: Arc<CertificatePaths>,
    configure: Configure<C>,
    current: Arc<Mutex<LoadedCertificate<C>>>,
}

type Configure<C> = fn(ParsedFiles) -> Result<C, rustls::Error>;

struct CertificatePaths {
    certificate: PathBuf,
    key: PathBuf,
    ca: Option<PathBuf>,
}

impl CertificatePaths {
    /// Reads the files in the order of the fields.
    fn read(&self) -> Result<Vec<Vec<u8>>, TlsError> {
        [&self.certificate, &self.key].into_iter().chain(&self.ca).map(|it| read(it)).collect()
    }
}

struct LoadedCertificate<C> {
    /// The raw content of the files, to detect a change.
    bytes: Vec<Vec<u8>>,
    configuration: C,
    expiries: Vec<CertificateExpiry>,
    /// The CA certificates, to detect that one was removed.
    trusted: Vec<CertificateDer<'static>>,
}

impl<C> fmt::Debug for Certificate<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({})", self.files.certificate.display())
    }
}

impl<C: Clone> Certificate<C> {
    pub(crate) fn load(
        certificate: &Path,
        key: &Path,
        ca: Option<&Path>,
        configure: Configure<C>,
    ) -> Result<Self, TlsError> {
        let ca = ca.map(Path::to_owned);
        let files =
            CertificatePaths { certificate: certificate.to_owned(), key: key.to_owned(), ca };
        // The node must not start with a certificate that cannot be used.
        let current = LoadedCertificate::new(&files, files.read()?, configure)?;
        Ok(Certificate { files: Arc::new(files), configure, current: Arc::new(current.into()) })
    }

    /// Returns the expiry of the certificate file, and that of the CA file if there is one.
    pub fn expiries(&self) -> Vec<CertificateExpiry> {
        self.current().expiries.clone()
    }

    pub(crate) fn configuration(&self) -> C {
        self.current().configuration.clone()
    }

    /// Reloads the files every 5 s, until `shutdown`. New connections get the new certificate.
    /// While the files are unusable, the last good certificate stays in use. Also logs a warning
    /// once a day if a certificate expires soon.
    ///
    /// `on_ca_removed` is called when a certificate was removed from the CA file, so that the
    /// caller can close connections that relied on it.
    pub async fn watch_files(&self, shutdown: CancellationToken, on_ca_removed: impl Fn()) {
        let mut last_error = String::new();
        let mut warned = None;
        loop {
            if warned.is_none_or(|warned: Instant| warned.elapsed() >= WARNING_INTERVAL)
                && self.warn()
            {
                warned = Some(Instant::now());
            }
            let reload = tokio::time::sleep(RELOAD_INTERVAL);
            if shutdown.run_until_cancelled(reload).await.is_none() {
                return;
            }
            // The files are read every few seconds, but an error that stays is logged once.
            let error = self.reload(&on_ca_removed).err();
            let error = error.map(|error| error.to_string()).unwrap_or_default();
            if !error.is_empty() && error != last_error {
                tracing::error!(
                    "cannot load the changed certificate files, so the last good certificate stays \
                     in use: {error}"
                );
            }
            last_error = error;
        }
    }

    /// Logs a warning for each certificate that expires soon. Returns true if there are any.
    fn warn(&self) -> bool {
        let now = crate::wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut has_warned = false;
        for expiry in self.expiries() {
            let Some(phrase) = expiry_phrase(expiry.expires, now) else { continue };
            tracing::warn!("the certificate in {} {phrase}: replace it", expiry.file.display());
            has_warned = true;
        }
        has_warned
    }

    fn reload(&self, on_ca_removed: impl Fn()) -> Result<(), TlsError> {
        let bytes = self.files.read()?;
        if self.current().bytes == bytes {
            return Ok(());
        }
        // An error returns before the assignment, so the last good certificate stays.
        let new = LoadedCertificate::new(&self.files, bytes, self.configure)?;
        let is_ca_removed = self.current().trusted.iter().any(|old| !new.trusted.contains(old));
        *self.current() = new;
        let file = self.files.certificate.display();
        tracing::info!("new connections get the new certificate in {file}");
        if is_ca_removed {
            tracing::info!(
                "a CA is no longer trusted, so the certificates of all peers are checked again"
            );
            on_ca_removed();
        }
        Ok(())
    }

    fn current(&self) -> MutexGuard<'_, LoadedCertificate<C>> {
        // The value is only ever replaced in one assignment, so it is valid even after a panic.
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C> LoadedCertificate<C> {
    fn new(
        files: &CertificatePaths,
        bytes: Vec<Vec<u8>>,
        configure: Configure<C>,
    ) -> Result<Self, TlsError> {
        let CertificatePaths { certificate: file, key, ca } = files;
        // `CertificatePaths::read` returns the certificate first, then the key, and the CA last.
        let chain = certificates(file, &bytes[0])?;
        let content = ParsedFiles {
            chain,
            key: private_key(key, &bytes[1])?,
            ca: match ca {
                Some(ca) => certificates(ca, &bytes[2])?,
                None => Vec::new(),
            },
        };
        let ca_expiry = ca.as_ref().and_then(|file| CertificateExpiry::of(file, &content.ca, true));
        let expiries = CertificateExpiry::of(file, &content.chain, false)
            .into_iter()
            .chain(ca_expiry)
            .collect();
        let trusted = content.ca.clone();
        let configuration = configure(content).map_err(|error| TlsError::UnusablePair {
            certificate: file.to_owned(),
            key: key.to_owned(),
            error,
        })?;
        Ok(LoadedCertificate { bytes, configuration, expiries, trusted })
    }
}

pub(crate) fn read(file: &Path) -> Result<Vec<u8>, TlsError> {
    crate::disk::read(file).map_err(|error| TlsError::Read { file: file.to_owned(), error })
}

pub(crate) fn private_key(file: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let invalid = |error| TlsError::Pem { file: file.to_owned(), what: "private key", error };
    PrivateKeyDer::from_pem_slice(bytes).map_err(invalid)
}

/// Parses the certificates in a file. There is at least one.
pub(crate) fn certificates(
    file: &Path,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let invalid = |error| TlsError::Pem { file: file.to_owned(), what: "certificate", error };
    // Other parts of the file, such as a private key, are skipped.
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    let chain = chain.map_err(invalid)?;
    if chain.is_empty() { Err(invalid(pem::Error::NoItemsFound)) } else { Ok(chain) }
}

/// Returns the expiry of a certificate in seconds since the Unix epoch, if rustls can parse it.
fn parse_expiry(certificate: &CertificateDer<'_>) -> Option<u64> {
    // rustls reveals the expiry only in the error for an expired certificate. So verify it at the
    // end of time. The time is checked first, so no CA and no algorithm is needed.
    let end_of_time = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    let verified = ParsedCertificate::try_from(certificate).and_then(|parsed| {
        let roots = RootCertStore::empty();
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], end_of_time, &[])
    });
    match verified {
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after,
            ..
        })) => Some(not_after.as_secs()),
        _ => None,
    }
}

/// Why the files of a certificate, a key or a CA cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}: {error}", .file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file has no certificate or no key.
    #[error("{} has no {what} in the PEM format: {error}", .file.display())]
    Pem {
        /// The file.
        file: PathBuf,
        /// `certificate` or `private key`.
        what: &'static str,
        /// The cause.
        error: pem::Error,
    },
    /// A CA certificate cannot be used.
    #[error("{}: {error}", .file.display())]
    InvalidCa {
        /// The file.
        file: PathBuf,
        /// The cause.
        error: rustls::Error,
    },
    /// The key does not match the certificate, or one of the files has an unsupported format.
    #[error(
        "{} and {} cannot be used together ({error}). Check that the key belongs to this \
         certificate",
        .certificate.display(),
        .key.display()
    )]
    UnusablePair {
        /// The file of the certificate.
        certificate: PathBuf,
        /// The file of the key.
        key: PathBuf,
        /// The cause.
        error: rustls::Error,
    },
}
