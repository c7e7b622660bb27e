//! Small blocking clients for a node, which the subcommands and the tests use.
//!
//! - [`Api`] calls the HTTP interface, and turns failures into messages for an operator.
//! - [`Client`] speaks the Redis protocol, to Tombolo or to another server.
//!
//! TLS and the user name apply to the entire process: `main` calls [`use_tls`] and [`log_in_as`]
//! once, before the first connection.

mod connection;
mod http;
mod resp;

pub use crate::timeouts::STATUS_TIMEOUT;
pub(crate) use connection::CONNECTION_HEADING;
pub use connection::{credentials, log_in_as, use_tls};
pub use http::{Api, ApiError, DEFAULT_HTTP, HttpResponse, dial_address, percent_encoded, request};
pub use resp::{Client, NodeAddress};
pub use tombolo_redis::client::{Batch, Reply};
