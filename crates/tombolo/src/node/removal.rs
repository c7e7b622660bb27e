//! The removal of a node for good: on the node that an operator asks, and on the one that goes.

use super::{LOOK, Node};
use crate::model::error::StopReason;
use crate::model::start_error::StartError;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::AdminError;
use tombolo_platform::{disk, timer};

/// Name of the file that marks the data directory of a node that was removed.
const FILE: &str = "removed";

/// Time in which a node must have left, once it has lost its vote.
const LEAVES_WITHIN: Duration = Duration::from_secs(10);

/// Refuses the data directory of a node that was removed.
pub(crate) fn check(dir: &Path) -> Result<(), StartError> {
    let file = dir.join(FILE);
    if !disk::exists(&file) {
        return Ok(());
    }
    let reason =
        "this node was removed from its cluster. To add it again, empty its data directory";
    Err(StartError::Unreadable { file, reason: reason.to_owned() })
}

impl Node {
    /// Makes the node leave once it learns that it was removed. `dir` is its data directory.
    pub(crate) fn leave_when_removed(&self, dir: Option<PathBuf>) {
        let node = Node { handle: self.handle.lend(None), ..self.clone() };
        self.engine().spawn(async move {
            node.handle.strict.removed().await;
            tracing::warn!("an operator has removed this node: it leaves its cluster permanently");
            let mark = move || dir.map_or(Ok(()), |dir| disk::save(&dir.join(FILE), &[]));
            // A disk that hangs must not keep the node in its cluster.
            let marked =
                timer::timeout(LEAVES_WITHIN / 4, node.engine().runtime().spawn_blocking(mark));
            if !matches!(marked.await, Ok(Ok(Ok(())))) {
                tracing::error!(
                    "cannot mark the data directory as that of a removed node; do not start a \
                     node with this directory"
                );
            }
            node.leave_for(StopReason::Removed).await;
        });
    }

    /// See [`Admin::remove`](crate::admin::Admin::remove).
    pub(super) async fn remove_other(&self, name: &str) -> Result<bool, AdminError> {
        if name == self.name() {
            let text =
                format!("{name} is this node; send the request to another node to remove it");
            return Err(AdminError::Cluster(text));
        }
        let is_member = self.status().nodes.iter().any(|member| member.name == name);
        let had_seat = self.handle.strict.retire(name).await?;
        let forgotten = async {
            let mut told = None;
            while let Err(AdminError::Up(_)) = self.admin().forget(name) {
                let link = self.engine().mesh().named(name);
                let is_new = |link: &_| told.as_ref().is_none_or(|it| !Arc::ptr_eq(it, link));
                if let Some(link) = link.filter(is_new) {
                    self.handle.strict.send_away(&link)?;
                    told = Some(link);
                }
                timer::sleep(LOOK).await;
            }
            Ok::<_, AdminError>(is_member || had_seat)
        };
        timer::timeout(LEAVES_WITHIN, forgotten).await.unwrap_or_else(|_| {
            let text = format!(
                "{name} is no longer a voter, but is still running; stop it, and remove it again"
            );
            Err(AdminError::Cluster(text))
        })
    }
}
