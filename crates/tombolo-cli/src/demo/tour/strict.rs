use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use tombolo_node::Status;
use tombolo_node::status::StrictStatus;

use super::split;
use super::stage::{Tour, table, tell};
use super::story::Op;
use crate::client::Reply;
use crate::text::measured;

/// The strict table.
const LOCKS: &str = "locks";
const LOCK: &str = "lock:payroll";
const SESSION: &str = "session:ada";

/// Step 9: a node that is cut off goes on with sessions, and refuses a lock of a strict table.
pub(super) fn run(tour: &mut Tour<'_>) -> Result<()> {
    declare(tour)?;
    let alone = tour.name(0).to_owned();
    split::sever(tour, 1)?;
    tell(format!("{alone} | {}: cut", tour.names(1..tour.count())));
    let took = tour.act(0, SESSION, Op::Set("signed in"))?;
    tell(format!("SET {SESSION} on {alone}, in an ordered table: OK in {}", measured(took)));

    // Two nodes have no majority on either side.
    let holder = if tour.count() > 2 { Some(lock_in_majority(tour)?) } else { None };
    tour.wait_until("missing majority", |views| group(&views[0], |it| it.unavailable.is_some()))?;
    match lock(tour, 0)? {
        Reply::Error(error) if error.starts_with("TRYAGAIN") => {
            tell(format!("SET {LOCK} NX on {alone} is refused: {error}"));
        }
        other => bail!("SET {LOCK} NX on {alone}: {other:?}, though it has no majority"),
    }

    tour.heal()?;
    tour.cluster.wait_until_whole("healthy cluster")?;
    tour.wait_for_value("default", SESSION, Some("signed in"))?;
    tour.wait_for_value(LOCKS, LOCK, holder.as_deref())?;
    let holder = holder.as_deref().unwrap_or("nobody");
    tell(format!("healed: every node has the session, and says that {holder} holds the lock"));
    Ok(())
}

fn declare(tour: &mut Tour<'_>) -> Result<()> {
    let body = json!({ "name": LOCKS, "consistency": "strict" });
    tour.api(0).post("tables/create", &body).context("cannot create the strict table")?;
    tour.wait_until("strict table on every node", |views| {
        views.iter().all(|view| table(view, LOCKS).is_some_and(|table| table.writable))
    })?;
    // The first request founds the group.
    tour.wait_for_value(LOCKS, LOCK, None)?;
    let voters = tour.count().min(3);
    tour.wait_until("voters", |views| {
        views.iter().all(|view| group(view, |it| it.voters().count() >= voters))
    })?;
    tell(format!("tombolo create {LOCKS} --consistency strict: a majority has each write on disk"));
    Ok(())
}

/// Takes the lock on the last node, once its side has a leader. Returns the node's name.
fn lock_in_majority(tour: &mut Tour<'_>) -> Result<String> {
    let last = tour.count() - 1;
    tour.wait_until("leader of the majority", |views| {
        group(&views[last], |it| it.leader.as_ref().is_some_and(|name| *name != views[0].name))
    })?;
    let name = tour.name(last);
    let reply = lock(tour, last)?;
    ensure!(reply == Reply::Simple("OK".to_owned()), "SET {LOCK} NX on {name}: {reply:?}");
    tell(format!("SET {LOCK} NX on {name}, which has a majority: OK"));
    Ok(name.to_owned())
}

fn lock(tour: &Tour<'_>, node: usize) -> Result<Reply> {
    let commands = [vec!["SELECT", LOCKS], vec!["SET", LOCK, tour.name(node), "NX"]];
    tour.redis(node)?.pipeline(&commands)?.pop().context("no reply")
}

/// True if the node knows the group of the strict tables, and `holds` is true for it.
fn group(view: &Status, holds: impl FnOnce(&StrictStatus) -> bool) -> bool {
    view.strict.as_ref().is_some_and(holds)
}
