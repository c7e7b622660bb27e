//! `tombolo preview`, `tombolo approve` and `tombolo choose`: decide a blocked merge.
//!
//! Suppose that the table `carts` has `merge=manual`, and a partition between n1 and n2 heals. The
//! nodes do not merge the table, and each keeps serving its own data. `preview` shows what the
//! merge would change on one node. `approve` lets the merge proceed. `choose` keeps only the side
//! of the node that gets the command.
//!
//! The nodes compute the previews, and include them in their status.

use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::bail;
use tombolo_node::status::{PendingMerge, PreviewStatus, TableStatus};
use tombolo_node::{Policy, Status};

use crate::args::{PreviewArgs, TableArgs};
use crate::client::{Api, STATUS_TIMEOUT};
use crate::exit::Exit;
use crate::tables::post_to_table;
use crate::terminal::{Page, Tone, print_line, wants_colours};
use crate::text::{Grid, age, counted, shell_word, shortened};

/// Number of keys that are listed for each kind of change.
const MAX_LISTED_KEYS: usize = 8;

/// Longest part of a key that is shown.
const MAX_SHOWN_CHARS: usize = 32;

/// Runs `tombolo preview`.
pub fn preview(api: &Api, args: &PreviewArgs) -> Exit {
    let status = api.status(STATUS_TIMEOUT)?;
    let table = args.table.as_deref();
    // Without this check, a misspelt name would look like a table with nothing to merge.
    if let Some(name) = table
        && status.tables.iter().all(|table| table.name != name)
    {
        let known: Vec<&str> = status.tables.iter().map(|table| table.name.as_str()).collect();
        bail!("there is no table {name}. The tables are: {}", known.join(", "));
    }
    render_preview(&status, table, &api.hint(), wants_colours()).print();
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo approve`.
pub fn approve(api: &Api, args: &TableArgs) -> Exit {
    let done = "is now merging with the other side; the table's conflict policy decides each \
                conflict";
    decide_merge(api, args, "tables/approve", done)
}

/// Runs `tombolo choose`.
pub fn choose(api: &Api, args: &TableArgs) -> Exit {
    let done = "will have the data of this node's side on every node; the discarded changes of the \
                other side go to the conflict log";
    decide_merge(api, args, "tables/choose", done)
}

fn decide_merge(api: &Api, args: &TableArgs, path: &str, done: &str) -> Exit {
    post_to_table(api, path, &args.table)?;
    print_line(format!("table {} {done}", args.table));
    print_line(format!("to follow the merge: tombolo status{}", api.hint()));
    Ok(ExitCode::SUCCESS)
}

/// Renders the previews of the node's blocked merges, for all tables or for the table `only`.
/// `hint`, from [`Api::hint`], is appended to the suggested commands.
fn render_preview(status: &Status, only: Option<&str>, hint: &str, colours: bool) -> Page {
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
        Some(preview) if preview.conflicts > 0 => {
            format!("conflicts: {}", policy.info().description)
        }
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
                named.iter().take(MAX_LISTED_KEYS).map(|key| key_text(key)).collect();
            // A preview names the first few keys only, but counts all.
            let more = if count > shown.len() as u64 { ", …" } else { "" };
            page.line(format!("  {}, {what}: {}{more}", pending.peer, shown.join(", ")));
        }
    }
}

fn key_text(key: &[u8]) -> String {
    shortened(&String::from_utf8_lossy(key), MAX_SHOWN_CHARS)
}

/// Adds the commands that end the blocked merge of `table`.
fn add_next_commands(table: &TableStatus, status: &Status, hint: &str, page: &mut Page) {
    let name = shell_word(&table.name);
    // A table with the policy `ignore` cannot be merged, so only `choose` applies.
    if table.config.policy != Policy::Ignore {
        page.line(format!("  to merge: tombolo approve {name}{hint}"));
    }
    page.line(format!("  to keep only the side of {}: tombolo choose {name}{hint}", status.name));
}

#[cfg(test)]
mod tests {
    use super::render_preview;
    use crate::fixtures::at;
    use tombolo_node::status::{PendingMerge, PreviewStatus, TableStatus};
    use tombolo_node::{Merge, Policy, Status, TableConfig};

    fn table(name: &str) -> TableStatus {
        TableStatus {
            name: name.into(),
            config: TableConfig {
                policy: Policy::Newest,
                merge: Merge::Manual,
                ..TableConfig::last_writer_wins()
            },
            records: 1_200,
            writable: true,
            complete: true,
            ..Default::default()
        }
    }

    fn status(tables: Vec<TableStatus>) -> Status {
        Status { name: "n1".into(), now: at(100_000), tables, ..Default::default() }
    }

    #[test]
    fn a_preview_lists_the_changes_and_the_next_commands() {
        let preview = PreviewStatus {
            adds: 1_000,
            updates: 2,
            deletes: 0,
            conflicts: 1,
            keys: [
                (0..20).map(|index| format!("k{index}").into_bytes()).collect(),
                vec![],
                vec![b"a\x1bb".to_vec()],
            ],
            looked: at(96_000),
        };
        let blocked = PendingMerge {
            peer: "n2".into(),
            since: at(90_000),
            blocked: true,
            preview: Some(preview),
            missing_memory: None,
        };
        let early = PendingMerge {
            peer: "n3".into(),
            since: at(99_500),
            blocked: false,
            ..Default::default()
        };
        let carts = TableStatus { pending_merges: vec![blocked, early], ..table("carts") };
        let status = status(vec![carts, table("other")]);
        let golden = "\
preview of the blocked merges on n1

carts  policy=newest merge=manual
  PEER   FOR  PREVIEWED    ADD  UPDATE  DELETE  CONFLICT  NOTE
  n2    10 s    4 s ago  1,000       2       0         1  conflicts: the newest value wins
  n3     0 s          -      -       -       -         -  checking whether a merge is needed
  n2, added: k0, k1, k2, k3, k4, k5, k6, k7, …
  n2, in conflict: a?b
  to merge: tombolo approve carts --http h:1
  to keep only the side of n1: tombolo choose carts --http h:1
";
        assert_eq!(&*render_preview(&status, None, " --http h:1", false), golden);
        let none = render_preview(&status, Some("other"), "", false);
        assert!(none.starts_with("no table on n1 has a blocked merge\n"), "{none}");
        assert!(none.contains("merge=manual") && none.contains("rehearse"), "{none}");
    }
}
