use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine};
use tombolo_node::status::{Conflict, KeyEvent, Outcome, Unresolved};
use tombolo_server::http::view::ConflictsView;

use crate::terminal::{Page, Tone};
use crate::text::{Grid, age, bytes, grouped, shell_word, shortened};

/// Longest part of a key or value that is shown.
const SHOWN: usize = 32;

/// Renders conflicts as text. Keys that wait for a decision come first, each with the command to
/// resolve it. `hint` is the option that makes these commands ask the same node.
pub fn render(view: &ConflictsView, now: SystemTime, hint: &str, colours: bool) -> Page {
    let mut page = Page::new(colours);
    let (tone, headline) = headline(view);
    page.toned(tone, headline);
    for waiting in &view.unresolved {
        page.gap().add("", &unresolved(waiting, now, hint, colours));
    }
    if view.unresolved_left_out > 0 {
        page.gap()
            .line(format!("{} more unresolved keys are not listed", view.unresolved_left_out));
    }
    if !view.conflicts.is_empty() {
        page.gap().add("", &ledger(&view.conflicts, now).render("", colours));
        let undoable = view.conflicts.iter().any(|one| one.outcome != Outcome::Unresolved);
        if undoable {
            page.gap()
                .line(format!("to restore a discarded value: tombolo undo ID --table TABLE{hint}"));
        }
    }
    if view.conflicts_left_out > 0 {
        page.line(format!("{} older conflicts are not listed", view.conflicts_left_out));
    }
    for (table, ledger) in &view.conflict_logs {
        if ledger.dropped > 0 {
            let line = format!(
                "the conflict log of table {table} dropped its {} oldest entries to stay within \
                 {}: raise --conflict-log-bytes to keep more",
                grouped(ledger.dropped),
                bytes(ledger.limit as u64)
            );
            page.toned(Tone::Busy, line);
        }
    }
    page
}

fn headline(view: &ConflictsView) -> (Tone, String) {
    let waiting: usize = view.unresolved.len() + view.unresolved_left_out;
    let noted = view.conflicts.len() + view.conflicts_left_out;
    match (waiting, noted) {
        (0, 0) => {
            (Tone::Plain, "no unresolved conflicts, and the conflict log is empty".to_owned())
        }
        (0, _) => (Tone::Plain, "no unresolved conflicts".to_owned()),
        (1, _) => (Tone::Bad, "1 key has an unresolved conflict".to_owned()),
        _ => (Tone::Bad, format!("{waiting} keys have unresolved conflicts")),
    }
}

/// Renders one unresolved key with its values, and the command to resolve it.
fn unresolved(waiting: &Unresolved, now: SystemTime, hint: &str, colours: bool) -> Page {
    let mut page = Page::new(colours);
    page.line(format!(
        "table {}, key {}, unresolved for {}: {}",
        waiting.table,
        shortened(&waiting.key_text, SHOWN),
        age(waiting.since, now),
        waiting.cause
    ));
    // Siblings come in the order of their stamps, the newest last.
    let dot = waiting.siblings.last().map_or("NODE:SEQ@PROCESS", |sibling| sibling.dot.as_str());
    let read = |sibling: &KeyEvent| {
        if sibling.dot == dot { "  (newest; readers see this value)" } else { "" }
    };
    let grid = Grid::of(&waiting.siblings)
        .column("WRITE", |sibling| &sibling.dot)
        .column(">WRITTEN", |sibling| age(sibling.written, now) + " ago")
        .column("VALUE", |sibling| value(sibling) + read(sibling));
    page.add("", &grid.render("  ", colours));
    let (key, flag) = key_words(waiting);
    // Suggests the newest value, which readers see already.
    let command = format!(
        "tombolo resolve {} {key} --take {}{flag}{hint}",
        shell_word(&waiting.table),
        shell_word(dot)
    );
    page.line(format!("  to resolve: {command}"));
    page.line("  or replace --take with --value VALUE or with --delete");
    page
}

/// The key as an argument for the shell, and the option that it needs.
fn key_words(waiting: &Unresolved) -> (String, &'static str) {
    let typed = str::from_utf8(&waiting.key).ok().filter(|key| {
        // clap would read a key that begins with a dash as an option.
        !key.contains(crate::terminal::is_harmful) && !key.starts_with('-') && !key.is_empty()
    });
    // The bytes of a typed key may look like text, and mean another one.
    let typed = typed.filter(|key| *key == waiting.key_text);
    match typed {
        Some(key) => (shell_word(key), ""),
        None => (shell_word(&BASE64_STANDARD.encode(&waiting.key)), " --base64"),
    }
}

fn ledger(conflicts: &[Conflict], now: SystemTime) -> Grid<&Conflict> {
    let open = |one: &&Conflict| one.outcome == Outcome::Unresolved && one.settled.is_none();
    // Open conflicts come first, whatever their age, because they need a decision.
    let first = conflicts.iter().filter(open);
    let rest = conflicts.iter().filter(|one| !open(one));
    Grid::of(first.chain(rest))
        .column("ID", |one| &one.id)
        .column(">AGE", |one| age(one.at, now))
        .column("TABLE", |one| &one.table)
        .column("KEY", |one| shortened(&one.key_text, SHOWN))
        .column("POLICY", |one| &one.policy)
        .toned("RESOLUTION", |one| match (one.outcome, one.settled) {
            (Outcome::Unresolved, Some(_)) => ("resolved later".to_owned(), Tone::Faint),
            (Outcome::Unresolved, None) => ("unresolved".to_owned(), Tone::Bad),
            (Outcome::Collapsed, _) => ("resolved".to_owned(), Tone::Plain),
            (other, _) => (other.to_string(), Tone::Plain),
        })
        .column("KEPT", |one| one.kept.as_ref().map_or_else(|| "-".to_owned(), event))
        .column("DISCARDED", |one| one.lost.iter().map(event).collect::<Vec<_>>().join(", "))
}

fn event(event: &KeyEvent) -> String {
    format!("{} ({})", value(event), event.dot)
}

fn value(event: &KeyEvent) -> String {
    match &event.value_text {
        Some(value) => shortened(value, SHOWN),
        None => "a delete".to_owned(),
    }
}
