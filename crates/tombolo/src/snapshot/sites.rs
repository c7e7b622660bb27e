//! The sites of the members on disk. Without them, a node that starts while it is cut off could not
//! count the majority of its site.

use super::Keeper;
use crate::engine::Engine;
use tombolo_platform::disk;

/// Name of the file. Each line has the name of a member, a tab, and its site.
const FILE: &str = "sites";

impl Keeper {
    /// Writes the file if it has changed. A cluster without zones needs none.
    pub(super) fn save_sites(&self, engine: &Engine) {
        let sites = engine.membership().sites();
        let text: String = sites.iter().map(|(name, site)| format!("{name}\t{site}\n")).collect();
        let path = self.dir.join(FILE);
        let is_current = match disk::read_to_string(&path) {
            Ok(saved) => saved == text,
            Err(_) => sites.values().all(String::is_empty),
        };
        if !is_current && let Err(error) = disk::save(&path, text.as_bytes()) {
            tracing::warn!(%error, "cannot save the sites of the nodes in the data directory");
        }
    }

    /// Reads the file, if that is possible: each link tells the site of its peer anyway.
    pub(super) fn load_sites(&self, engine: &Engine) {
        let text = disk::read_to_string(self.dir.join(FILE)).unwrap_or_default();
        engine.membership().restore_sites(text.lines().filter_map(|line| line.split_once('\t')));
    }
}
