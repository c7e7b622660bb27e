//! DEL and UNLINK of large collections.
//!
//! Each member needs its own write. A million writes in one step would stall the node for seconds,
//! and its peers would declare it down. So members are deleted in steps, and other clients are
//! served in between. The last step deletes whatever the key holds by then.

use tombolo::raw::Transaction;

use super::super::{
    super::{failure::Failure, parser::Args, reply::Reply, session::Session},
    pause,
    spec::Spec,
};

/// Number of members up to which a delete is one batch, so that no reader sees a part of it.
const LARGE: usize = 16_384;

/// Number of members that one step deletes.
pub(super) const STEP: usize = 256;

/// Returns true if a command deletes more members than one batch holds.
pub(super) fn is_large(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let sizes = args.from(1).map(|key| size(session, key));
    matches!(spec.name, "del" | "unlink") && sizes.sum::<usize>() > LARGE
}

fn size(session: &Session, key: &[u8]) -> usize {
    let found = session.table.collection(key);
    found.and_then(|found| Some(found.members()?.len())).unwrap_or(0)
}

pub(crate) async fn delete_in_steps(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let mut deleted = 0;
    for key in args.from(1) {
        let size = size(session, key);
        // Fix the number of steps now, so that the command ends even if other clients keep adding
        // members.
        let steps = if size > LARGE { size / STEP } else { 0 };
        for _ in 0..steps {
            step(session, key, delete_some).await?;
        }
        let had_rest = step(session, key, |at, key| Ok(at.delete(key)?)).await?;
        deleted += usize::from(had_rest || steps > 0);
    }
    reply.count(deleted);
    Ok(())
}

fn delete_some(at: &mut Transaction, key: &[u8]) -> Result<(), Failure> {
    let Some(found) = at.collection(key)? else { return Ok(()) };
    found.records().take(STEP).try_for_each(|(part, sum)| Ok(at.remove_part(part, sum)?))
}

/// Runs a transaction as soon as the table is not paused, and then lets other clients go on.
async fn step<R>(
    session: &mut Session,
    key: &[u8],
    run: fn(&mut Transaction, &[u8]) -> Result<R, Failure>,
) -> Result<R, Failure> {
    loop {
        pause::wait_for_end(session).await?;
        let done = session.table.transact(key, |at: &mut Transaction| {
            at.allow_batches();
            run(at, key)
        });
        let (receipt, result) = match done {
            // The table was paused again after the wait.
            Err(Failure::Paused) => continue,
            done => done?,
        };
        session.wrote(receipt);
        tokio::task::yield_now().await;
        return Ok(result);
    }
}
