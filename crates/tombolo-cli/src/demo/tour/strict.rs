use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use tombolo::Status;
use tombolo::status::StrictStatus;

use super::split;
use super::stage::{Tour, print_step, table};
use super::story::Op;
use crate::client::Reply;
use crate::text::measured;

/// The strict table.
const LOCKS: &str = "locks";
const LOCK: &str = "lock:payroll";
const SESSION: &str = "session:ada";

/// Step 9: a node that is cut off goes on with sessions, and refuses a lock of a strict table.
pub(super) fn refuse_strict_lock(tour: &mut Tour<'_>) -> Result<()> {
    create_strict_table(tour)?;
    let alone = tour.name(0).to_owned();
    split::partition_at(tour, 1)?;
    print_step(format!("{alone} | {}: cut", tour.names(1..tour.count())));
    let took = tour.execute(0, SESSION, Op::Set("signed in"))?;
    print_step(format!("SET {SESSION} on {alone}, in an ordered table: OK in {}", measured(took)));

    // Two nodes have no majority on either side.
    let holder = if tour.count() > 2 { Some(lock_in_majority(tour)?) } else { None };
    tour.wait_until("missing majority", |statuses| {
        strict_group_is(&statuses[0], |it| it.unavailable.is_some())
    })?;
    match lock(tour, 0)? {
        Reply::Error(error) if error.starts_with("TRYAGAIN") => {
            print_step(format!("SET {LOCK} NX on {alone} is refused: {error}"));
        }
        other => bail!("SET {LOCK} NX on {alone}: {other:?}, though it has no majority"),
    }

    tour.heal()?;
    tour.cluster.wait_until_healthy("healthy cluster")?;
    tour.wait_for_value("default", SESSION, Some("signed in"))?;
    tour.wait_for_value(LOCKS, LOCK, holder.as_deref())?;
    let holder = holder.as_deref().unwrap_or("nobody");
    print_step(format!(
        "healed: every node has the session, and says that {holder} holds the lock"
    ));
    Ok(())
}

fn create_strict_table(tour: &mut Tour<'_>) -> Result<()> {
    let body = json!({ "name": LOCKS, "consistency": "strict" });
    tour.api(0).post("tables/create", &body).context("cannot create the strict table")?;
    tour.wait_until("strict table on every node", |statuses| {
        statuses.iter().all(|status| table(status, LOCKS).is_some_and(|table| table.writable))
    })?;
    // The first request founds the group.
    tour.wait_for_value(LOCKS, LOCK, None)?;
    let voters = tour.count().min(3);
    tour.wait_until("voters", |statuses| {
        statuses.iter().all(|status| strict_group_is(status, |it| it.voters().count() >= voters))
    })?;
    print_step(format!(
        "tombolo create {LOCKS} --consistency strict: a majority has each write on disk"
    ));
    Ok(())
}

/// Takes the lock on the last node, once its side has a leader. Returns the node's name.
fn lock_in_majority(tour: &mut Tour<'_>) -> Result<String> {
    let last = tour.count() - 1;
    tour.wait_until("leader of the majority", |statuses| {
        strict_group_is(&statuses[last], |it| {
            it.leader.as_ref().is_some_and(|name| *name != statuses[0].name)
        })
    })?;
    let name = tour.name(last);
    let reply = lock(tour, last)?;
    ensure!(reply == Reply::Simple("OK".to_owned()), "SET {LOCK} NX on {name}: {reply:?}");
    print_step(format!("SET {LOCK} NX on {name}, which has a majority: OK"));
    Ok(name.to_owned())
}

fn lock(tour: &Tour<'_>, node: usize) -> Result<Reply> {
    let commands = [vec!["SELECT", LOCKS], vec!["SET", LOCK, tour.name(node), "NX"]];
    tour.redis(node)?.pipeline(&commands)?.pop().context("no reply")
}

/// True if the node knows the group of the strict tables, and `holds` is true for it.
fn strict_group_is(status: &Status, condition: impl FnOnce(&StrictStatus) -> bool) -> bool {
    status.strict.as_ref().is_some_and(condition)
}
