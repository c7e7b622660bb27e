//! The switch between level 15 of the protocol and the later ones. Once no release speaks level 15,
//! it is always on: this file goes then, and with it each other branch and `strict/level15.rs`.

use crate::engine::Engine;
use tombolo_core::{DeclarationError, Policy};
use tombolo_wire::hello::PROTOCOL;

impl Engine {
    /// Returns true if strict tables are created, altered and dropped by their log.
    pub(crate) fn has_logged_catalog(&self) -> bool {
        self.upgrade.usable_level() > 15
    }

    /// Refuses a policy that level 15 lacks, unless the cluster has a higher one or may take it.
    pub(crate) fn prepare_policy(&self, policy: &Policy) -> Result<(), DeclarationError> {
        if !matches!(policy, Policy::Lua(_)) {
            return Ok(());
        }
        if self.upgrade.is_new() {
            self.take_highest_level();
        }
        let refusal = || DeclarationError::NeedsUpgrade(policy.clone());
        self.has_logged_catalog().then_some(()).ok_or_else(refusal)
    }

    /// Makes a new cluster write the highest level, because a table needs it.
    pub(crate) fn take_highest_level(&self) {
        if let Err(error) = self.upgrade.raise(&self.links, PROTOCOL) {
            tracing::error!("{error}");
        }
    }
}
