//! Network interfaces of a node, for applications that do not embed the library: the Redis protocol
//! in [`resp`], and an operator's HTTP interface in [`http`].
//!
//! An application that embeds a node can serve the HTTP interface as well. Then `tombolo status`,
//! `tombolo verify`, Prometheus and the dashboard see that node like a daemon:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use tombolo_server::http;
//!
//! let node = tombolo::Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! let stop = tokio_util::sync::CancellationToken::new();
//! tokio::spawn(http::run(listener, node.clone().into(), http::HttpSettings::default(), stop));
//! # Ok(())
//! # }
//! ```
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod admin;
mod collections;
mod databases;
pub mod http;
mod lock;
mod permissions;
pub mod resp;
mod socket;
mod strict_tables;
mod table_spec;
mod time;
mod timeouts;

pub use resp::acl::Password;
pub use table_spec::{FRAGMENTS_REMOVED, TableSpec};
