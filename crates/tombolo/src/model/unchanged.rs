//! Errors of the changes that the log of the strict tables makes to its catalog.

use super::error::WriteError;
use tombolo_core::{AdminError, DeclareError};

/// The reason why a change was not made, or is not known to be.
#[derive(Debug)]
#[cfg_attr(not(feature = "strict"), expect(dead_code))]
pub(crate) enum Unchanged {
    /// See [`WriteError::NoMajority`].
    NoMajority(String),
    /// See [`WriteError::Uncertain`].
    Uncertain(String),
    /// The state of the cluster does not allow the change. The text has the remedy.
    Refused(String),
    Declared(DeclareError),
    Stopped,
}

impl From<WriteError> for Unchanged {
    fn from(error: WriteError) -> Unchanged {
        match error {
            WriteError::NoMajority(why) => Unchanged::NoMajority(why),
            WriteError::Uncertain { asked } => Unchanged::Uncertain(asked),
            WriteError::Stopped => Unchanged::Stopped,
            other => Unchanged::Refused(other.to_string()),
        }
    }
}

impl From<Unchanged> for AdminError {
    fn from(error: Unchanged) -> AdminError {
        match error {
            Unchanged::NoMajority(why) => AdminError::NoMajority(why),
            Unchanged::Uncertain(asked) => AdminError::Uncertain(asked),
            Unchanged::Refused(why) => AdminError::Cluster(why),
            Unchanged::Declared(error) => AdminError::Cluster(error.to_string()),
            Unchanged::Stopped => AdminError::Cluster("the node has stopped".to_owned()),
        }
    }
}
