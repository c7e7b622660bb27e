use anyhow::{Context, Result};
use serde_json::json;
use tombolo_node::Status;
use tombolo_server::http::view::ConflictsView;

use super::policies::{CASES, Case, KEY};
use super::stage::{Tour, table, tell};
use crate::conflicts::render;
use crate::terminal::{Page, print_line, wants_colours};

/// The table that keeps the newest value.
const BY_TIME: &Case = &CASES[0];
/// The table that waits for an operator's decision.
const BY_HAND: &Case = &CASES[1];

/// Step 7: the conflict ledger, a resolution, and an undo.
pub(super) fn run(tour: &mut Tour<'_>) -> Result<()> {
    tour.wait_until("alarm on every node", |views| unresolved(views).all(|count| count == 1))?;
    tour.wait_until("entry of what the newest value replaced", |views| {
        let noted = |view| table(view, BY_TIME.table).is_some_and(|it| it.conflict_log.noted > 0);
        // A node that syncs after the merge never meets the value that lost.
        views.iter().any(noted)
    })?;
    let view: ConflictsView = tour.api(0).get("conflicts")?;
    let text = render(&view, std::time::SystemTime::now(), "", wants_colours());
    tell(format!("tombolo conflicts, on {}:", tour.name(0)));
    Page::new(false).gap().add("     ", &text).print();
    resolve(tour, &view)?;
    undo(tour)
}

/// The number of unresolved keys on every node, in the table that waits for a decision.
fn unresolved(views: &[Status]) -> impl Iterator<Item = usize> {
    // A node that lacks the table must not be mistaken for one without conflicts.
    views
        .iter()
        .map(|view| table(view, BY_HAND.table).map_or(usize::MAX, |it| it.conflict_log.unresolved))
}

/// Resolves the conflict with the value that is not shown now, which makes the change visible.
fn resolve(tour: &mut Tour<'_>, view: &ConflictsView) -> Result<()> {
    let [wanted, _] = BY_HAND.sides;
    let waits =
        view.unresolved.iter().find(|one| one.table == BY_HAND.table && one.key == KEY.as_bytes());
    let waits = waits.context("the unresolved key is not listed")?;
    let sibling = waits.siblings.iter().find(|one| one.value.as_deref() == Some(wanted.as_bytes()));
    let dot = &sibling.with_context(|| format!("no sibling holds {wanted}"))?.dot;
    let body = json!({ "table": BY_HAND.table, "key": KEY, "take": dot });
    tour.api(0).post("conflicts/resolve", &body).context("resolve")?;
    tour.wait_for_value(BY_HAND.table, KEY, Some(wanted))?;
    tour.wait_until("end of the alarm", |views| unresolved(views).all(|count| count == 0))?;
    print_line("");
    tell(format!(
        "tombolo resolve {} {KEY} --take {dot}: {wanted} on every node, and the conflict is \
         resolved",
        BY_HAND.table
    ));
    Ok(())
}

/// Restores the value that the policy `newest` discarded.
fn undo(tour: &mut Tour<'_>) -> Result<()> {
    let [lost, _] = BY_TIME.sides;
    let mut found = None;
    // Each ledger has only what its own node discarded. So the ledgers of all nodes are searched.
    for node in 0..tour.count() {
        let view: ConflictsView = tour.api(node).get("conflicts")?;
        let entry = view.conflicts.into_iter().find(|one| {
            let holds = |value: &Option<Vec<u8>>| value.as_deref() == Some(lost.as_bytes());
            one.table == BY_TIME.table && one.lost.iter().any(|event| holds(&event.value))
        });
        found = found.or(entry.map(|entry| (node, entry.id)));
    }
    let (node, id) = found.with_context(|| {
        format!("no conflict log has an entry of table {} that lost {lost}", BY_TIME.table)
    })?;
    tour.api(node)
        .post("conflicts/undo", &json!({ "id": id, "table": BY_TIME.table }))
        .context("undo")?;
    tour.wait_for_value(BY_TIME.table, KEY, Some(lost))?;
    let table = BY_TIME.table;
    tell(format!("tombolo undo {id} --table {table}: {lost} again, on every node"));
    Ok(())
}
