//! JSON format of the HTTP interface.
//!
//! Most of it is the status model of the library, such as [`tombolo_node::Status`]. The types
//! here are those that only HTTP has: wrappers, small responses and parameters.

mod change;
mod convergence;
mod live;
mod record;
mod request;

pub use change::{ChangeView, ChangedRecord};
pub use convergence::{DigestPartView, DigestView, SumView};
pub use live::{ClientsSample, LiveTable, LiveView, Sample, UserView};
pub use record::{RecordView, RecordsView};
pub(super) use request::{
    ConflictsQuery, CutQuery, DeclareQuery, DeleteQuery, DigestQuery, LeaseIds, LeasesQuery,
    MembersQuery, NameQuery, Parameters, RecordQuery, RecordsQuery, RecoverQuery, RehearseQuery,
    ResolveQuery, RestoreQuery, RevokeQuery, SetQuery, TableQuery, UndoQuery, WatchQuery,
};

pub use crate::conflicts::ConflictsView;
pub use crate::leases::{LeaseView, LeasesView};
use serde::{Deserialize, Serialize};
use tombolo_node::backup::RestoredTable;

/// Serialisation of a view to JSON.
pub trait Json: Serialize {
    /// The view as JSON with a line end.
    fn to_json(&self) -> String {
        // Encoding cannot fail: views consist of strings, numbers, lists and maps with string keys.
        let mut json = serde_json::to_string_pretty(self).unwrap_or_default() + "\n";
        // The budget of clients counts the length of an answer.
        json.shrink_to_fit();
        json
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

/// `/api/v1/restore`: result of a restore, or of its dry run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreView {
    /// True if nothing was written.
    pub dry_run: bool,
    /// One entry for each table that the restore concerns.
    pub tables: Vec<RestoredTable>,
    /// Members that were down, and get the data when they return.
    pub down: Vec<String>,
    /// True if the cluster keeps its own users, whichever the backup has.
    pub users_kept: bool,
    /// A text for each database whose keys are restored, but whose number belongs to another table.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// An item of `/api/v1/restores`: a restore or a dry run that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoringView {
    /// Size of the backup in bytes, if the request has told it.
    pub size: Option<u64>,
    /// Bytes of the backup that the node has worked through.
    pub done: u64,
}

/// Response to a request that was refused.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ErrorView {
    /// The reason, and what to do about it.
    pub error: String,
}

/// Outcome of a recovery from a lost majority.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecoveredView {
    /// Description of the recovery, and of the writes that may be lost.
    pub recovered: String,
}
