//! The keys that the scripts of a client with a cache read.

use std::collections::{BTreeSet, HashMap};

use tombolo_node::KeyWatch;
use tombolo_redis::Notes;
use tombolo_redis::protocol::Args;
use tombolo_redis::spec::{Done, Run, Spec};

use crate::resp::session::Session;
use crate::resp::session::watches::WATCH;

/// The keys that scripts name. Only the end of a script reveals which keys it has read, so these
/// are watched meanwhile.
#[derive(Default)]
pub(crate) struct Declared {
    watches: HashMap<Vec<u8>, KeyWatch>,
    /// Memory of the watches, in bytes.
    held: usize,
}

impl Declared {
    /// Watches the keys of a command that is about to run, if it is a script whose result the
    /// client caches.
    pub(crate) fn add(&mut self, session: &mut Session, spec: &Spec, args: Args<'_>) -> Done {
        let caches = session.tracking.as_ref().is_some_and(|tracking| tracking.caches());
        if !caches || !matches!(spec.run, Run::Script(_)) {
            return Ok(());
        }
        self.held += spec.keys_of(args).map(|key| 3 * key.len() + WATCH).sum::<usize>();
        session.hold(args.size() + self.held)?;
        for key in spec.keys_of(args) {
            self.watches.entry(key.to_vec()).or_insert_with(|| session.table.watch_keys([key]));
        }
        Ok(())
    }

    /// Tracks the keys that the scripts have read. One that they did not name may have changed
    /// unseen, so it is invalidated at once.
    pub(crate) fn track(self, session: &mut Session, notes: &Notes) {
        let Some(tracking) = &mut session.tracking else { return };
        for key in notes.read.iter().collect::<BTreeSet<_>>() {
            tracking.has_read(key, || self.watches.get(key).is_none_or(KeyWatch::has_changed));
        }
    }
}
