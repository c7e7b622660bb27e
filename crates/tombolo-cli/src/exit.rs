//! The exit statuses of the commands, and the reporting of their errors.

use std::process::ExitCode;

use crate::client::ApiError;
use crate::terminal::print_error;
use crate::usage_error::UsageError;

/// Result of a command: its exit status, or an error that [`report`] prints.
pub type Exit = anyhow::Result<ExitCode>;

/// Exit status of a command that could not start, because of a wrong option or an unreachable node.
/// clap uses the same status for unknown flags.
pub const NOT_STARTED: u8 = 2;

/// Exit status of an export that has written its file, but has left data out.
pub const INCOMPLETE: u8 = 3;

/// Exit status of a command that answers a question: 0 for yes, 1 for no.
pub fn status_of(is_yes: bool) -> ExitCode {
    ExitCode::from(u8::from(!is_yes))
}

/// Prints an error, and returns its exit status: [`NOT_STARTED`] for a [`UsageError`] or an
/// unreachable node, otherwise 1.
pub fn report(error: &anyhow::Error) -> ExitCode {
    print_error(format!("{error:#}"));
    let is_unreachable = matches!(error.downcast_ref(), Some(ApiError::NoNode(_)));
    if is_unreachable || error.is::<UsageError>() { NOT_STARTED.into() } else { ExitCode::FAILURE }
}
