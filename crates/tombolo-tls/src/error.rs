//! The errors of loading certificates and keys.

use std::io;
use std::path::PathBuf;

use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::pem;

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
    Authority {
        /// The file.
        file: PathBuf,
        /// The cause.
        error: rustls::Error,
    },
    /// The key does not match the certificate, or one of the files has an unsupported format.
    #[error("{} and {} cannot be used together: {error}", .certificate.display(), .key.display())]
    Unfit {
        /// The file of the certificate.
        certificate: PathBuf,
        /// The file of the key.
        key: PathBuf,
        /// The cause.
        error: rustls::Error,
    },
}
