//! Removing the records that name a node, when that node goes down.

use super::{Bag, Table, Write};
use crate::callback::departure::Departure;
use crate::engine::Engine;
use crate::handle::Handle;
use crate::model::error::WriteError;
use crate::model::receipt::Ack;
use crate::shared::SharedTable;
use crate::table::RawTable;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tombolo_core::{Evidence, MemberState, NodeId};

/// Time limit of one removal, and the pause before the next attempt.
const ATTEMPT: Duration = Duration::from_secs(1);

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// From now on, whenever a node goes down, removes the records that belong to it. `belongs`
    /// gets the name of that node, and each key and value. Call it once on every node.
    ///
    /// Records that the node wrote after it went down stay, also if it is back by then.
    ///
    /// In a split only the larger side removes, and of equal sides the one with the lowest name.
    /// The other side waits until the process has ended or is forgotten. So it harms nobody. But
    /// its own older records stay removed after the split: write them again at
    /// [`NodeEvent::NodeUp`](crate::NodeEvent::NodeUp). If each node writes its own records,
    /// [`OwnerDown::Hide`](crate::OwnerDown::Hide) is simpler, and brings them back by itself.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// // The key is the user, and the node that the user is connected to.
    /// let sessions = node.table::<(String, String), u32>("sessions").await?;
    /// sessions.remove_when_down(|node, (_user, home), _| home == node);
    /// # Ok(())
    /// # }
    /// ```
    pub fn remove_when_down(&self, belongs: impl Fn(&str, &K, &V) -> bool + Send + Sync + 'static) {
        Cleaner::start(self.raw(), move |raw, node| {
            let table = Table::<K, V>::new(raw, Ack::Local, ATTEMPT);
            // Compare the values, because a record may pass to another node meanwhile.
            table.remove_objects(table.iter().flatten().filter(|(key, it)| belongs(node, key, it)))
        });
    }
}

impl<K, V> Bag<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// As [`Table::remove_when_down`], for each object.
    pub fn remove_when_down(&self, belongs: impl Fn(&str, &K, &V) -> bool + Send + Sync + 'static) {
        Cleaner::start(self.raw(), move |raw, node| {
            let bag = Bag::<K, V>::new(raw, Ack::Local, ATTEMPT);
            bag.remove_objects(bag.iter().flatten().filter(|(key, it)| belongs(node, key, it)))
        });
    }
}

/// The clean-up of one table.
struct Cleaner<F> {
    engine: Arc<Engine>,
    /// Weak, so that the node still ends with the last handle of its program.
    handle: Weak<Handle>,
    table: Arc<SharedTable>,
    /// Returns the removal of the records of the named node.
    removal: F,
}

impl<F: Fn(RawTable, &str) -> Write + Send + Sync + 'static> Cleaner<F> {
    fn start(raw: &RawTable, removal: F) {
        let engine = Arc::clone(raw.engine());
        let table = Arc::clone(&raw.shared);
        let mut departures = engine.events.departures(table.running.clone());
        let handle = Arc::downgrade(&raw.handle);
        let cleaner = Arc::new(Cleaner { engine, handle, table, removal });
        raw.engine().spawn(async move {
            while let Some(departure) = departures.next().await {
                cleaner.engine.spawn(Arc::clone(&cleaner).run(departure));
            }
        });
    }

    async fn run(self: Arc<Self>, departure: Arc<Departure>) {
        if !self.stays_away(&departure.node).await {
            return;
        }
        while !self.table.running.is_cancelled() {
            let cleaner = Arc::clone(&self);
            let departure = Arc::clone(&departure);
            match tokio::task::spawn_blocking(move || cleaner.remove(&departure)).await {
                // The table is paused, or has no leader yet.
                Ok(Some(Err(error))) if !matches!(error, WriteError::Encode { .. }) => {
                    tokio::time::sleep(ATTEMPT).await;
                }
                _ => return,
            }
        }
    }

    /// Waits until this node may remove the records of `down`. Returns false if it is back first.
    async fn stays_away(&self, down: &NodeId) -> bool {
        // Counted only once: while a split heals, a majority is linked before the rest.
        let mut is_majority = None;
        loop {
            let found = {
                let node = self.engine.node.lock();
                let known = node.members().named(&down.name);
                known.filter(|known| known.member.id == *down).map(|it| (it.state, it.evidence))
            };
            match found {
                Some((MemberState::Up, _)) => return false,
                Some((MemberState::Down, seen))
                    if seen != Evidence::Refused && is_majority != Some(true) =>
                {
                    // The links to the other side of a split do not all end at the same moment.
                    tokio::time::sleep(ATTEMPT).await;
                    is_majority.get_or_insert_with(|| self.is_majority());
                }
                _ => return true,
            }
        }
    }

    /// Returns true if this node reaches most members, or half of them with the lowest name.
    fn is_majority(&self) -> bool {
        let others = self.engine.other_members();
        let (near, far): (Vec<_>, Vec<_>) =
            others.iter().partition(|(id, _)| self.engine.mesh.link(*id).is_some());
        let lowest =
            near.iter().map(|(_, name)| &name[..]).fold(&self.engine.me.name[..], Ord::min);
        let has_lowest = far.iter().all(|(_, name)| lowest < &name[..]);
        (near.len() + 1, has_lowest) > (far.len(), false)
    }

    /// Makes one attempt. `None` if the node has ended, or the program's function has panicked.
    fn remove(&self, departure: &Arc<Departure>) -> Option<Result<(), WriteError>> {
        let raw = RawTable::new(Arc::clone(&self.table), self.handle.upgrade()?);
        let find = || (self.removal)(raw, &departure.node.name);
        let removal =
            self.engine.tasks.call("remove_when_down", Some(&self.table.name), find).ok()?;
        let done = departure.during(|| self.engine.runtime.block_on(removal.timeout(ATTEMPT)));
        Some(done.map(drop))
    }
}
