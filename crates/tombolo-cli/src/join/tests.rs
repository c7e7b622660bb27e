use tombolo_node::status::{PendingMerge, PreviewStatus, TableStatus};
use tombolo_node::{Merge, Policy, Status, TableConfig};

use super::rehearsal::render;
use crate::fixtures::at;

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

fn view(tables: Vec<TableStatus>) -> Status {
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
    let apart = PendingMerge {
        peer: "n2".into(),
        since: at(90_000),
        blocked: true,
        preview: Some(preview),
        missing_memory: None,
    };
    let early =
        PendingMerge { peer: "n3".into(), since: at(99_500), blocked: false, ..Default::default() };
    let carts = TableStatus { pending_merges: vec![apart, early], ..table("carts") };
    let view = view(vec![carts, table("other")]);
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
    assert_eq!(&*render(&view, None, " --http h:1", false), golden);
    let none = render(&view, Some("other"), "", false);
    assert!(none.starts_with("no table on n1 has a blocked merge\n"), "{none}");
    assert!(none.contains("merge=manual") && none.contains("rehearse"), "{none}");
}
