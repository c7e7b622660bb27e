//! Set-ups that work now, and can lose data or service later.

use serde::{Deserialize, Serialize};

/// A set-up that works now, but can lose data or availability later, such as a cluster without data
/// directories.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Risk {
    /// Name of the kind of risk, for programs: `no_data_dir`, for example.
    pub name: String,
    /// A description of the risk, and of what it can lose.
    pub danger: String,
    /// A description of how to remove the risk. It names the flags of `tombolo serve`. An embedded
    /// node has methods of `NodeBuilder` instead, such as `data_dir` for `--data-dir`.
    pub remedy: String,
}
