//! Set-ups that work now, and can lose data or service later.

use serde::{Deserialize, Serialize};

/// A set-up that works now, and can lose data or service later.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Risk {
    /// Name of the kind of risk, for programs: `no_data_dir`, for example.
    pub name: String,
    /// The finding and the loss that it can cause, in whole sentences.
    pub danger: String,
    /// The change that removes the risk, in whole sentences.
    pub remedy: String,
}
