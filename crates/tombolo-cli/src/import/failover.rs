//! Signs that clients write, or will soon write, to another server than the source.
//!
//! Those writes never reach the import. The source need not know of them: a paused primary answers
//! no Sentinel, so they promote a replica, and cannot tell the primary.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use super::replies;
use super::source::Source;
use crate::client::Reply;
use crate::progress::say;

/// Time between two looks at the source.
const INTERVAL: Duration = Duration::from_secs(1);

/// Counts the subscribers of the channel on which each Sentinel listens for the others.
const COUNT_SENTINELS: [&str; 3] = ["PUBSUB", "NUMSUB", "__sentinel__:hello"];

/// A reason why the clients must not move now.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(super) enum Danger {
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
    Silent(String),
}

type Verdict = Result<(), Danger>;

/// A thread that warns of each new danger, until this is dropped.
pub(super) struct FailoverWatch {
    questions: Sender<Sender<Verdict>>,
    changes: Receiver<Verdict>,
    is_safe: bool,
}

impl FailoverWatch {
    /// Returns after the first look, so that its warning comes before anything is written.
    pub(super) fn start(source: Source) -> FailoverWatch {
        let servers = Servers { source, replicas: BTreeSet::new() };
        let (questions, asked) = channel();
        let (changed, changes) = channel();
        thread::spawn(move || servers.watch(&asked, &changed));
        let mut watch = FailoverWatch { questions, changes, is_safe: false };
        watch.is_safe = watch.check().is_ok();
        watch
    }

    /// Looks at the servers now.
    pub(super) fn check(&self) -> Verdict {
        let (answer, answered) = channel();
        self.questions.send(answer).expect("the thread runs as long as it can be asked");
        answered.recv().expect("each question is answered")
    }

    /// Returns true if the latest look has found no danger.
    pub(super) fn is_safe(&mut self) -> bool {
        if let Some(verdict) = self.changes.try_iter().last() {
            self.is_safe = verdict.is_ok();
        }
        self.is_safe
    }
}

/// The source and its replicas.
struct Servers {
    source: Source,
    /// Addresses of the servers that are or were replicas of the source, and may still run.
    replicas: BTreeSet<String>,
}

impl Servers {
    fn watch(mut self, asked: &Receiver<Sender<Verdict>>, changed: &Sender<Verdict>) {
        let mut told = Ok(());
        loop {
            let asker = match asked.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                asker => asker.ok(),
            };
            let verdict = self.look();
            if verdict != told {
                match &verdict {
                    Ok(()) => say("safe to move the clients: the source is the primary, and no \
                                   Sentinel was detected"),
                    Err(danger) => say(format!("warning: {danger}")),
                }
                told = verdict.clone();
                // Without a receiver the import is ending.
                let _ = changed.send(verdict.clone());
            }
            if let Some(asker) = asker {
                let _ = asker.send(verdict);
            }
        }
    }

    fn look(&mut self) -> Verdict {
        let silent = |error: anyhow::Error| Danger::Silent(error.to_string());
        let info = self.source.call(&["INFO", "replication"]).map_err(silent)?;
        if let Some(primary) = replies::primary(&info) {
            // The address may have passed to the new primary, which only a new connection reaches.
            self.source = self.source.another();
            return Err(Danger::Replica(primary));
        }
        self.look_at_replicas(&info)?;
        // Each Sentinel subscribes. So a source without subscribers need not allow PUBSUB.
        let stats = self.source.call(&["INFO", "stats"]).map_err(silent)?;
        if replies::field(&stats, "pubsub_channels") == Some("0") {
            return Ok(());
        }
        let unknown = |error: anyhow::Error| Danger::UnknownSubscribers(error.to_string());
        match self.source.call(&COUNT_SENTINELS).map_err(unknown)?.elements() {
            [_, Reply::Integer(0)] => Ok(()),
            _ => Err(Danger::Sentinels),
        }
    }

    /// Asks each replica that has left the source for its role.
    fn look_at_replicas(&mut self, of_source: &Reply) -> Verdict {
        let present: BTreeSet<String> = replies::replicas(of_source).collect();
        let gone = &self.replicas - &present;
        self.replicas.extend(present);
        // A replica that has taken over the address of the source has the source's history.
        let is_another_primary = |info: &Reply| {
            let [own, other] = [of_source, info].map(|it| replies::field(it, "master_replid"));
            replies::field(info, "role") == Some("master") && own != other
        };
        for replica in gone {
            match self.source.neighbour(&replica).call(&["INFO", "replication"]) {
                Ok(info) if is_another_primary(&info) => return Err(Danger::Promoted(replica)),
                Ok(_) => {}
                Err(error) => {
                    say(format!(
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
