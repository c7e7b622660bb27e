//! The wait of a blocking command, such as BLPOP, between its attempts.

use std::future::pending;

use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep_until};
use tombolo::raw::{KeyWatch, RawTable};
use tombolo_redis::protocol::{Args, Failure};
use tombolo_redis::spec::Wait;

use crate::collections::members;
use crate::resp::clients::registry::Unblock;
use crate::resp::failure::dropped;
use crate::resp::session::Session;

/// Memory of the place in the line for one key, beside two copies of the key, in bytes.
const PLACE: usize = 256;

/// A client's place in the line for some keys.
pub(crate) struct Pop {
    table: RawTable,
    keys: Vec<Vec<u8>>,
    watch: KeyWatch,
    deadline: Option<Instant>,
    unblocked: oneshot::Receiver<Unblock>,
}

impl Pop {
    /// Joins the line. An attempt must follow: an element that came before is not announced.
    /// Fails if the client has no room for its places.
    pub(crate) fn join(session: &mut Session, wait: Wait, args: Args<'_>) -> Result<Pop, Failure> {
        session.hold(2 * args.size() + PLACE * args.len())?;
        let keys: Vec<Vec<u8>> = wait.keys.map(|at| args.at(at).to_vec()).collect();
        Ok(Pop {
            table: session.table.clone(),
            watch: session.table.watch_keys(keys.iter().map(Vec::as_slice)),
            keys,
            deadline: wait.timeout.map(|timeout| Instant::now() + timeout),
            unblocked: session.client.expect_unblock(),
        })
    }

    /// Waits until another attempt may succeed. Returns false if the command's time is over.
    pub(crate) async fn wait(&mut self) -> Result<bool, Failure> {
        let over = async {
            match self.deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => pending().await,
            }
        };
        let arrived = async {
            loop {
                self.watch.arrival().await;
                if self.table.is_withdrawn() {
                    return Err(dropped(&self.table));
                }
                // Neither a string nor an element that is gone already is worth a way to the
                // leader.
                if self.keys.iter().any(|key| members(&self.table, key).is_some()) {
                    return Ok(());
                }
                // A node that has stopped announces arrivals without end.
                consume_budget().await;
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
        }
    }
}
