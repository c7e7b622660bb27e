//! The switch between level 15 of the protocol and the later ones. Once no release speaks level 15,
//! it is always on: this file goes then, and with it each other branch and `strict/level15.rs`.

use crate::engine::Engine;
use tombolo_wire::hello::PROTOCOL;

impl Engine {
    /// Returns true if strict tables are created, altered and dropped by their log.
    pub(crate) fn has_logged_catalog(&self) -> bool {
        self.upgrade.usable_level() > 15
    }

    /// Makes a new cluster write the highest level, because a table needs it.
    pub(crate) fn take_highest_level(&self) {
        if let Err(error) = self.upgrade.raise(&self.links, PROTOCOL) {
            tracing::error!("{error}");
        }
    }
}
