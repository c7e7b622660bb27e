use std::fmt::Write;
use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine};
use tombolo::conflict::{Conflict, KeyEvent, Outcome, Undecided};
use tombolo_server::http::view::ConflictsView;

use crate::text::{Grid, Tone, age, bytes, grouped, printable, shell_word, shortened};

/// Longest part of a key or value that is shown.
const SHOWN: usize = 32;

/// Renders conflicts as text. Keys that wait for a decision come first, each with the command to
/// resolve it. `hint` is the option that makes these commands ask the same node.
pub fn render(view: &ConflictsView, now: SystemTime, hint: &str, colours: bool) -> String {
    let mut text = headline(view, colours) + "\n";
    for waiting in &view.undecided {
        text.push('\n');
        text.push_str(&undecided(waiting, now, hint, colours));
    }
    if view.undecided_left_out > 0 {
        let _ = writeln!(text, "\n{} more wait and are not listed", view.undecided_left_out);
    }
    if !view.conflicts.is_empty() {
        let _ = write!(text, "\n{}", ledger(&view.conflicts, now).render("", colours));
        // An undecided key keeps all its values, so there is nothing to undo.
        let undoable = view.conflicts.iter().any(|one| one.outcome != Outcome::Undecided);
        if undoable {
            let _ =
                writeln!(text, "\nto put back what was lost: tombolo undo ID --table TABLE{hint}");
        }
    }
    if view.conflicts_left_out > 0 {
        let _ = writeln!(text, "{} older ones are not listed", view.conflicts_left_out);
    }
    for (table, ledger) in &view.ledgers {
        if ledger.dropped > 0 {
            let line = format!(
                "the ledger of table {} dropped its {} oldest entries to stay within {}: raise \
                 --ledger-bytes to keep more",
                printable(table),
                grouped(ledger.dropped),
                bytes(ledger.limit as u64)
            );
            let _ = writeln!(text, "{}", Tone::Busy.paint(&line, colours));
        }
    }
    text
}

fn headline(view: &ConflictsView, colours: bool) -> String {
    let waiting: usize = view.undecided.len() + view.undecided_left_out;
    let noted = view.conflicts.len() + view.conflicts_left_out;
    match (waiting, noted) {
        (0, 0) => "no conflict was noted, and no key waits for somebody".to_owned(),
        (0, _) => "no key waits for somebody to decide".to_owned(),
        (1, _) => Tone::Bad.paint("1 key waits for somebody to decide", colours),
        _ => Tone::Bad.paint(&format!("{waiting} keys wait for somebody to decide"), colours),
    }
}

/// Renders one undecided key with its values, and the command to resolve it.
fn undecided(waiting: &Undecided, now: SystemTime, hint: &str, colours: bool) -> String {
    let mut text = format!(
        "table {}, key {}, for {}: {}\n",
        printable(&waiting.table),
        shortened(&waiting.key_text, SHOWN),
        age(waiting.since, now),
        printable(&waiting.cause)
    );
    // Siblings come in the order of their stamps, the newest last.
    let dot = waiting.siblings.last().map_or("NODE:N", |sibling| sibling.dot.as_str());
    let read =
        |sibling: &KeyEvent| if sibling.dot == dot { "  (the newest: it is read)" } else { "" };
    let grid = Grid::of(&waiting.siblings)
        .column("WRITE", |sibling| &sibling.dot)
        .column(">WRITTEN", |sibling| age(sibling.written, now) + " ago")
        .column("VALUE", |sibling| value(sibling) + read(sibling));
    text += &grid.render("  ", colours);
    let (key, flag) = key_words(waiting);
    // Suggests the newest value, which readers see already.
    let command = format!(
        "tombolo resolve {} {key} --take {}{flag}{hint}",
        shell_word(&waiting.table),
        shell_word(dot)
    );
    let _ = writeln!(text, "  decide: {command}");
    let _ = writeln!(text, "          or --value V, or --delete, in place of --take");
    text
}

/// The key as an argument for the shell, and the option that it needs.
fn key_words(waiting: &Undecided) -> (String, &'static str) {
    let typed = str::from_utf8(&waiting.key).ok().filter(|key| {
        // clap would read a key that begins with a dash as an option.
        !key.contains(crate::text::is_harmful) && !key.starts_with('-') && !key.is_empty()
    });
    match typed {
        Some(key) => (shell_word(key), ""),
        None => (shell_word(&BASE64_STANDARD.encode(&waiting.key)), " --base64"),
    }
}

fn ledger(conflicts: &[Conflict], now: SystemTime) -> Grid<&Conflict> {
    let open = |one: &&Conflict| one.outcome == Outcome::Undecided && one.settled.is_none();
    // Open conflicts come first, whatever their age, because they need a decision.
    let first = conflicts.iter().filter(open);
    let rest = conflicts.iter().filter(|one| !open(one));
    Grid::of(first.chain(rest))
        .column("ID", |one| &one.id)
        .column(">AGE", |one| age(one.at, now))
        .column("TABLE", |one| &one.table)
        .column("KEY", |one| shortened(&one.key_text, SHOWN))
        .column("POLICY", |one| &one.policy)
        .toned("OUTCOME", |one| match (one.outcome, one.settled) {
            (Outcome::Undecided, Some(_)) => ("undecided, settled since".to_owned(), Tone::Faint),
            (Outcome::Undecided, None) => ("undecided".to_owned(), Tone::Bad),
            (other, _) => (other.to_string(), Tone::Plain),
        })
        .column("KEPT", |one| one.kept.as_ref().map_or_else(|| "-".to_owned(), event))
        .column("LOST", |one| one.lost.iter().map(event).collect::<Vec<_>>().join(", "))
}

fn event(event: &KeyEvent) -> String {
    format!("{} ({})", value(event), event.dot)
}

fn value(event: &KeyEvent) -> String {
    match &event.value {
        Some(value) => shortened(&String::from_utf8_lossy(value), SHOWN),
        None => "a delete".to_owned(),
    }
}
