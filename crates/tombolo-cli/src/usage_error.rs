//! The error of a command that was called wrongly.

/// A wrong flag, variable or file. Nothing was done.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);
