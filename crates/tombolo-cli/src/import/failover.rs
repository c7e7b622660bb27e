//! Detects that clients write, or may soon write, to another server than the source.
//!
//! To finish a migration, the operator pauses the source with `CLIENT PAUSE`, and moves the clients
//! to Tombolo. If Sentinels watch the source, they take the pause for a failure, and promote a
//! replica. Clients then write to that replica, and the import never sees those writes. The paused
//! source does not know about the failover either.
//!
//! [`FailoverWatch`] therefore polls the source on a thread, and warns of each [`FailoverRisk`].
//! The import checks once more before it reports success.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;

use super::replies;
use super::source::Source;
use crate::client::Reply;
use crate::progress::print_note;
use crate::timeouts::FAILOVER_CHECK_INTERVAL;

/// The command that counts Sentinels: each Sentinel subscribes to this channel to discover the
/// others.
const COUNT_SENTINELS: [&str; 3] = ["PUBSUB", "NUMSUB", "__sentinel__:hello"];

/// A reason why the operator must not move the clients to Tombolo now.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(super) enum FailoverRisk {
    #[error(
        "Sentinels watch the source. Stop all of them before CLIENT PAUSE: they would treat the \
         pause as a failure and promote a replica, whose writes would be lost"
    )]
    Sentinels,
    #[error(
        "Sentinels may watch the source, and must be stopped before CLIENT PAUSE. The import's \
         user needs the ACL permission +pubsub|numsub to tell them from other subscribers: {0}"
    )]
    UnknownSubscribers(String),
    #[error(
        "the source is not the primary, but a replica of {0}. Pausing the source would not stop \
         the writes. Make the source the primary, or import from {0}"
    )]
    Replica(String),
    #[error(
        "the replica {0} has become a primary, and its writes are not imported. If clients write \
         to it, import from {0}. Otherwise stop it, or make it a replica again"
    )]
    Promoted(String),
    #[error("the source does not reply, so another server may be the primary by now: {0}")]
    Unresponsive(String),
}

type CheckResult = Result<(), FailoverRisk>;

/// The handle of a thread that prints a warning for each new risk. Dropping the handle ends the
/// thread.
pub(super) struct FailoverWatch {
    requests: Sender<Sender<CheckResult>>,
    changes: Receiver<CheckResult>,
    is_safe: bool,
}

impl FailoverWatch {
    /// Starts the thread, and waits for its first check, so that a warning appears before anything
    /// is written.
    pub(super) fn start(source: Source) -> FailoverWatch {
        let probe = FailoverProbe { source, replicas: BTreeSet::new() };
        let (requests, received_requests) = channel();
        let (changed, changes) = channel();
        thread::spawn(move || probe.watch(&received_requests, &changed));
        let mut watch = FailoverWatch { requests, changes, is_safe: false };
        watch.is_safe = watch.check().is_ok();
        watch
    }

    /// Checks the source and its replicas now, and waits for the result.
    pub(super) fn check(&self) -> CheckResult {
        let (reply_sender, reply) = channel();
        self.requests.send(reply_sender).expect("the thread runs until this handle is dropped");
        reply.recv().expect("each request gets a reply")
    }

    /// Returns true if the latest check has found no risk. Does not block.
    pub(super) fn is_safe(&mut self) -> bool {
        if let Some(result) = self.changes.try_iter().last() {
            self.is_safe = result.is_ok();
        }
        self.is_safe
    }
}

/// The state of the thread that checks the source and its replicas.
struct FailoverProbe {
    source: Source,
    /// Addresses of the servers that are or were replicas of the source, and may still run.
    replicas: BTreeSet<String>,
}

impl FailoverProbe {
    fn watch(
        mut self,
        received_requests: &Receiver<Sender<CheckResult>>,
        changed: &Sender<CheckResult>,
    ) {
        let mut last_reported = Ok(());
        loop {
            let requester = match received_requests.recv_timeout(FAILOVER_CHECK_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                requester => requester.ok(),
            };
            let result = self.check_source();
            if result != last_reported {
                match &result {
                    Ok(()) => print_note(
                        "safe to move the clients: the source is the primary, and no \
                                   Sentinel was detected",
                    ),
                    Err(risk) => print_note(format!("warning: {risk}")),
                }
                last_reported = result.clone();
                // The send fails only if the import is ending.
                let _ = changed.send(result.clone());
            }
            if let Some(requester) = requester {
                let _ = requester.send(result);
            }
        }
    }

    fn check_source(&mut self) -> CheckResult {
        let unresponsive = |error: anyhow::Error| FailoverRisk::Unresponsive(error.to_string());
        let info = self.source.call(&["INFO", "replication"]).map_err(unresponsive)?;
        if let Some(primary) = replies::primary(&info) {
            // Reconnect, because the source's address may by now lead to the new primary.
            self.source = self.source.new_connection();
            return Err(FailoverRisk::Replica(primary));
        }
        self.check_replicas(&info)?;
        // Every Sentinel subscribes to a channel. Without any channel, skip `PUBSUB`, so that the
        // import's user does not need the permission for it.
        let stats = self.source.call(&["INFO", "stats"]).map_err(unresponsive)?;
        if replies::field(&stats, "pubsub_channels") == Some("0") {
            return Ok(());
        }
        let unknown = |error: anyhow::Error| FailoverRisk::UnknownSubscribers(error.to_string());
        match self.source.call(&COUNT_SENTINELS).map_err(unknown)?.elements() {
            [_, Reply::Integer(0)] => Ok(()),
            _ => Err(FailoverRisk::Sentinels),
        }
    }

    /// Checks whether a replica that has disconnected from the source has become a primary.
    fn check_replicas(&mut self, of_source: &Reply) -> CheckResult {
        let present: BTreeSet<String> = replies::replicas(of_source).collect();
        let gone = &self.replicas - &present;
        self.replicas.extend(present);
        // A promoted replica may have taken over the source's address. Both then report the same
        // replication id, and are the same server.
        let is_another_primary = |info: &Reply| {
            let [own, other] = [of_source, info].map(|it| replies::field(it, "master_replid"));
            replies::field(info, "role") == Some("master") && own != other
        };
        for replica in gone {
            match self.source.connection_to(&replica).call(&["INFO", "replication"]) {
                Ok(info) if is_another_primary(&info) => {
                    return Err(FailoverRisk::Promoted(replica));
                }
                Ok(_) => {}
                Err(error) => {
                    print_note(format!(
                        "warning: the replica {replica} has disconnected from the source, and \
                         cannot be reached. Make sure that it has not become the primary: {error}"
                    ));
                    self.replicas.remove(&replica);
                }
            }
        }
        Ok(())
    }
}
