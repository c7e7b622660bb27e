//! The scripts of the cluster, in a replicated table under their SHA1.

use std::time::{Duration, SystemTime};

use tombolo::raw::{RawTable, Value, cluster_time};
use tombolo::{Node, Receipt};
use tombolo_redis::lua;
use tombolo_redis::protocol::Failure;

use crate::resp::failure;
use crate::resp::own_tables::own_table;

/// Table of the scripts. Its keys are SHA1s in hexadecimal digits, and its values the texts.
const SCRIPTS: &str = "tombolo:scripts";

/// Maximum number of scripts that the cluster stores.
const MOST: usize = 10_000;

/// Time for which a script sent with EVAL is kept after its last use. Scripts from SCRIPT LOAD do
/// not expire.
const KEPT: Duration = Duration::from_secs(24 * 3600);

/// The scripts, as a node knows them.
pub(crate) struct Scripts<'n>(pub(crate) &'n Node);

impl Scripts<'_> {
    /// Number of scripts that the nodes keep.
    pub(crate) fn count(&self) -> usize {
        self.0.raw_table(SCRIPTS).map_or(0, |scripts| scripts.len())
    }

    pub(crate) fn find(&self, sha1: &[u8]) -> Option<Value> {
        self.0.raw_table(SCRIPTS)?.get(&sha1.to_ascii_lowercase())
    }

    /// Keeps a script for EVALSHA, on all nodes. Without an expiry it stays until SCRIPT FLUSH.
    pub(crate) async fn keep(
        &self,
        text: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(RawTable, Receipt), Failure> {
        let table = own_table(self.0, SCRIPTS).await?;
        let sha1 = lua::sha1_of(text);
        // Programs that put values into the text of a script would fill the memory of every node.
        if table.len() >= MOST && table.get(sha1.as_bytes()).is_none() {
            let text = "ERR too many scripts are loaded; pass values as arguments of one script, \
                        and drop the others with SCRIPT FLUSH";
            return Err(Failure::other(text));
        }
        let receipt = table.put(sha1.as_bytes(), text, expires).map_err(failure::of_write)?;
        Ok((table, receipt))
    }

    /// Keeps a script that came with EVAL, so that a client can use EVALSHA the next time.
    pub(crate) async fn note_use(&self, text: &[u8]) {
        let now = cluster_time();
        let is_fresh = self
            .find(lua::sha1_of(text).as_bytes())
            // Renew only after half of the lifetime: a write per call would cost more than most
            // scripts.
            .is_some_and(|known| known.expires().is_none_or(|expires| expires > now + KEPT / 2));
        if !is_fresh {
            // Ignore a failure: EVALSHA is then refused, and clients fall back to sending the whole
            // script.
            let _ = self.keep(text, Some(now + KEPT)).await;
        }
    }

    /// Forgets all scripts, on all nodes. Returns the write, if there were any.
    pub(crate) fn flush(&self) -> Result<Option<(RawTable, Receipt)>, Failure> {
        let Some(table) = self.0.raw_table(SCRIPTS) else { return Ok(None) };
        let mut names = Vec::new();
        table.for_each(|sha1, _| names.push(sha1.to_vec()));
        let batch = names.iter().fold(table.batch(), |batch, sha1| batch.delete(sha1));
        let receipt = batch.write().map_err(failure::of_write)?;
        Ok(receipt.map(|receipt| (table, receipt)))
    }
}
