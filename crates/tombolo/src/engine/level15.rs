//! The switch between level 15 of the protocol and the later ones. Once no release speaks level 15,
//! it is always on: this file goes then, and with it each other branch and `strict/level15.rs`.

use crate::engine::Engine;
use tombolo_core::{Declaration, DeclarationError, Policy};
use tombolo_wire::hello::PROTOCOL;

impl Engine {
    /// Returns true if strict tables are created, altered and dropped by their log.
    pub(crate) fn has_logged_catalog(&self) -> bool {
        self.upgrade.usable_level() > 15
    }

    /// Refuses a setting that level 15 lacks, unless the cluster has a higher one or may take it.
    pub(crate) fn prepare_level(&self, declaration: &Declaration) -> Result<(), DeclarationError> {
        let setting = match &declaration.policy {
            policy @ Policy::Lua(_) => format!("policy={policy}"),
            _ if declaration.is_zonal() => "consistency=zonal".to_owned(),
            _ => return Ok(()),
        };
        if self.upgrade.is_new() {
            self.take_highest_level();
        }
        self.has_logged_catalog().then_some(()).ok_or(DeclarationError::NeedsUpgrade(setting))
    }

    /// Makes a new cluster write the highest level, because a table needs it.
    pub(crate) fn take_highest_level(&self) {
        if let Err(error) = self.upgrade.raise(&self.links, PROTOCOL) {
            tracing::error!("{error}");
        }
    }
}
