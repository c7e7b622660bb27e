//! The checks of the database after everything has healed and settled.

use crate::model::{Content, Type};
use crate::violation::Checked;
use crate::world::World;
use tombolo_core::Consistency;
use tombolo_data::time::millis_at;
use tombolo_data::{Aspect, CollectionType, Subject};

impl World {
    /// Checks that all nodes show the same, that the merge rules allow it, and that nothing else is
    /// left.
    pub(crate) fn check_database_at_end(&mut self) -> Checked {
        let time = self.clients.latest;
        let alive = self.alive();
        let first = self.shown_at(alive[0], time).content;
        for process in alive {
            let shown = self.shown_at(process, time).content;
            if shown != first {
                let text = format!("shows {shown:?}, and another node {first:?}");
                return Err(self.broken(process, "the same view", text));
            }
            self.check_shown(process, time)?;
        }
        let is_ordered = self.config.tables[0].consistency == Consistency::Ordered;
        let forked = self.clients.workload.keys().find(|key| self.clients.history.has_forked(key));
        if let Some(key) = forked.filter(|_| self.config.calm && is_ordered) {
            let text = format!("a writer of {key} lacked an earlier write");
            return Err(self.broken(0, "the leader orders every write", text));
        }
        self.check_leftovers()
    }

    /// Tests if every write can become stable, which upkeep waits for. It cannot while a member is
    /// down, or if it follows one that was lost with its process.
    fn is_upkeep_due(&self) -> bool {
        let alive = self.alive();
        let mut is_covered = true;
        self.procs[alive[0]].look(self.database(), |t| {
            t.store()
                .each(&mut |_, entry| is_covered &= t.seen_of(entry.dot.origin) >= entry.dot.seq);
        });
        is_covered && alive.len() == self.config.nodes
    }

    /// Checks that every record is a part of what readers see. Only a deadline that lies ahead may
    /// stay without its collection.
    pub(crate) fn check_leftovers(&self) -> Checked {
        if !self.is_upkeep_due() {
            return Ok(());
        }
        let process = self.alive()[0];
        let time = self.clients.latest;
        let shown = self.shown_at(process, time).content;
        let mut left = None;
        let mut elements = 0;
        self.procs[process].look(self.database(), |t| {
            t.store().each(&mut |record, entry| {
                let subject = Subject::of(record);
                elements +=
                    usize::from(matches!(subject.aspect, Aspect::Member(CollectionType::List, _)));
                if entry.value.is_some_and(|value| !is_needed(subject, value, &shown, time)) {
                    left = Some(format!("{subject:?} {:?}", entry.dot));
                }
            });
        });
        let lists = shown.keys.values().filter(|item| item.of == Type::List);
        if elements != lists.map(|list| list.members.len()).sum::<usize>() {
            left.get_or_insert_with(|| "an element of a list".to_string());
        }
        left.map_or(Ok(()), |left| {
            let text = format!("{left} is left beside {shown:?}");
            Err(self.broken(process, "nothing hidden is left", text))
        })
    }
}

fn is_needed(subject: Subject<'_>, value: &[u8], shown: &Content, time: u64) -> bool {
    let item = shown.keys.get(&*String::from_utf8_lossy(subject.key));
    let (of, name) = match subject.aspect {
        Aspect::Lifetime => return subject.expiry(value).is_some_and(|at| millis_at(at).0 > time),
        Aspect::String => (CollectionType::Counter, &[][..]),
        Aspect::Member(of, name) | Aspect::Increments(of, name) => (of, name),
    };
    // Both enums have the types in the same order.
    item.filter(|item| item.of as usize == of as usize && !subject.is_removal(value)).is_some_and(
        |item| item.of == Type::List || item.position(&String::from_utf8_lossy(name)).is_some(),
    )
}
