//! Certificates in files, which are read again while a node runs.

use std::fmt;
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

use crate::TlsError;

/// Days before the end of a certificate from which on warnings ask for a new one.
const SOON: u64 = 14;

/// Seconds of a day.
const DAY: u64 = 24 * 3_600;

/// Interval at which the files are read again.
const READ_EVERY: Duration = Duration::from_secs(5);

/// Interval of the warnings in the log.
const WARN_EVERY: Duration = Duration::from_secs(DAY);

/// Says when a certificate ends, if that is within the next 14 days or over. Both times are in
/// seconds since the Unix epoch.
fn ending(expires: u64, now: u64) -> Option<String> {
    match expires.checked_sub(now).map(|left| left / DAY) {
        None => Some("has expired".to_owned()),
        Some(0) => Some("expires within a day".to_owned()),
        Some(days) => (days < SOON).then(|| format!("expires in {days} days")),
    }
}

/// Describes the files of a certificate that is shown to `nodes` or `clients`.
pub fn statuses(shown_to: &str, ends: Vec<End>) -> Vec<CertificateStatus> {
    let status = |end: End| CertificateStatus {
        shown_to: shown_to.to_owned(),
        file: end.file,
        is_ca: end.is_authority,
        expires: UNIX_EPOCH + Duration::from_secs(end.expires),
    };
    ends.into_iter().map(status).collect()
}

/// Returns a warning to replace the certificate, starting 14 days before its expiry.
pub fn warning(certificate: &CertificateStatus, now: SystemTime) -> Option<String> {
    let seconds = |at: SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let ending = ending(seconds(certificate.expires), seconds(now))?;
    let whom = &certificate.shown_to;
    let what = if certificate.is_ca { "CA certificate" } else { "certificate" };
    Some(format!("the {what} for {whom} {ending}: replace {}", certificate.file.display()))
}

/// The end of the certificates in a file: the earliest, if there are several.
#[derive(Clone, Debug)]
pub struct End {
    /// The file.
    pub file: PathBuf,
    /// True if it is the file of the authority.
    pub is_authority: bool,
    /// Seconds since the Unix epoch.
    pub expires: u64,
}

impl End {
    /// Reads the end of an authority. `None` if no certificate tells it.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or has no certificate.
    pub fn of_authority(file: &Path) -> Result<Option<End>, TlsError> {
        Ok(End::of(file, &certificates(file, &read(file)?)?, true))
    }

    fn of(file: &Path, certificates: &[CertificateDer<'_>], is_authority: bool) -> Option<End> {
        // Peers refuse a certificate as soon as one of its issuers has ended.
        let expires = certificates.iter().filter_map(expiry).min()?;
        Some(End { file: file.to_owned(), is_authority, expires })
    }
}

/// Content of the files, as rustls takes it.
pub(crate) struct Content {
    /// The certificate, with those of its issuers after it.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    /// Certificates of the authority, if one was named.
    pub(crate) authority: Vec<CertificateDer<'static>>,
}

/// A certificate from files, and the configuration `C` that is made of it. All clones are the
/// same.
#[derive(Clone)]
pub struct Certificate<C> {
    files: Arc<Files>,
    configure: Configure<C>,
    current: Arc<Mutex<Current<C>>>,
}

type Configure<C> = fn(Content) -> Result<C, rustls::Error>;

struct Files {
    certificate: PathBuf,
    key: PathBuf,
    authority: Option<PathBuf>,
}

impl Files {
    /// Reads the files in the order of the fields.
    fn read(&self) -> Result<Vec<Vec<u8>>, TlsError> {
        [&self.certificate, &self.key]
            .into_iter()
            .chain(&self.authority)
            .map(|it| read(it))
            .collect()
    }
}

struct Current<C> {
    /// The content of all files.
    bytes: Vec<Vec<u8>>,
    configuration: C,
    ends: Vec<End>,
    /// Certificates of the authority.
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
        authority: Option<&Path>,
        configure: Configure<C>,
    ) -> Result<Self, TlsError> {
        let authority = authority.map(Path::to_owned);
        let files = Files { certificate: certificate.to_owned(), key: key.to_owned(), authority };
        // The node must not start with a certificate that cannot be used.
        let current = Current::new(&files, files.read()?, configure)?;
        Ok(Certificate { files: Arc::new(files), configure, current: Arc::new(current.into()) })
    }

    /// Returns the end of the certificate, and that of the authority if one was named.
    pub fn ends(&self) -> Vec<End> {
        self.current().ends.clone()
    }

    pub(crate) fn configuration(&self) -> C {
        self.current().configuration.clone()
    }

    /// Reads the files again and again until `shutdown`. New connections get the new certificate.
    /// While the files are unusable, the last good certificate stays. `distrust` is called when a
    /// certificate has left the file of the authority, so that older connections can be closed.
    pub async fn follow(&self, shutdown: CancellationToken, distrust: impl Fn()) {
        let mut wrong = String::new();
        let mut warned = None;
        loop {
            if warned.is_none_or(|warned: Instant| warned.elapsed() >= WARN_EVERY) && self.warn() {
                warned = Some(Instant::now());
            }
            let read_again = tokio::time::sleep(READ_EVERY);
            if shutdown.run_until_cancelled(read_again).await.is_none() {
                return;
            }
            // The files are read every few seconds, but an error that stays is logged once.
            let error = self.read_again(&distrust).err();
            let error = error.map(|error| error.to_string()).unwrap_or_default();
            if !error.is_empty() && error != wrong {
                tracing::error!(
                    "cannot load the changed certificate files, so the last good certificate stays \
                     in use: {error}"
                );
            }
            wrong = error;
        }
    }

    /// Logs the certificates that end soon. Returns true if there are any.
    fn warn(&self) -> bool {
        let now = tombolo_platform::wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut has_warned = false;
        for end in self.ends() {
            let Some(ending) = ending(end.expires, now) else { continue };
            tracing::warn!("the certificate in {} {ending}: replace it", end.file.display());
            has_warned = true;
        }
        has_warned
    }

    fn read_again(&self, distrust: impl Fn()) -> Result<(), TlsError> {
        let bytes = self.files.read()?;
        if self.current().bytes == bytes {
            return Ok(());
        }
        // An error returns before the assignment, so the last good certificate stays.
        let new = Current::new(&self.files, bytes, self.configure)?;
        let trusts_less = self.current().trusted.iter().any(|old| !new.trusted.contains(old));
        *self.current() = new;
        let file = self.files.certificate.display();
        tracing::info!("new connections get the new certificate in {file}");
        if trusts_less {
            tracing::info!(
                "a CA is no longer trusted, so the certificates of all peers are checked again"
            );
            distrust();
        }
        Ok(())
    }

    fn current(&self) -> MutexGuard<'_, Current<C>> {
        // The content is only ever replaced as a whole, so it is sound even after a panic.
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C> Current<C> {
    fn new(files: &Files, bytes: Vec<Vec<u8>>, configure: Configure<C>) -> Result<Self, TlsError> {
        let Files { certificate: file, key, authority } = files;
        // `Files::read` returns the certificate first, then the key, and the authority last.
        let chain = certificates(file, &bytes[0])?;
        let content = Content {
            chain,
            key: private_key(key, &bytes[1])?,
            authority: match authority {
                Some(authority) => certificates(authority, &bytes[2])?,
                None => Vec::new(),
            },
        };
        let of_authority =
            authority.as_ref().and_then(|file| End::of(file, &content.authority, true));
        let ends = End::of(file, &content.chain, false).into_iter().chain(of_authority).collect();
        let trusted = content.authority.clone();
        let configuration = configure(content).map_err(|error| TlsError::Unfit {
            certificate: file.to_owned(),
            key: key.to_owned(),
            error,
        })?;
        Ok(Current { bytes, configuration, ends, trusted })
    }
}

pub(crate) fn read(file: &Path) -> Result<Vec<u8>, TlsError> {
    tombolo_platform::disk::read(file)
        .map_err(|error| TlsError::Read { file: file.to_owned(), error })
}

pub(crate) fn private_key(file: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let wrong = |error| TlsError::Pem { file: file.to_owned(), what: "private key", error };
    PrivateKeyDer::from_pem_slice(bytes).map_err(wrong)
}

/// Parses the certificates in a file. There is at least one.
pub(crate) fn certificates(
    file: &Path,
    bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let wrong = |error| TlsError::Pem { file: file.to_owned(), what: "certificate", error };
    // Other parts of the file, such as a private key, are skipped.
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    let chain = chain.map_err(wrong)?;
    if chain.is_empty() { Err(wrong(pem::Error::NoItemsFound)) } else { Ok(chain) }
}

/// Returns the end of a certificate in seconds since the Unix epoch, if rustls can read it.
fn expiry(certificate: &CertificateDer<'_>) -> Option<u64> {
    // rustls tells the end of a certificate only in its refusal of one that has expired. It looks
    // at the time first, so that neither an authority nor an algorithm is needed.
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
