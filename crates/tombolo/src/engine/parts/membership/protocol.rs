//! Steps and timers of the membership protocol.

use super::{Membership, Timers};
use crate::engine::parts::links::Links;
use crate::swim::{Output, Swim, SwimError, Token};
use std::collections::BTreeMap;
use tokio::time::Instant;
use tombolo_core::{Event, Message};

impl Membership {
    /// Runs a step of the protocol and carries out its outputs. `report` hands news of a member to
    /// the node machine.
    pub(in crate::engine) fn step(
        &self,
        links: &Links,
        report: impl Fn(Event),
        step: impl FnOnce(&mut Swim) -> Result<(), SwimError>,
    ) {
        // The lock is released before the outputs are carried out, because these take the node's
        // lock.
        let (result, outputs) = {
            let mut swim = self.swim.lock();
            let result = step(&mut swim);
            (result, swim.outputs().collect::<Vec<_>>())
        };
        match result {
            Ok(()) => {}
            Err(error) => tracing::debug!(%error, "the membership protocol refused an input"),
        }
        for output in outputs {
            match output {
                Output::Send { to, data } => {
                    if let Some(link) = links.mesh().named(&to) {
                        link.send(&Message::Swim(data));
                        link.flush_control();
                    }
                }
                Output::Timer { after, token } => {
                    // Sending fails only after the end of the node, when no timer is needed.
                    let _ = self.swim_timers.send((Instant::now() + after, token));
                }
                Output::Heard { id, address, up } => {
                    tracing::info!(member = id.name, up, "the membership protocol has news");
                    report(Event::Heard { id, address, up });
                }
            }
        }
    }

    /// Hands a packet of a peer to the protocol. Returns the violation, if the packet has one.
    pub(in crate::engine) fn receive(
        &self,
        links: &Links,
        report: impl Fn(Event),
        packet: &[u8],
    ) -> Result<(), String> {
        // `step` logs every error. Only a protocol violation ends the link.
        let mut fault = None;
        self.step(links, report, |swim| {
            let received = swim.received(packet);
            fault = received.as_ref().err().filter(|it| it.is_fault()).map(ToString::to_string);
            received
        });
        fault.map_or(Ok(()), Err)
    }

    /// Gives the protocol its timers back, in the order in which they are due.
    pub(in crate::engine) async fn run_timers(
        &self,
        links: &Links,
        report: impl Fn(Event),
        mut timers: Timers,
    ) {
        // Several timers may be due at one instant. The number tells them apart.
        let mut waiting: BTreeMap<(Instant, u64), Token> = BTreeMap::new();
        let mut count = 0;
        loop {
            let next = waiting.keys().next().map(|(due, _)| *due);
            let due = async {
                match next {
                    Some(due) => tokio::time::sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                timer = timers.recv() => {
                    let Some((due, token)) = timer else { return };
                    count += 1;
                    waiting.insert((due, count), token);
                }
                () = due => {
                    let Some(((due, number), token)) = waiting.pop_first() else { continue };
                    let suspect = token.suspect().and_then(|name| links.mesh().named(name));
                    // A busy peer objects to the suspicion as soon as it reads again.
                    if suspect.is_some_and(|link| link.excuse.holds()) {
                        waiting.insert((Instant::now() + links.detector().beat(), number), token);
                    } else {
                        self.step(links, &report, |swim| swim.timer(token, due.elapsed()));
                    }
                }
            }
        }
    }
}
