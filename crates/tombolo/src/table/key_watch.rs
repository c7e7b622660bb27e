//! Watched keys: the condition of a call, and the wait for an element.

use crate::model::debug_as;
use crate::shared::SharedTable;
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_data::{Reads, Watched};

/// Time that an element which this node has gets to reach the leader.
const AHEAD: Duration = Duration::from_millis(5);

/// Some keys of a table, watched for changes as with WATCH in Redis; from [`RawTable::watch_keys`].
///
/// Its methods and its drop take the table's lock for a moment. So do not use it inside a
/// transaction of the same table.
pub struct KeyWatch {
    /// The keys, by the fragment that has them.
    parts: Vec<(Arc<SharedTable>, Watched)>,
    /// The client's place in the lines of the keys, once it has waited.
    place: Option<Arc<Notify>>,
}

debug_as!(KeyWatch, watch, is_in_line: watch.place.is_some());

impl RawTable {
    /// Begins to watch keys. Pass the watch to [`RawTable::call`], to have the call refused if one
    /// of them has changed since.
    ///
    /// Every write counts, and so does an expiry, even if the key ends up as it was. In an
    /// `eventual` table, writes that have reached neither this node nor the leader are missed.
    pub fn watch_keys<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> KeyWatch {
        let mut keys: Vec<_> = keys.into_iter().map(|key| (self.part_of_key(key), key)).collect();
        keys.sort_by_key(|(part, _)| part.fragment);
        let parts = keys.chunk_by(|one, next| one.0.fragment == next.0.fragment).map(|some| {
            let part = Arc::clone(some[0].0);
            let keys = some.iter().map(|(_, key)| *key);
            let watched =
                part.watching(|table, _| Watched::new(table, &part.records, keys, part.now()));
            (part, watched)
        });
        KeyWatch { parts: parts.collect(), place: None }
    }
}

impl KeyWatch {
    /// Returns true if this node knows that one of the keys has changed or expired.
    pub fn has_changed(&self) -> bool {
        self.condition().is_none()
    }

    /// Returns what the leader must find unchanged. `None` if this node knows of a change.
    pub(crate) fn condition(&self) -> Option<Reads> {
        self.parts.iter().try_fold(Reads::default(), |all, (part, watched)| {
            let own = part.watching(|table, _| watched.condition(table, &part.records, part.now()));
            Some(all.and(own?))
        })
    }

    /// Waits until a value or a member may have arrived under one of the keys, or the table is
    /// dropped. What has arrived since the watch began, or since the last call, counts.
    ///
    /// Of several watches that wait for a key, only the one that has waited longest is woken. The
    /// next is woken when that one is dropped.
    pub async fn arrival(&mut self) {
        let parts = &self.parts;
        let place = self.place.get_or_insert_with(|| {
            let place = Arc::new(Notify::new());
            for (part, watched) in parts {
                part.watching(|table, lines| {
                    watched.keys().for_each(|key| lines.join(key, &place));
                    if watched.has_arrivals(table) {
                        place.notify_one();
                    }
                });
            }
            place
        });
        let Some((part, _)) = parts.first() else { return std::future::pending().await };
        let arrival = part.running.run_until_cancelled(place.notified());
        // In an eventual table an element can be here before the leader has it.
        let may_be_ahead = parts.iter().any(|(part, watched)| {
            !part.rules().is_ordered && watched.keys().any(|key| part.look(|at| at.exists(key)))
        });
        if may_be_ahead {
            let _ = tokio::time::timeout(AHEAD, arrival).await;
        } else {
            arrival.await;
        }
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        for (part, watched) in &self.parts {
            part.watching(|table, lines| {
                watched.end(table);
                if let Some(place) = &self.place {
                    watched.keys().for_each(|key| lines.leave(key, place));
                }
            });
        }
    }
}
