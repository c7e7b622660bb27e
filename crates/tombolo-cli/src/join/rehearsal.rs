use std::fmt::Write;
use std::time::SystemTime;

use tombolo::status::{HeldStatus, PreviewStatus, TableStatus};
use tombolo::{Policy, Status};

use crate::text::{Grid, Tone, age, counted, printable, shell_word, shortened};

/// Number of keys that are listed for each kind of change.
const NAMED: usize = 8;
/// Longest part of a key that is shown.
const SHOWN: usize = 32;

/// Renders the previews of all merges that wait on the asked node, or those of one table. `hint` is
/// the option that makes the suggested commands ask the same node.
pub(super) fn render(view: &Status, only: Option<&str>, hint: &str, colours: bool) -> String {
    let tables = view.tables.iter().filter(|table| only.is_none_or(|name| table.name == name));
    let held: Vec<&TableStatus> = tables.filter(|table| !table.held.is_empty()).collect();
    if held.is_empty() {
        return nothing(view);
    }
    let mut text = format!("what a join would do on {}\n", printable(&view.name));
    for table in held {
        let _ = writeln!(
            text,
            "\n{}  policy={} merge={}",
            Tone::Strong.paint(&printable(&table.name), colours),
            printable(&table.declaration.policy.to_string()),
            table.declaration.merge
        );
        text += &counts(table, view.now).render("  ", colours);
        for peer in &table.held {
            text += &keys(peer);
        }
        // Each table ends with the commands that can follow, ready to copy.
        text += &ways(table, view, hint);
    }
    text
}

fn nothing(view: &Status) -> String {
    let mut text = format!("no table of {} is kept apart from a node\n", printable(&view.name));
    if view.rehearsing {
        text += "this node rehearses: what comes back from now on is kept apart and shown here\n";
    } else {
        text += "to see first what a heal does: declare the table merge=hold (`tombolo alter TABLE \
                 --merge hold`),\nor have all tables held for a drill (POST \
                 /api/v1/drills/rehearse?on=true on a node with --drills)\n";
    }
    text
}

fn counts(table: &TableStatus, now: SystemTime) -> Grid<&HeldStatus> {
    // Without a preview the counts are not known yet, which is not the same as 0.
    let number = |held: &HeldStatus, count: fn(&PreviewStatus) -> u64, tone| {
        held.preview.as_ref().map_or(("-".to_owned(), Tone::Plain), |it| counted(count(it), tone))
    };
    let looked = |preview: &PreviewStatus| age(preview.looked, now) + " ago";
    Grid::of(&table.held)
        .column("PEER", |held| &held.peer)
        .column(">FOR", |held| age(held.since, now))
        .column(">LOOKED", |held| held.preview.as_ref().map_or("-".to_owned(), looked))
        .toned(">ADD", |held| number(held, |it| it.adds, Tone::Plain))
        .toned(">UPDATE", |held| number(held, |it| it.updates, Tone::Plain))
        .toned(">DELETE", |held| number(held, |it| it.deletes, Tone::Plain))
        .toned(">CONFLICT", |held| number(held, |it| it.conflicts, Tone::Busy))
        .column("NOTE", |held| note(held, &table.declaration.policy))
}

fn note(held: &HeldStatus, policy: &Policy) -> String {
    match &held.preview {
        _ if !held.apart => "it may yet turn out that both are one island".to_owned(),
        None => "being looked at, ask again".to_owned(),
        Some(preview) if preview.conflicts > 0 => format!("conflicts: {}", policy.facts().outcome),
        Some(_) => String::new(),
    }
}

fn keys(held: &HeldStatus) -> String {
    let Some(preview) = &held.preview else { return String::new() };
    let mut text = String::new();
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
            let _ =
                writeln!(text, "  {}, {what}: {}{more}", printable(&held.peer), shown.join(", "));
        }
    }
    text
}

fn key(key: &[u8]) -> String {
    shortened(&String::from_utf8_lossy(key), SHOWN)
}

/// The commands that an operator can use now.
fn ways(table: &TableStatus, view: &Status, hint: &str) -> String {
    let name = shell_word(&table.name);
    let mut text = String::new();
    // A table with the policy `ignore` always waits for a choice.
    if table.declaration.policy != Policy::Ignore {
        let _ = writeln!(text, "  join: tombolo approve {name}{hint}");
    }
    let _ =
        writeln!(text, "  keep the side of {}: tombolo choose {name}{hint}", printable(&view.name));
    text
}
