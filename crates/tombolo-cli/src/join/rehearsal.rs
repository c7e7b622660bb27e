use std::time::SystemTime;

use tombolo::status::{PendingMerge, PreviewStatus, TableStatus};
use tombolo::{Policy, Status};

use crate::terminal::{Page, Tone};
use crate::text::{Grid, age, counted, shell_word, shortened};

/// Number of keys that are listed for each kind of change.
const MAX_LISTED_KEYS: usize = 8;
/// Longest part of a key that is shown.
const MAX_SHOWN_CHARS: usize = 32;

/// Renders the previews of all merges that wait on the asked node, or those of one table. `hint` is
/// the option that makes the suggested commands ask the same node.
pub(super) fn render(status: &Status, only: Option<&str>, hint: &str, colours: bool) -> Page {
    let tables = status.tables.iter().filter(|table| only.is_none_or(|name| table.name == name));
    let pending: Vec<&TableStatus> =
        tables.filter(|table| !table.pending_merges.is_empty()).collect();
    if pending.is_empty() {
        return no_blocked_merge(status);
    }
    let mut page = Page::new(colours);
    page.line(format!("preview of the blocked merges on {}", status.name));
    for table in pending {
        let policy = &table.config.policy;
        let merge = table.config.merge;
        page.gap().part(Tone::Strong, &table.name).line(format!("  policy={policy} merge={merge}"));
        page.add("", &counts(table, status.now).render("  ", colours));
        for peer in &table.pending_merges {
            keys(peer, &mut page);
        }
        // Each table ends with the commands that can follow, ready to copy.
        add_next_commands(table, status, hint, &mut page);
    }
    page
}

fn no_blocked_merge(status: &Status) -> Page {
    let mut page = Page::new(false);
    page.line(format!("no table on {} has a blocked merge", status.name));
    if status.rehearsing {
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
    let number = |pending: &PendingMerge, count: fn(&PreviewStatus) -> u64, tone| {
        pending
            .preview
            .as_ref()
            .map_or(("-".to_owned(), Tone::Plain), |it| counted(count(it), tone))
    };
    let previewed = |preview: &PreviewStatus| age(preview.looked, now) + " ago";
    Grid::of(&table.pending_merges)
        .column("PEER", |pending| &pending.peer)
        .column(">FOR", |pending| age(pending.since, now))
        .column(">PREVIEWED", |pending| pending.preview.as_ref().map_or("-".to_owned(), previewed))
        .toned(">ADD", |pending| number(pending, |it| it.adds, Tone::Plain))
        .toned(">UPDATE", |pending| number(pending, |it| it.updates, Tone::Plain))
        .toned(">DELETE", |pending| number(pending, |it| it.deletes, Tone::Plain))
        .toned(">CONFLICT", |pending| number(pending, |it| it.conflicts, Tone::Busy))
        .column("NOTE", |pending| note(pending, &table.config.policy))
}

fn note(pending: &PendingMerge, policy: &Policy) -> String {
    match &pending.preview {
        _ if pending.missing_memory.is_some() => {
            "not enough memory; see `tombolo status`".to_owned()
        }
        _ if !pending.blocked => "checking whether a merge is needed".to_owned(),
        None => "computing the preview; try again shortly".to_owned(),
        Some(preview) if preview.conflicts > 0 => format!("conflicts: {}", policy.facts().outcome),
        Some(_) => String::new(),
    }
}

fn keys(pending: &PendingMerge, page: &mut Page) {
    let Some(preview) = &pending.preview else { return };
    let [added, deleted, conflicting] = &preview.keys;
    let lists = [
        ("added", added, preview.adds),
        ("deleted", deleted, preview.deletes),
        ("in conflict", conflicting, preview.conflicts),
    ];
    for (what, named, count) in lists {
        if !named.is_empty() {
            let shown: Vec<String> =
                named.iter().take(MAX_LISTED_KEYS).map(|key| self::key(key)).collect();
            // A preview names the first few keys only, but counts all.
            let more = if count > shown.len() as u64 { ", …" } else { "" };
            page.line(format!("  {}, {what}: {}{more}", pending.peer, shown.join(", ")));
        }
    }
}

fn key(key: &[u8]) -> String {
    shortened(&String::from_utf8_lossy(key), MAX_SHOWN_CHARS)
}

/// The commands that an operator can use now.
fn add_next_commands(table: &TableStatus, status: &Status, hint: &str, page: &mut Page) {
    let name = shell_word(&table.name);
    // A table with the policy `ignore` always waits for a choice.
    if table.config.policy != Policy::Ignore {
        page.line(format!("  to merge: tombolo approve {name}{hint}"));
    }
    page.line(format!("  to keep only the side of {}: tombolo choose {name}{hint}", status.name));
}
