//! The timeouts and intervals of discovery, TLS and runtimes.
//!
//! They do not depend on each other. But a node calls a discovery backend every 5 s, and waits for
//! each call before the next. So a server that does not reply should cost at most about that time:
//! three DNS servers with `QUERY_TIMEOUT` each, or one `LOOKUP_TIMEOUT`.

use std::time::Duration;

/// Timeout of a query to one DNS server. A lost query is not repeated, because the node soon looks
/// the name up again.
#[cfg(feature = "dns")]
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of one lookup in PostgreSQL, including connecting. An unreachable database should show
/// up as an error soon.
#[cfg(feature = "postgres")]
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Age at which the modification time of a file of addresses is reliable. A younger file may change
/// again without a new time, because file systems count time in steps of up to two seconds (FAT).
pub(crate) const MTIME_SETTLE_TIME: Duration = Duration::from_secs(2);

/// Interval at which the files of a certificate are read again.
#[cfg(feature = "tls")]
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which the log warns of a certificate that expires soon.
#[cfg(feature = "tls")]
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Time for which an ended runtime waits for its blocking tasks. Without a limit, such a task could
/// keep the runtime's thread alive for ever.
pub(crate) const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);
