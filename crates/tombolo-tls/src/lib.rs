//! TLS for Tombolo: between nodes, for their clients, and for the command line.
//!
//! A node has its certificates in files, which are reloaded while it runs ([`Certificate`]). There
//! is one type for each side of a connection:
//!
//! | type | side |
//! |---|---|
//! | [`Tls`] | a node, towards its clients |
//! | [`MutualTls`] | a node, towards other nodes, in both directions |
//! | [`Trust`] | a client, towards a node |
//!
//! After the handshake, [`split`] lets a caller do the socket I/O of a connection by itself.
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod error;
mod files;
mod mutual;
mod records;
mod server;
mod trust;

pub use error::TlsError;
pub use files::{Certificate, End, statuses, warning};
pub use mutual::{MutualTls, describe};
pub use records::{Opener, Sealer, split};
pub use server::Tls;
pub use trust::{Secured, Trust, is_plain_answer};

/// First byte that a TLS client sends. No message of a Redis client, an HTTP client or a node
/// without TLS begins with it.
pub const FIRST_BYTE: u8 = 0x16;

use std::sync::Arc;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "it builds in seconds, and post-quantum keys are no need yet")]
    let provider = ring::default_provider();
    Arc::new(provider)
}
