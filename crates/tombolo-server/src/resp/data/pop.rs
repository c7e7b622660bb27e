//! The wait of a blocking command, such as BLPOP, between its attempts.

use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tombolo_data::Transaction;
use tombolo_node::{KeyWatch, RawTable};
use tombolo_redis::Ticket;
use tombolo_redis::protocol::{Args, Command, Failure};
use tombolo_redis::spec::Wait;

use super::claim::ClaimTimer;
use super::place::Place;
use crate::resp::clients::registry::Unblock;
use crate::resp::failure::{dropped, of_call};
use crate::resp::session::Session;

/// Memory of the place in the line for one key, beside three copies of the key, in bytes.
const PLACE: usize = 768;

/// A client's place in the line for some keys.
pub(crate) struct Pop {
    table: RawTable,
    /// The words of the command, as they are in every further attempt.
    command: Arc<Command>,
    keys: Range<usize>,
    may_succeed: fn(&mut Transaction<'_>, Args<'_>, Range<usize>) -> bool,
    watch: KeyWatch,
    /// `Some` if the command also claims idle entries.
    claim: Option<ClaimTimer>,
    /// The name of the line at each key, if the command competes with others.
    line: Option<Vec<u8>>,
    /// The place in the leader's lines, between two attempts.
    place: Option<Place>,
    deadline: Option<Instant>,
    unblocked: oneshot::Receiver<Unblock>,
}

impl Pop {
    /// Joins the line. An attempt must follow: an element that came before is not announced.
    /// Fails if the client has no room for its places.
    pub(crate) fn join(
        session: &mut Session,
        wait: Wait<'_>,
        args: Args<'_>,
    ) -> Result<Pop, Failure> {
        let watches = 1 + usize::from(wait.claim.is_some());
        session.hold(watches * (3 * args.size() + PLACE * wait.keys.len()))?;
        session.ticket = wait.line.map(|_| session.new_ticket());
        let table = session.table.clone();
        let watch_keys = || table.watch_keys(wait.keys.clone().map(|at| args.at(at)));
        let watch = watch_keys().in_line(wait.line);
        let claim = wait.claim.zip(wait.line);
        let claim = claim.map(|(claim, group)| ClaimTimer::new(claim, group, watch_keys()));
        let command = match wait.pin {
            Some(pin) => table.look(|at| pin(at, args)),
            None => args.from(0).collect(),
        };
        Ok(Pop {
            table,
            command: Arc::new(command),
            keys: wait.keys,
            may_succeed: wait.may_succeed,
            watch,
            claim,
            line: wait.line.map(<[u8]>::to_vec),
            place: None,
            deadline: wait.timeout.map(|timeout| Instant::now() + timeout),
            unblocked: session.client.expect_unblock(),
        })
    }

    /// The words for all further attempts.
    pub(crate) fn command(&self) -> Arc<Command> {
        Arc::clone(&self.command)
    }

    /// Takes the ticket of an attempt that has found nothing.
    pub(crate) fn take_place(&mut self, ticket: Option<Ticket>) {
        if let Some(ticket @ Ticket { rank: Some(rank), .. }) = ticket {
            self.watch.set_rank(rank);
            self.place = Some(Place::new(self.table.clone(), ticket));
        }
    }

    /// Notes that another attempt follows.
    pub(crate) fn attempts(&mut self) {
        self.place.take().into_iter().for_each(Place::hand_over);
    }

    /// Waits until another attempt may succeed. Returns false if the command's time is over.
    pub(crate) async fn wait(&mut self) -> Result<bool, Failure> {
        let deadline = self.deadline;
        let over = async {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => pending().await,
            }
        };
        let Pop { table, command, keys, may_succeed, watch, claim, line, place, .. } = self;
        let kept = async {
            let Some((place, line)) = place.as_ref().zip(line.as_ref()) else {
                return pending().await;
            };
            place
                .keep(|| keys.clone().map(|at| command.args().at(at).to_vec()).collect(), line)
                .await
        };
        let is_idle = async {
            match claim {
                Some(claim) => Box::pin(claim.due(table, command.args())).await,
                None => pending().await,
            }
        };
        let may_succeed = || table.look(|at| may_succeed(at, command.args(), keys.clone()));
        let arrived = async {
            let mut is_here = may_succeed();
            loop {
                watch.next_attempt(is_here).await;
                if table.is_withdrawn() {
                    return Err(dropped(table));
                }
                // Neither a string nor an element that is gone already is worth a way to the
                // leader.
                is_here = may_succeed();
                if is_here {
                    return Ok(());
                }
                // A node that has stopped announces arrivals without end.
                if let Some(outage) = table.outage() {
                    return Err(of_call(outage, Duration::ZERO));
                }
            }
        };
        tokio::select! {
            biased;
            unblock = &mut self.unblocked => match unblock {
                Ok(Unblock::WithError) => {
                    Err(Failure::other("UNBLOCKED client unblocked via CLIENT UNBLOCK"))
                }
                Ok(Unblock::AsTimeout) | Err(_) => Ok(false),
            },
            // The timeout comes first, so that elements which others take cannot put it off.
            () = over => Ok(false),
            arrived = arrived => arrived.map(|()| true),
            () = is_idle => Ok(true),
            never = kept => match never {},
            // Elements may arrive on the other nodes, so the client must go there.
            outage = table.next_outage() => Err(of_call(outage, Duration::ZERO)),
        }
    }
}
