//! Life of a link: coming up, its tasks, and its end.

pub(super) mod accept;
pub(super) mod dial;
mod strangers;

use crate::engine::reader::input::LaneError;
use crate::engine::{Engine, reader};
use crate::mesh::handshake::Peer;
use crate::mesh::link::{Incoming, Link};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tombolo_core::Event;

impl Engine {
    /// Adds a link whose lanes are all connected.
    ///
    /// If two processes dial each other at once, the lower incarnation decides which link stays, so
    /// that both ends choose the same. The lower process accepts no link beside one that it has
    /// dialled and confirmed. The higher process gives up its own link in that case. Neither
    /// confirms a link beside one that is up. So a link is replaced only after one end has lost it.
    fn link_up(self: &Arc<Self>, link: Link, incoming: Incoming, peer: Peer) {
        let Peer { address, members, level, profile, .. } = peer;
        if link.peer.started > tombolo_core::latest_believed_start(crate::clock::now()) {
            return self.admission.bar(&link.peer.name, "its start time is far in the future");
        }
        let linking = self.admission.gate().linking();
        if linking.has_confirmed(link.incarnation) && self.me().incarnation() < link.dialled_by {
            return;
        }
        if let Some(old) = self.mesh().link(link.incarnation) {
            if old.dialled_by < link.dialled_by {
                return;
            }
            self.end_link(&old, "a newer connection replaced it");
        }
        // The handshake may have begun before a drill cut the link.
        if self.life.has_ended() || self.admission.gate().is_cut(&link.peer.name) {
            return;
        }
        let link = Arc::new(link);
        tracing::info!(peer = link.peer.name, address, "linked");
        self.forget_name_refusal(Duration::ZERO);
        self.upgrade.follow(&self.links, level);
        let site = profile.site().to_owned();
        self.membership.set_profile(&link.peer.name, Some(profile));
        // Add the link to the mesh first, because the effects of `Linked` send messages on it.
        self.links.add(&link);
        self.upgrade.tell_releases(&link);
        // Before `Linked`, so that the peer knows the strict tables before it opens others.
        self.links.greet_strict(&link);
        self.handle(Event::Linked { peer: link.peer.clone(), site, members });
        drop(linking);
        self.spawn_link(&link, incoming);
    }

    fn spawn_link(self: &Arc<Self>, link: &Arc<Link>, incoming: Incoming) {
        // A task for each, because a reader may wait for a table or for the node machine.
        self.spawn_for(link, move |engine, link| async move {
            engine.judge_end(&link, &reader::run_data(&engine, &link, incoming.data).await)
        });
        self.spawn_for(link, move |engine, link| async move {
            engine.judge_end(&link, &reader::run_control(&engine, &link, incoming.control).await)
        });
        self.spawn_for(link, move |engine, link| async move {
            engine.judge_end(&link, &reader::run_topics(&engine, &link, incoming.topics).await)
        });
        self.spawn_for(link, move |engine, link| async move {
            engine.mesh().resume_flushes(&link).await;
            "a write to the connection failed".to_owned()
        });
        let engine = Arc::clone(self);
        let asked = Arc::clone(link);
        self.life.runtime().spawn(async move {
            let answers = engine.links.answer_dumps(&engine.tables, &asked);
            asked.closed.run_until_cancelled(answers).await;
        });
    }

    /// Runs a task for as long as the link is up. The link ends with the task, which returns why.
    fn spawn_for<F: Future<Output = String> + Send + 'static>(
        self: &Arc<Self>,
        link: &Arc<Link>,
        task: impl FnOnce(Arc<Engine>, Arc<Link>) -> F,
    ) {
        let task = task(Arc::clone(self), Arc::clone(link));
        let engine = Arc::clone(self);
        let link = Arc::clone(link);
        self.life.runtime().spawn(async move {
            // However this task ends, even by a panic, the other tasks of the link end with it.
            let _closes = link.closed.clone().drop_guard();
            let ended = tokio::select! {
                // Check for closing first, so that a resulting read error is not reported as the
                // cause.
                biased;
                () = link.closed.cancelled() => "the link was closed".to_owned(),
                () = engine.life.ended() => "this node is shutting down".to_owned(),
                why = task => why,
            };
            engine.link_down(&link, &ended);
        });
    }

    /// Bans the peer for a while if it caused the link to end. Returns the reason why the link
    /// ended.
    fn judge_end(&self, link: &Link, error: &LaneError) -> String {
        let why = error.to_string();
        if error.is_fault() {
            self.admission.bar(&link.peer.name, &why);
        } else if matches!(error, LaneError::Forged(_)) {
            self.admission.refused(&link.peer.name, &why);
        }
        why
    }

    /// Ends a link, unless another has replaced it already.
    pub(super) fn link_down(self: &Arc<Self>, link: &Arc<Link>, why: &str) {
        let _linking = self.admission.gate().linking();
        let known = self.mesh().link(link.incarnation);
        if known.is_some_and(|known| Arc::ptr_eq(&known, link)) {
            self.end_link(link, why);
        }
    }

    /// Ends the link with a peer, and refuses new ones.
    pub(crate) fn cut(self: &Arc<Self>, peer: &str) {
        // Record the cut before closing the link, or the two nodes would link again at once.
        self.admission.gate().cut(peer);
        if let Some(link) = self.mesh().named(peer) {
            self.link_down(&link, "fault injection cut the link");
        }
    }

    /// Tells the node machine that its name is free, if the last refusal is at least `ago` old.
    pub(super) fn forget_name_refusal(self: &Arc<Self>, ago: Duration) {
        if self.admission.forget_name_refusals(ago) {
            self.handle(Event::NameTaken { taken: false });
        }
    }

    fn end_link(self: &Arc<Self>, link: &Arc<Link>, why: &str) {
        let why = link.explain(why, self.links.timeouts().node_timeout);
        tracing::info!(peer = link.peer.name, why, "the link is down");
        self.membership.downs().link_ended(
            &link.peer.name,
            &why,
            link.counters.fresh.load(Relaxed),
        );
        // The link may have made this node sure since the last tick.
        self.membership.check_unsure(&self.driver);
        self.links.remove(link);
        // A stopping node skips `Unlinked`. The event would drop the peer's progress, which is
        // still needed to tell waiting writers which peers have their writes.
        if !self.mesh().has_ended() {
            let closed =
                link.data.is_closed() || link.control.is_closed() || link.topics.is_closed();
            self.handle(Event::Unlinked { peer: link.peer.clone(), closed });
            self.membership.peer_lost().notify_waiters();
        }
    }
}
