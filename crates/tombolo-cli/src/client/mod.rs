//! Small blocking clients for the HTTP interface and the Redis protocol of a node.

mod api;
mod connection;
mod http;
mod resp;

pub use crate::timeouts::STATUS_TIMEOUT;
pub use api::{Api, ApiError, DEFAULT_HTTP, dial_address, percent_encoded};
pub(crate) use connection::CONNECTION;
pub use connection::{credentials, log_in_as, use_tls};
pub use http::{HttpResponse, request};
pub use resp::{Batch, Client, NodeAddress, Reply};
