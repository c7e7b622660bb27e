//! Parameters of requests, given as a JSON object or as a query string.

use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Parameters of requests that concern one table, or all tables if none is named.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct TableQuery {
    pub(in crate::http) table: Option<String>,
}

#[derive(Debug, Deserialize)]
// Unknown parameters are refused: ignoring a misspelt `dry_run` would run a real restore.
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RestoreQuery {
    pub(in crate::http) table: Option<String>,
    #[serde(default)]
    pub(in crate::http) dry_run: bool,
    #[serde(default)]
    pub(in crate::http) exact: bool,
    #[serde(default)]
    pub(in crate::http) adopt: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RecoverQuery {
    #[serde(default)]
    pub(in crate::http) accept_loss: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct ConflictsQuery {
    pub(in crate::http) table: Option<String>,
    pub(in crate::http) limit: Option<usize>,
}

/// Parameters of a request for one page of the leases of a table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct LeasesQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) user: Option<String>,
    pub(in crate::http) after: Option<String>,
    pub(in crate::http) limit: Option<usize>,
}

/// Parameters of a request that revokes leases.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RevokeQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) ids: LeaseIds,
}

/// The ids of leases. A query string cannot contain a list, so it separates them by commas.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a list of lease ids, or lease ids that are separated by commas")]
pub(in crate::http) enum LeaseIds {
    List(Vec<String>),
    CommaSeparated(String),
}

/// Parameters of a search through a table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RecordsQuery {
    pub(in crate::http) table: String,
    /// Glob pattern for the keys, as in Redis.
    #[serde(rename = "match")]
    pub(in crate::http) pattern: Option<String>,
    pub(in crate::http) cursor: Option<String>,
    pub(in crate::http) limit: Option<usize>,
}

/// Parameters of a request for one record. Exactly one of `id`, `key` and `key_base64` is given.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RecordQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) id: Option<String>,
    pub(in crate::http) key: Option<String>,
    pub(in crate::http) key_base64: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct SetQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) key: Option<String>,
    pub(in crate::http) key_base64: Option<String>,
    pub(in crate::http) value: Option<String>,
    pub(in crate::http) value_base64: Option<String>,
    pub(in crate::http) ttl_ms: Option<u64>,
    #[serde(default)]
    pub(in crate::http) keep_ttl: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct MembersQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) key: Option<String>,
    pub(in crate::http) key_base64: Option<String>,
    pub(in crate::http) cursor: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct DeleteQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) key: Option<String>,
    pub(in crate::http) key_base64: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct WatchQuery {
    pub(in crate::http) table: String,
    #[serde(rename = "match")]
    pub(in crate::http) pattern: Option<String>,
    pub(in crate::http) cursor: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct DigestQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) part: Option<u32>,
    /// Records that expire before this moment are left out.
    #[serde(default)]
    pub(in crate::http) lasting: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct ResolveQuery {
    pub(in crate::http) table: String,
    pub(in crate::http) key: Option<String>,
    pub(in crate::http) key_base64: Option<String>,
    pub(in crate::http) take: Option<String>,
    pub(in crate::http) value: Option<String>,
    pub(in crate::http) value_base64: Option<String>,
    pub(in crate::http) delete: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct UndoQuery {
    pub(in crate::http) id: String,
    pub(in crate::http) table: Option<String>,
}

/// Parameters of requests that create or alter a table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct TableConfigQuery {
    pub(in crate::http) name: String,
    pub(in crate::http) kind: Option<String>,
    pub(in crate::http) policy: Option<String>,
    pub(in crate::http) owner_down: Option<String>,
    pub(in crate::http) merge: Option<String>,
    pub(in crate::http) ttl_ms: Option<u64>,
    /// Removed in 0.4.0. It is parsed only to tell users so.
    pub(in crate::http) fragments: Option<serde::de::IgnoredAny>,
    pub(in crate::http) consistency: Option<String>,
    pub(in crate::http) max_memory: Option<u64>,
    pub(in crate::http) evict: Option<String>,
    pub(in crate::http) encoding: Option<String>,
    /// The database number of a table that is created.
    pub(in crate::http) index: Option<u8>,
}

/// Parameters of requests that act on one table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct NameQuery {
    pub(in crate::http) name: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RehearseQuery {
    pub(in crate::http) on: bool,
}

/// Parameters of `/api/v1/fault-injection/cut`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct CutQuery {
    pub(in crate::http) peer: Option<String>,
}

/// The parameters of a route.
pub(in crate::http) trait Parameters: DeserializeOwned {
    /// Returns the table on which the user needs rights. `None` stands for all tables.
    fn table(&self) -> Option<&str>;
}

macro_rules! tables {
    ($($($query:ty),+ => $table:expr;)+) => {$($(
        impl Parameters for $query {
            fn table(&self) -> Option<&str> {
                let table: fn(&Self) -> Option<&str> = $table;
                table(self)
            }
        }
    )+)+};
}

tables! {
    RecordsQuery, RecordQuery, MembersQuery, WatchQuery, DigestQuery => |it| Some(&it.table);
    SetQuery, DeleteQuery, ResolveQuery, LeasesQuery, RevokeQuery => |it| Some(&it.table);
    TableQuery, ConflictsQuery, UndoQuery => |it| it.table.as_deref();
    TableConfigQuery, NameQuery => |it| Some(&it.name);
    RecoverQuery, RehearseQuery, CutQuery => |_| None;
}
