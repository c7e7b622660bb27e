//! The stand-in for strict tables in a build without their feature.

use crate::engine::Engine;
use crate::mesh::link::Link;
use crate::model::error::WriteError;
use crate::model::start_error::StartError;
use crate::shared::SharedTable;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::Reply;
use tombolo_status::StrictStatus;

const ABSENT: &str = "this program has no strict tables; turn on the feature `strict` of `tombolo`";

pub(crate) struct Strict;

/// Refuses a data directory that has a log, which this build cannot read.
pub(crate) fn check(dir: &std::path::Path) -> Result<(), StartError> {
    let file = dir.join("strict").join("identity");
    if tombolo_platform::disk::exists(&file) {
        return Err(StartError::Unreadable { file, reason: ABSENT.to_owned() });
    }
    Ok(())
}

pub(crate) fn start(engine: &Arc<Engine>, _: Option<std::path::PathBuf>) -> Arc<Strict> {
    engine.links().set_strict(Box::new(|link: &Link, message: &[u8]| {
        // The answer tells the peer not to wait for this node.
        if !message.is_empty() {
            link.send_strict(true, &[]);
        }
        true
    }));
    Arc::new(Strict)
}

impl Strict {
    pub(crate) async fn request(
        &self,
        _: &SharedTable,
        _: Option<Arc<[u8]>>,
        _: Duration,
    ) -> Result<Reply, WriteError> {
        Err(WriteError::NoMajority(ABSENT.to_owned()))
    }

    pub(crate) fn want_upkeep(&self, _: &SharedTable) {}

    pub(crate) async fn refusal(&self) -> Option<String> {
        Some(ABSENT.to_owned())
    }

    pub(crate) async fn recover(&self) -> Result<String, String> {
        Err(ABSENT.to_owned())
    }

    pub(crate) fn status(&self) -> Option<StrictStatus> {
        None
    }

    pub(crate) async fn hand_over(&self) {}

    pub(crate) async fn ended(&self) {}
}
