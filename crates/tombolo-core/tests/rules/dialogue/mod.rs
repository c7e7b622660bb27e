//! Plays dialogues between nodes: scripts in which each command is followed by the messages and
//! notices that it causes.
//!
//! A script is a file of `scripts/`. A line that starts with `>` is a command, `#` begins a
//! comment, and everything else is the transcript, which the environment variable `UPDATE=1`
//! regenerates. The commands:
//!
//! - `start a [knows b c]`: starts a process named `a`, whose discovery finds `b` and `c`.
//! - `stepwise a`: tables that `a` creates later apply each chunk of a sync as it arrives.
//! - `small-chunks a`: tables that `a` creates later send one record in each chunk of a sync.
//! - `declare a players [policy=newest ttl=500]`: an application creates the table on `a`.
//! - `alter a players policy=newest`: an operator alters the table on `a`.
//! - `approve a players`, `choose a players`: an operator approves a blocked merge, or chooses
//!   `a`'s side.
//! - `clock a 5000`: the wall clock of `a` is that many milliseconds ahead.
//! - `link a b`, `unlink a b`: the link between `a` and `b` comes up, or breaks.
//! - `dial-fails a b`: `a` gets no response at that address.
//! - `crash a`: the process ends without notice.
//! - `write a color blue [for 500]`, `delete a color`: an application writes or deletes a key on
//!   `a`. The number is a TTL in milliseconds.
//! - `deliver a->b [n]`: the messages in flight arrive, or the first n of them.
//! - `respond a->b [n]`: `a` responds to a sync of `b`, with at most n messages.
//! - `finish a`: `a` runs the final phase of the syncs whose responses are complete.
//! - `arriving a b`: `a` has received a part of a large message from `b`.
//! - `settle`: repeats `deliver`, `respond` and `finish` until nothing is left to do.
//! - `tick a b 100`: 100 ms pass, and then `a` and `b` get a tick, in this order.
//! - `drop-queue a->b`: the queue overflows. Its ops and acknowledgements are dropped, and so are
//!   new ones until `resume`.
//! - `resume a->b`: the rest of the queue was sent, and ops are queued again.
//! - `show a`: the content and the state of `a`.
//!
//! `quietly` before a command leaves its output out of the transcript. `a.3` is the third write of
//! `a` in a table. A second process called `a` is `a2`. In place of a real conflict policy, the
//! newest sibling wins. A table with the policy `merge_only` raises an alarm instead.

mod connection;
mod process;
mod render;
mod world;

use std::fmt::Write as _;
use std::path::PathBuf;
use world::World;

fn path(script: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/scripts").join(script)
}

/// Returns the names of all files in `scripts/`, sorted and without their extension.
pub fn scripts() -> Vec<String> {
    let entries = std::fs::read_dir(path("")).expect("the scripts lie beside the tests");
    let files = entries.map(|entry| entry.expect("a readable directory").file_name());
    let names = files.map(|file| file.into_string().expect("a plain name"));
    let mut names: Vec<String> =
        names.filter_map(|name| name.strip_suffix(".txt").map(str::to_string)).collect();
    names.sort();
    names
}

/// Plays a script and compares what happens with its transcript.
pub fn check(name: &str) {
    let path = path(&format!("{name}.txt"));
    let written = std::fs::read_to_string(&path).expect("the script can be read");
    let played = play(&written);
    // Clippy forbids the core to read the environment. This test only reads a switch for updating
    // the transcripts.
    #[expect(clippy::disallowed_methods, reason = "a switch of the test, not of the core")]
    let update = std::env::var("UPDATE").is_ok_and(|update| update == "1");
    if update {
        std::fs::write(&path, played).expect("the script can be written");
    } else if played != written {
        panic!("{}", difference(name, &written, &played));
    }
}

fn play(script: &str) -> String {
    let mut world = World::default();
    let mut played = String::new();
    for line in script.lines() {
        if line.is_empty() || line.starts_with('#') {
            played.push_str(line);
            played.push('\n');
        } else if let Some(command) = line.strip_prefix('>') {
            let _ = writeln!(played, "{line}");
            for transcript in world.play(command) {
                let _ = writeln!(played, "  {transcript}");
            }
        }
    }
    played
}

fn difference(name: &str, written: &str, played: &str) -> String {
    let mut pairs = written.lines().zip(played.lines()).enumerate();
    let mismatch = pairs.find(|(_, (written, played))| written != played);
    let (line, expected, found) = mismatch.map_or_else(
        || (written.lines().count().min(played.lines().count()), "", ""),
        |(line, (written, played))| (line, written, played),
    );
    format!(
        "scripts/{name}.txt, line {}:\n  expected: {expected}\n  found:    {found}\n\
         If the new transcript is right, write it with UPDATE=1. It is:\n\n{played}",
        line + 1
    )
}
