//! A connection that receives messages subscribes to more channels.
//!
//! A websocket server does so for each user who arrives. Meanwhile an idle follower is frozen, or
//! another site is far away. The messages of the old channel must keep flowing, and each new
//! subscription must be confirmed soon. With sites, "soon" is less than their round trip.

use super::super::seconds;
use super::{ORDERED, SceneRun, ZONAL, any_of, must_call, probe_writes, set_distance};
use crate::client::{Client, number, text};
use crate::cluster::{Node, log_step_of};
use crate::report::{Action, Promise, Situation};
use crate::story::{cover, fail};
use crate::work::probes::{Probes, check_wait};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_cli::client::Reply;
use tombolo_world::chance::{self, one_of};
use tombolo_world::now;

/// Time for which new subscriptions are made. It outlasts the link to a frozen node.
const SUBSCRIBING_TIME: Duration = Duration::from_secs(5);

/// Time after the last subscription at which the subscriber stops waiting for confirmations.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);

impl SceneRun {
    pub(super) async fn subscribe(&mut self) {
        let cluster = self.director.cluster;
        let (mut near, far) = self.pick_site();
        let has_sites = !far.is_empty();
        let round_trip = chance::millis(150..400);
        set_distance(&near, &far, if self.is_control { Duration::ZERO } else { round_trip / 2 });
        // The first node leads, and a client may wait for a leader that fails.
        let follower =
            (!has_sites).then(|| near.remove(chance::within(1..near.len() as u64) as usize));
        let tables = self.create_tables(&[if has_sites { ZONAL } else { ORDERED }]).await;
        let mut subscriber = self.client(any_of(&near), &tables[0]).await;
        must_call(&mut subscriber, "SUBSCRIBE news").await;
        sleep(seconds(1)).await;
        let mut probes = Probes::new(cluster);
        probe_writes(&mut probes, &near, &tables);
        self.publish_times(&mut probes, any_of(&near), &tables[0]).await;
        if let Some(follower) = follower.filter(|_| !self.is_control) {
            self.director.inject_at(Action::Freeze, follower).await;
        }
        sleep(chance::millis(0..300)).await;
        let slowest = subscribe_repeatedly(&mut subscriber).await;
        if has_sites && slowest >= round_trip {
            let what = format!("SUBSCRIBE on {} takes {slowest:?}", subscriber.node.name());
            fail(Promise::LocalSpeed, format!("{what}, and the round trip {round_trip:?}"));
        }
        self.heal().await;
        probes.stop().await;
        cover(Situation::SubscriptionsChecked);
    }

    /// Keeps publishing the time of the run, in milliseconds.
    async fn publish_times(&self, probes: &mut Probes, node: &'static Node, table: &str) {
        let mut publisher = self.client(node, table).await;
        probes.repeat(async move || {
            let began = now();
            must_call(&mut publisher, &format!("PUBLISH news {}", began.as_millis())).await;
            check_wait(began, || format!("PUBLISH on {}", node.name()));
        });
    }
}

/// Subscribes to new channels without waiting for the confirmations, and checks the delay of all
/// that arrives. Returns the longest time that a confirmation took.
async fn subscribe_repeatedly(subscriber: &mut Client) -> Duration {
    let node = subscriber.node.name();
    let interval = Duration::from_millis(one_of([30, 100, 1_000]));
    log_step_of(&[subscriber.node], &format!("a subscriber adds a channel every {interval:?}"));
    let ends = now() + SUBSCRIBING_TIME;
    let mut next_subscription = now();
    let mut unconfirmed = VecDeque::new();
    let mut last_message = now();
    let mut slowest = Duration::ZERO;
    while now() < ends || !unconfirmed.is_empty() {
        if (next_subscription..ends).contains(&now()) {
            let subscribe = format!("SUBSCRIBE user:{}", chance::any());
            subscriber.send(&subscribe).await;
            unconfirmed.push_back(now());
            next_subscription = now() + interval;
        }
        let Ok(pushed) = subscriber.pushed(Duration::from_millis(10)).await else {
            fail(Promise::NoMessageLost, format!("{node} disconnects a healthy subscriber"));
        };
        match pushed.as_ref().map(Reply::elements) {
            Some([kind, _, time]) if text(kind) == "message" => {
                last_message = Duration::from_millis(number(time));
                check_wait(last_message, || format!("a message for a subscriber on {node}"));
            }
            Some(_) => {
                let sent = unconfirmed.pop_front().expect("each confirmation has a request");
                check_wait(sent, || format!("the confirmation of SUBSCRIBE on {node}"));
                slowest = slowest.max(now() - sent);
            }
            None if now() > ends + CONFIRMATION_TIMEOUT => {
                check_wait(unconfirmed[0], || format!("SUBSCRIBE on {node}, without a reply"));
            }
            None => {}
        }
    }
    check_wait(last_message, || format!("no further message for a subscriber on {node}"));
    slowest
}
