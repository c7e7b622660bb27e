//! Network interfaces of a node, for programs that do not embed the library: the Redis protocol in
//! [`resp`], and an operator's HTTP interface in [`http`].
//!
//! A program that embeds a node can serve the HTTP interface as well. Then `tombolo status`,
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
//! tokio::spawn(http::run(listener, node.clone().into(), http::Settings::default(), stop));
//! # Ok(())
//! # }
//! ```
#![cfg_attr(not(any(test, fuzzing)), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod accept;
mod collections;
mod conflicts;
mod databases;
mod declare;
mod leases;
mod lock;
mod operate;

pub mod http;
mod password;
pub mod resp;
mod rights;
mod socket;
mod strict;
mod time;

pub use declare::{FRAGMENTS_REMOVED, TableSpec};
pub use password::Password;
