//! JSON format of the HTTP interface.
//!
//! Most of it is the status model of the library, such as [`tombolo::Status`]. The types here are
//! those that only HTTP has: wrappers, small responses and parameters.

mod change;
mod convergence;
mod live;
mod record;
mod request;
mod table;

pub use change::{ChangeView, ChangedRecord};
pub use convergence::{ConvergedView, DigestPartView, DigestView, SumView};
pub use live::{LiveTable, LiveView, Sample, UserView};
pub use record::{RecordView, RecordsView};
pub(super) use request::{
    ConflictsQuery, DeclareQuery, DeleteQuery, DigestQuery, NameQuery, RecordQuery, RecordsQuery,
    RehearseQuery, ResolveQuery, RestoreQuery, SetQuery, TableQuery, UndoQuery, WatchQuery,
};
pub use table::{RestoreView, TablesView, WrittenView};

pub use crate::conflicts::ConflictsView;
use serde::{Deserialize, Serialize};

/// Serialisation of a view to JSON.
pub trait Json: Serialize {
    /// The view as JSON with a line end.
    fn to_json(&self) -> String {
        // Encoding cannot fail: views consist of strings, numbers, lists and maps with string keys.
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }
}

impl<T: Serialize> Json for T {}

/// `/ready`: readiness of the node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReadyView {
    /// True if the node is ready.
    pub ready: bool,
    /// Reasons why the node is not ready.
    pub missing: Vec<String>,
}

/// Response to `/api/v1/members/forget`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ForgottenView {
    /// Name of the node that is no longer a member.
    pub forgotten: String,
}

/// Response to a drill.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DrillView {
    /// Peers that this node is cut off from.
    pub cuts: Vec<String>,
    /// True during a merge rehearsal, in which no table merges with a returning island.
    pub rehearsing: bool,
}

/// Response to a request that was refused.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ErrorView {
    /// The reason, and what to do about it.
    pub error: String,
}

/// Parameters of `/api/v1/drills/cut`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CutQuery {
    pub(super) peer: Option<String>,
}
