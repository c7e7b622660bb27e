//! The work that a member of the group does by the clock, and the further work of its leader.

use super::catalog::{Catalog, Change};
use super::serving::{ServingAnnouncement, TICK};
use super::state::{Message, Strict, clocks, encode};
use super::timeline::Told;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tombolo_platform::task;

/// Time after which the leader ends a reservation. Its asker is gone then.
const LAPSE: Duration = Duration::from_secs(15);

/// Number of absent nodes whose seats the catalog keeps.
const ABSENT: usize = 256;

/// The state of the leader's work.
#[derive(Default)]
struct Leading {
    /// The entry that is on its way.
    proposing: Option<JoinHandle<()>>,
    /// The time at which this leader first saw each reservation.
    reserved: BTreeMap<u64, Instant>,
}

impl Strict {
    /// Never returns.
    pub(super) async fn do_duties(self: Arc<Self>) {
        let mut leaders = self.group.leader();
        let mut shown = self.shown.subscribe();
        let mut leading = Leading::default();
        let mut announcement = ServingAnnouncement::default();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_member = self.group.is_bound() || self.has_tables();
            tokio::select! {
                _ = leaders.changed() => {}
                _ = shown.changed() => {}
                _ = ticks.tick(), if is_member => self.look_for_leader(),
            }
            announcement.update(&self);
            if self.outage().is_some() {
                self.failing.notify_waiters();
            }
            let time = self.time();
            // A node without rounds must also see its clock leave and come back.
            self.doubts_offset();
            let leader = leaders.borrow_and_update().clone();
            let catalog = self.catalog.load_full();
            match leader {
                None => self.timeline.lock().wait(),
                Some(leader) if leader.tenure.is_some() => self.lead(&mut leading, time),
                Some(leader) if catalog.is_some() => {
                    let link = self.engine.mesh().named(&leader.name);
                    link.inspect(|link| link.send_strict(true, &[&encode(&Message::Time(time))]));
                }
                Some(_) => {}
            }
            let seat = self.group.seat_as_learner().filter(|_| self.is_current());
            if catalog
                .zip(seat)
                .is_some_and(|(catalog, seat)| catalog.facts.retired.contains(&seat))
            {
                self.removed.cancel();
            }
        }
    }

    /// Returns the names of the other voters.
    fn other_voters(&self) -> Vec<String> {
        let status = self.group.status().unwrap_or_default();
        let names = status.voters().map(|voter| voter.name.clone());
        names.filter(|name| *name != self.engine.me().name).collect()
    }

    pub(super) fn hear_time(&self, name: &str, told: Told) {
        let others = self.other_voters();
        let mut timeline = self.timeline.lock();
        timeline.hear(name, told);
        timeline.count(&others);
        if others.iter().any(|other| other == name) {
            timeline.give_in(clocks(), self.offset());
        }
    }

    /// Proposes the next entry that is the leader's own concern, unless one is on its way.
    fn lead(self: &Arc<Self>, leading: &mut Leading, time: Told) {
        let catalog = self.catalog.load_full();
        let change = catalog.as_ref().and_then(|catalog| self.next_change(leading, catalog, time));
        if !self.is_current() || leading.proposing.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let strict = Arc::clone(self);
        // After an error a later tick decides anew.
        if let Some(change) = change {
            leading.proposing =
                Some(task::spawn(async move { _ = strict.change(change, TICK).await }));
        }
    }

    fn next_change(&self, leading: &mut Leading, catalog: &Catalog, time: Told) -> Option<Change> {
        let seats = Some(self.seats_to_log(catalog)).filter(|seats| *seats != catalog.facts.seats);
        let others = self.other_voters();
        let mut timeline = self.timeline.lock();
        timeline.keep_words_of(|name| self.engine.mesh().named(name).is_some());
        timeline.count(&others);
        let offset = timeline.agreed_offset(time, catalog.facts.offset, &others);
        let seen = |token: &u64| {
            (*token, leading.reserved.get(token).copied().unwrap_or_else(Instant::now))
        };
        leading.reserved = catalog.facts.reserved.keys().map(seen).collect();
        let lapsed = leading.reserved.iter().find(|(_, since)| since.elapsed() >= LAPSE);
        let release = lapsed.map(|(token, _)| Change::Release(*token));
        offset.map(Change::Offset).or(release).or(seats.map(Change::Seats))
    }

    /// Returns the seats of the group, and the logged ones of known nodes that have none there.
    fn seats_to_log(&self, catalog: &Catalog) -> BTreeMap<u64, String> {
        let present = self.group.seats();
        let mut seats = catalog.facts.seats.clone();
        seats.retain(|_, name| !present.values().any(|other| other == name));
        if !seats.is_empty() {
            let node = self.engine.driver().lock_for(None);
            let mut room = 0..ABSENT;
            seats.retain(|_, name| node.members().knows_name(name) && room.next().is_some());
        }
        seats.extend(present);
        seats
    }
}
