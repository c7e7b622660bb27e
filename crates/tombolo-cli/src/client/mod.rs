//! Small blocking clients for the HTTP interface and the Redis protocol of a node.

mod api;
mod http;
mod login;
mod resp;
mod socket;

pub use api::{Api, ApiError, DEFAULT_HTTP, STATUS_TIMEOUT, dial_address, percent_encoded};
pub use http::{HttpResponse, request};
pub(crate) use login::CONNECTION;
pub use login::{credentials, log_in_as};
pub use resp::{Batch, Client, NodeAddress, Reply};
pub use socket::use_tls;
