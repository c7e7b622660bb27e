//! Replaces the module `strict` in a build without the Cargo feature `strict`.
//!
//! It has the same interface, so that its callers need no `cfg`. It has no tables, and refuses to
//! create any.

use crate::engine::Engine;
use crate::error::{CatalogError, StartError, WriteError};
use crate::links::StrictEndpoint;
use crate::table::RawTable;
use crate::transport::link::Link;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{ConfigHistory, Reply, TableConfig};
use tombolo_status::StrictStatus;

const FEATURE_DISABLED: &str = "this application was built without strict tables; enable \
                                the Cargo feature `strict` of `tombolo`";

pub(crate) struct Strict;

/// Refuses a data directory that has a log, which this build cannot read.
pub(crate) fn check(dir: &std::path::Path) -> Result<(), StartError> {
    let file = dir.join("strict").join("identity");
    if tombolo_io::disk::exists(&file) {
        return Err(StartError::Unreadable { file, reason: FEATURE_DISABLED.to_owned() });
    }
    Ok(())
}

pub(crate) fn start(
    engine: &Arc<Engine>,
    _: Option<(PathBuf, impl Sized)>,
    _: BTreeSet<String>,
) -> Arc<Strict> {
    engine.links().set_strict(Box::new(Strict));
    Arc::new(Strict)
}

fn disabled<T>() -> Result<T, CatalogError> {
    Err(CatalogError::Refused(FEATURE_DISABLED.to_owned()))
}

impl StrictEndpoint for Strict {
    fn greet(&self, _: &Link) {}

    fn receive(&self, link: &Link, message: &[u8]) -> bool {
        // An empty reply tells the peer that this node takes no part in the Raft group.
        if !message.is_empty() {
            link.send_strict(true, &[]);
        }
        true
    }
}

impl Strict {
    pub(crate) async fn request(
        &self,
        _: &RawTable,
        _: Option<Arc<[u8]>>,
        _: Duration,
    ) -> Result<Reply, WriteError> {
        Err(WriteError::NoMajority(FEATURE_DISABLED.to_owned()))
    }

    pub(crate) fn request_garbage_collection(&self, _: &RawTable) {}

    pub(crate) async fn refusal(&self) -> Option<String> {
        Some(FEATURE_DISABLED.to_owned())
    }

    pub(crate) async fn recover(&self) -> Result<String, String> {
        Err(FEATURE_DISABLED.to_owned())
    }

    pub(crate) fn status(&self) -> Option<StrictStatus> {
        None
    }

    pub(crate) fn has_tables(&self) -> bool {
        false
    }

    pub(crate) fn serving_nodes(&self) -> Vec<String> {
        Vec::new()
    }

    pub(crate) fn outage(&self) -> Option<String> {
        Some(FEATURE_DISABLED.to_owned())
    }

    pub(crate) async fn next_outage(&self) -> String {
        FEATURE_DISABLED.to_owned()
    }

    pub(crate) async fn loaded(&self) {}

    pub(crate) fn may_lack(&self, _: Option<&str>) -> Option<String> {
        None
    }

    pub(crate) async fn wait_until_known(&self, _: &str, _: Duration) -> Result<(), CatalogError> {
        Ok(())
    }

    pub(crate) async fn create(
        &self,
        _: &str,
        _: &TableConfig,
        _: Option<()>,
        _: Duration,
    ) -> Result<(), CatalogError> {
        disabled()
    }

    pub(crate) async fn alter(
        &self,
        _: &RawTable,
        _: TableConfig,
        _: ConfigHistory,
        _: Duration,
    ) -> Result<bool, CatalogError> {
        disabled()
    }

    pub(crate) async fn drop_table(&self, _: &RawTable, _: Duration) -> Result<bool, CatalogError> {
        disabled()
    }

    pub(crate) async fn retire(&self, _: &str) -> Result<bool, CatalogError> {
        disabled()
    }

    pub(crate) fn notify_removed(&self, _: &Link) -> Result<(), CatalogError> {
        disabled()
    }

    pub(crate) fn dismiss(&self, _: &str) -> bool {
        false
    }

    pub(crate) async fn removed(&self) {
        std::future::pending().await
    }

    pub(crate) async fn hand_over(&self) {}

    pub(crate) async fn ended(&self) {}
}
