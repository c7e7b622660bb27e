use std::time::SystemTime;

use tombolo_node::status::{PendingMerge, PreviewStatus, TableStatus};
use tombolo_node::{Policy, Status};

use crate::terminal::{Page, Tone};
use crate::text::{Grid, age, counted, shell_word, shortened};

/// Number of keys that are listed for each kind of change.
const NAMED: usize = 8;
/// Longest part of a key that is shown.
const SHOWN: usize = 32;

/// Renders the previews of all merges that wait on the asked node, or those of one table. `hint` is
/// the option that makes the suggested commands ask the same node.
pub(super) fn render(view: &Status, only: Option<&str>, hint: &str, colours: bool) -> Page {
    let tables = view.tables.iter().filter(|table| only.is_none_or(|name| table.name == name));
    let held: Vec<&TableStatus> = tables.filter(|table| !table.pending_merges.is_empty()).collect();
    if held.is_empty() {
        return nothing(view);
    }
    let mut page = Page::new(colours);
    page.line(format!("preview of the blocked merges on {}", view.name));
    for table in held {
        let policy = &table.config.policy;
        let merge = table.config.merge;
        page.gap().part(Tone::Strong, &table.name).line(format!("  policy={policy} merge={merge}"));
        page.add("", &counts(table, view.now).render("  ", colours));
        for peer in &table.pending_merges {
            keys(peer, &mut page);
        }
        // Each table ends with the commands that can follow, ready to copy.
        ways(table, view, hint, &mut page);
    }
    page
}

fn nothing(view: &Status) -> Page {
    let mut page = Page::new(false);
    page.line(format!("no table on {} has a blocked merge", view.name));
    if view.rehearsing {
        page.line(
            "fault injection blocks all merges: when a node reconnects, its merges appear here",
        );
    } else {
        page.line(
            "to preview a table's merge after a future network partition, set merge=manual: \
             `tombolo alter TABLE --merge manual`",
        );
        page.line(
            "to preview all tables in a test, start the node with --fault-injection and send POST \
             /api/v1/fault-injection/rehearse?on=true",
        );
    }
    page
}

fn counts(table: &TableStatus, now: SystemTime) -> Grid<&PendingMerge> {
    // Without a preview the counts are not known yet, which is not the same as 0.
    let number = |held: &PendingMerge, count: fn(&PreviewStatus) -> u64, tone| {
        held.preview.as_ref().map_or(("-".to_owned(), Tone::Plain), |it| counted(count(it), tone))
    };
    let looked = |preview: &PreviewStatus| age(preview.looked, now) + " ago";
    Grid::of(&table.pending_merges)
        .column("PEER", |held| &held.peer)
        .column(">FOR", |held| age(held.since, now))
        .column(">PREVIEWED", |held| held.preview.as_ref().map_or("-".to_owned(), looked))
        .toned(">ADD", |held| number(held, |it| it.adds, Tone::Plain))
        .toned(">UPDATE", |held| number(held, |it| it.updates, Tone::Plain))
        .toned(">DELETE", |held| number(held, |it| it.deletes, Tone::Plain))
        .toned(">CONFLICT", |held| number(held, |it| it.conflicts, Tone::Busy))
        .column("NOTE", |held| note(held, &table.config.policy))
}

fn note(held: &PendingMerge, policy: &Policy) -> String {
    match &held.preview {
        _ if held.missing_memory.is_some() => "not enough memory; see `tombolo status`".to_owned(),
        _ if !held.blocked => "checking whether a merge is needed".to_owned(),
        None => "computing the preview; try again shortly".to_owned(),
        Some(preview) if preview.conflicts > 0 => format!("conflicts: {}", policy.facts().outcome),
        Some(_) => String::new(),
    }
}

fn keys(held: &PendingMerge, page: &mut Page) {
    let Some(preview) = &held.preview else { return };
    let [added, deleted, conflicting] = &preview.keys;
    let lists = [
        ("added", added, preview.adds),
        ("deleted", deleted, preview.deletes),
        ("in conflict", conflicting, preview.conflicts),
    ];
    for (what, named, count) in lists {
        if !named.is_empty() {
            let shown: Vec<String> = named.iter().take(NAMED).map(|key| self::key(key)).collect();
            // A preview names the first few keys only, but counts all.
            let more = if count > shown.len() as u64 { ", …" } else { "" };
            page.line(format!("  {}, {what}: {}{more}", held.peer, shown.join(", ")));
        }
    }
}

fn key(key: &[u8]) -> String {
    shortened(&String::from_utf8_lossy(key), SHOWN)
}

/// The commands that an operator can use now.
fn ways(table: &TableStatus, view: &Status, hint: &str, page: &mut Page) {
    let name = shell_word(&table.name);
    // A table with the policy `ignore` always waits for a choice.
    if table.config.policy != Policy::Ignore {
        page.line(format!("  to merge: tombolo approve {name}{hint}"));
    }
    page.line(format!("  to keep only the side of {}: tombolo choose {name}{hint}", view.name));
}
