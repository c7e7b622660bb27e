//! The error for a wrong use of a command, which leads to the exit status 2.

/// A wrong flag, variable or file. Nothing was done.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);
